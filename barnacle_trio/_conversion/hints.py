"""Reads annotations: aliases, type variables, and the fields of generic classes."""

from __future__ import annotations

import sys
from collections.abc import Container, Mapping
from datetime import date, datetime
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NewType,
    Self,
    TypeAlias,
    TypeVar,
    Union,
    get_args,
    get_origin,
)

from .evaluation import (
    Deferred,
    alias_value,
    class_hints,
    is_type_alias,
    map_arguments,
    own_annotations,
)
from .frozen_time import is_frozen, unfrozen

_Metadata: TypeAlias = tuple[Any, ...]

# These are compared by name, because `typing_extensions` has its own versions of them.
_QUALIFIERS = frozenset({"Final", "NotRequired", "ReadOnly", "Required"})

# These pydantic types only select a validator. At run time, their values have built-in types.
PYDANTIC_MARKERS = {
    "EmailStr": str,
    "PastDate": date,
    "FutureDate": date,
    "AwareDatetime": datetime,
    "NaiveDatetime": datetime,
    "PastDatetime": datetime,
    "FutureDatetime": datetime,
}


def class_of(annotation: Any) -> Any:
    """Return ``list`` for both ``list`` and ``list[int]``."""
    return get_origin(annotation) or annotation


def imported_class(module: str, name: str) -> Any:
    """Return a class of an optional library without importing the library.

    If the program has not imported it, or another thread is still doing so, the result is ``()``,
    which `isinstance` and `issubclass` accept and never match.
    """
    return getattr(sys.modules.get(module), name, ())


def is_subclass(annotation: Any, base: type) -> bool:
    cls = class_of(annotation)
    return isinstance(cls, type) and issubclass(cls, base)


def is_union(annotation: Any) -> bool:
    return get_origin(annotation) in (Union, UnionType)


def is_typed_dict(annotation: Any) -> bool:
    return is_subclass(annotation, dict) and hasattr(class_of(annotation), "__required_keys__")


def name_of(annotation: Any) -> str:
    """Return an annotation as it is written, without the names of modules."""
    arguments = get_args(annotation)
    if annotation is NoneType:
        return "None"
    if annotation is ...:
        return "..."
    if is_union(annotation):
        return " | ".join(map(name_of, arguments))
    if get_origin(annotation) is Annotated:
        return name_of(arguments[0])
    if get_origin(annotation) is Literal:
        return f"Literal[{', '.join(map(repr, arguments))}]"
    if arguments:
        return f"{name_of(get_origin(annotation))}[{', '.join(map(name_of, arguments))}]"
    return getattr(annotation, "__name__", None) or repr(annotation)


def qualifier_of(annotation: Any) -> str | None:
    """Return the name of the outer qualifier, such as ``"Required"`` or ``"Final"``, or None."""
    name = getattr(get_origin(annotation), "_name", None)
    return name if name in _QUALIFIERS else None


def unwrap(annotation: Any) -> Any:
    """Strip the wrappers that do not affect encoding: `Annotated`, `NewType`, aliases and so on."""
    return _peel(annotation, ())[0]


def _peel(annotation: Any, metadata: _Metadata) -> tuple[Any, _Metadata]:
    """Like `unwrap`, but also return the `Annotated` metadata that was stripped.

    The metadata is ordered from the innermost wrapper outwards, and ends with ``metadata``.
    """
    origin = class_of(annotation)
    if annotation is None:
        inner: Any = NoneType
    elif annotation is object:
        inner = Any
    elif get_origin(annotation) is Annotated or qualifier_of(annotation):
        inner, metadata = get_args(annotation)[0], get_args(annotation)[1:] + metadata
    elif _is_pydantic_name(annotation, PYDANTIC_MARKERS):
        inner, metadata = PYDANTIC_MARKERS[annotation.__name__], (annotation, *metadata)
    elif is_frozen(annotation):
        inner = unfrozen(annotation)
    elif _is_pydantic_name(annotation, {"JsonValue"}):
        inner = Any
    elif isinstance(annotation, NewType):
        inner = annotation.__supertype__
    elif isinstance(annotation, TypeVar):
        choices = annotation.__constraints__
        inner = Union[choices] if choices else annotation.__bound__ or Any  # noqa: UP007
    elif isinstance(annotation, Deferred):
        inner = annotation.evaluate()
    elif is_type_alias(origin):
        inner = _substitute(alias_value(origin), _type_arguments(annotation))
    else:
        return annotation, metadata
    return _peel(inner, metadata)


def _is_pydantic_name(annotation: Any, names: Container[str | None]) -> bool:
    name = getattr(annotation, "__name__", None)
    return name in names and annotation.__module__.startswith("pydantic.")


def alternatives(annotation: Any, metadata: _Metadata = ()) -> list[tuple[Any, _Metadata]]:
    """Return a pair of type and `Annotated` metadata for each member of a union.

    For an annotation that is not a union, the list has a single pair.
    """
    annotation, metadata = _peel(annotation, metadata)
    if not is_union(annotation):
        return [(annotation, metadata)]
    return [pair for member in get_args(annotation) for pair in alternatives(member, metadata)]


def union_members(annotation: Any) -> list[Any]:
    """Return the distinct members of a union, including the members of nested aliases."""
    members = []
    for member, _metadata in alternatives(annotation):
        if member not in members:
            members.append(member)
    return members


def field_hints(annotation: Any) -> dict[str, Any]:
    """Return the annotations of a class and its bases, with type variables substituted.

    For ``Box[int]``, a field that is declared as ``item: T`` has the annotation ``int``.
    """
    cls = class_of(annotation)
    hints, own = class_hints(cls), own_annotations(cls)

    for base in reversed(vars(cls).get("__orig_bases__", cls.__bases__)):
        if not isinstance(class_of(base), type):
            continue
        if is_typed_dict(cls):  # It copies the annotations of its bases, so they look like its own.
            declared = own_annotations(class_of(base))
            inherited = [name for name in declared if own.get(name) == declared[name]]
        else:
            declared = class_hints(class_of(base))
            inherited = [n for n in declared if n not in own and hints.get(n) == declared[n]]
        base_hints = field_hints(base)
        hints |= {name: base_hints[name] for name in inherited}

    arguments = _type_arguments(annotation)
    return {name: _substitute(hint, arguments) for name, hint in hints.items()}


def replace_self(annotation: Any, record: Any) -> Any:
    """Replace `Self` in a field's annotation with ``record``, the class that has the field."""
    if annotation is Self:
        return record
    return map_arguments(lambda argument: replace_self(argument, record), annotation)


def _type_arguments(annotation: Any) -> dict[Any, Any]:
    parameters = getattr(class_of(annotation), "__parameters__", ())
    return dict(zip(parameters, get_args(annotation), strict=False))


def _substitute(annotation: Any, arguments: Mapping[Any, Any]) -> Any:
    if isinstance(annotation, TypeVar):
        return arguments.get(annotation, annotation)
    parameters = getattr(annotation, "__parameters__", ())
    if not (arguments and parameters and get_origin(annotation)):
        return annotation
    return annotation[tuple(arguments.get(parameter, parameter) for parameter in parameters)]
