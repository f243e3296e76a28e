"""Reads annotations: aliases, type variables, and the fields of generic classes."""

import inspect
import sys
from collections.abc import Container
from datetime import date, datetime
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NewType,
    NotRequired,
    ReadOnly,
    Required,
    Self,
    TypeVar,
    Union,
    get_args,
    get_origin,
)

from .evaluation import (
    Deferred,
    alias_value,
    bound_of,
    default_of,
    has_default,
    map_arguments,
    own_annotations,
    own_hints,
)
from .frozen_time import is_frozen, unfrozen
from .generics import bases_of, bindings_of, bindings_of_bases, has_type_variables, substitute
from .scopes import is_type_alias

type _Metadata = tuple[Any, ...]

_MAX_ALIAS_DEPTH = 100  # An alias can be its own value.

_QUALIFIERS: dict[Any, str] = {
    Final: "Final",
    NotRequired: "NotRequired",
    ReadOnly: "ReadOnly",
    Required: "Required",
}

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
    return _QUALIFIERS.get(get_origin(annotation))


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
        inner = _meaning_of_unbound(annotation)
    elif isinstance(annotation, Deferred):
        inner = annotation.evaluate()
    elif is_type_alias(origin):
        inner = _value_of(annotation)
    elif origin is Literal:
        return _without_aliases(annotation), metadata
    else:
        return annotation, metadata
    return _peel(inner, metadata)


def _meaning_of_unbound(variable: TypeVar) -> Any:
    """Return the type of a variable that has no argument, such as that of a generic function.

    The bound comes before the default, because each call may choose another type within it.
    """
    bound = bound_of(variable)
    if bound not in (None, object, Any):
        return bound
    default = default_of(variable) if has_default(variable) else Any
    # In `def get[D = None](key: str, fallback: D = None)`, None only stands for an omitted value.
    return Any if default is NoneType else default


def _value_of(alias: Any) -> Any:
    return substitute(alias_value(class_of(alias)), bindings_of(alias))


def expand_alias(annotation: Any) -> Any:
    """Return what an alias stands for. Unlike `unwrap`, this strips no other wrapper."""
    for _ in range(_MAX_ALIAS_DEPTH):
        if not is_type_alias(class_of(annotation)):
            break
        annotation = _value_of(annotation)
    return annotation


def _without_aliases(literal: Any) -> Any:
    """Replace each alias within a `Literal` with its values."""
    if not any(map(is_type_alias, get_args(literal))):
        return literal

    values: list[Any] = []
    for value in get_args(literal):
        if not is_type_alias(value):
            values.append(value)
            continue
        for member in union_members(value):
            if get_origin(member) is Literal:
                values += get_args(member)
            else:  # The conversion refuses any class that is left.
                values.append(None if member is NoneType else member)
    return Literal[tuple(values)]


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
    cls, bindings = class_of(annotation), bindings_of_bases(annotation)
    hints = {base: _attrs_types(base) | own_hints(base) for base in {*bindings, *cls.__mro__}}
    if is_typed_dict(cls):
        declarers = _declarers_of_keys(cls)
    else:
        declarers = {name: base for base in reversed(cls.__mro__) for name in hints[base]}
    return {
        name: substitute(hints[base][name], bindings.get(base, {}))
        for name, base in declarers.items()
    }


def _attrs_types(cls: type) -> dict[str, Any]:
    """Return the types that a class declares with ``attrs.field(type=...)``."""
    fields = vars(cls).get("__attrs_attrs__", ())
    return {field.name: field.type for field in fields if field.type and not field.inherited}


def _declarers_of_keys(cls: type) -> dict[str, type]:
    """Return for each key of a `TypedDict` whether the class or which of its bases has declared it.

    The class copies the annotations of its bases, so they look like its own.
    """
    own = own_annotations(cls)
    declarers = dict.fromkeys(own, cls)
    for base in map(class_of, bases_of(cls)):
        annotations, hints = own_annotations(base), own_hints(base)
        for key, declarer in _declarers_of_keys(base).items():
            # Each evaluation creates new metadata, which may not compare equal, as with `Field()`.
            if own.get(key) == annotations[key] or (
                has_type_variables(hints[key])
                and without_metadata(own.get(key)) == without_metadata(annotations[key])
            ):
                declarers[key] = declarer
    return declarers


def constructor_hints(annotation: Any) -> dict[str, Any]:
    """Like `field_hints`, but for the parameters of the class's ``__init__``."""
    declarer = next(base for base in class_of(annotation).__mro__ if "__init__" in vars(base))
    constructor = vars(declarer)["__init__"]
    if not inspect.isfunction(constructor):
        return {}
    bindings = bindings_of_bases(annotation).get(declarer, {})
    hints = own_hints(constructor, within=declarer)
    return {name: substitute(hint, bindings) for name, hint in hints.items() if name != "return"}


def model_hints(model: Any) -> dict[str, Any]:
    """Like `field_hints`, for a pydantic model."""
    metadata = model.__pydantic_generic_metadata__
    hints = {name: field.annotation for name, field in model.model_fields.items()}
    if metadata["origin"] is None:  # It has no type arguments, but may have defaults.
        return {name: substitute(hint, bindings_of(model)) for name, hint in hints.items()}

    # Pydantic has substituted the arguments, except where the model refers to itself.
    generic = metadata["origin"]
    bindings = dict(
        zip(generic.__pydantic_generic_metadata__["parameters"], metadata["args"], strict=False)
    )
    for name, hint in hints.items():
        if _has_placeholder(hint):
            hints[name] = substitute(generic.model_fields[name].annotation, bindings)
    return hints


def _has_placeholder(hint: Any) -> bool:
    is_placeholder = type(hint).__name__ == "PydanticRecursiveRef"
    return is_placeholder or any(map(_has_placeholder, get_args(hint)))


def without_metadata(annotation: Any) -> Any:
    """Replace ``Annotated[X, ...]`` with ``X``, at any depth."""
    if get_origin(annotation) is Annotated:
        return without_metadata(get_args(annotation)[0])
    return map_arguments(without_metadata, annotation)


def replace_self(annotation: Any, record: Any) -> Any:
    """Replace `Self` in a field's annotation with ``record``, the class that has the field."""
    if annotation is Self:
        return record
    return map_arguments(lambda argument: replace_self(argument, record), annotation)
