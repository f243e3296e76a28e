"""Constraints in annotations, such as ``Annotated[int, Field(le=100)]``. Pydantic checks them."""

from __future__ import annotations

import dataclasses
import logging
import operator
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache, reduce
from itertools import groupby
from types import NoneType
from typing import Annotated, Any, Literal, get_args, get_origin
from uuid import UUID

from barnacle_trio._util.callables import function_name
from .base import Conversion, Convert, Resolver
from .errors import ConversionError, rejected, rejected_by_pydantic
from .hints import PYDANTIC_MARKERS, alternatives, imported_class, is_typed_dict, name_of
from .scalars import from_numpy_scalar
from .text_types import is_url

logger = logging.getLogger("barnacle_trio.rpc")

_LIBRARIES = {"annotated_types", "msgspec", "pydantic"}

# These libraries are optional and are not imported here, so their classes are matched by name.
_USER_CODE = {"AfterValidator", "Not", "Predicate"}
_CHECKED = {"AllowInfNan", "BaseMetadata", "UrlConstraints", "UuidVersion"}
_CHECKED |= {*_USER_CODE, *PYDANTIC_MARKERS}
_NOT_CONSTRAINTS = {"FailFast", "Strict", "Unit"}  # The conversion is strict anyway.
_UNCHECKABLE = {
    "BeforeValidator": "it expects raw input",
    "PlainValidator": "it expects raw input",
    "WrapValidator": "it expects raw input",
    "ValidateAs": "it expects raw input",
    "PathType": "it depends on the machine",
    "Meta": "pydantic does not support it",
}
# These classes define a pydantic schema, but do not constrain a value of the annotated type.
_ONLY_FORMATS = {"Discriminator", "EncodedBytes", "EncodedStr", "InstanceOf", "Json", "Tag"}
_ONLY_FORMATS |= {"PlainSerializer", "SerializeAsAny", "WrapSerializer"}

# Pydantic keeps only the last constraint of each of these kinds. Each function takes the last value
# and an earlier one, and returns whether the last is at least as strict.
_IS_AS_STRICT: dict[str, Callable[[Any, Any], bool]] = {
    **dict.fromkeys(["gt", "ge", "min_length"], operator.ge),
    **dict.fromkeys(["lt", "le", "max_length", "max_digits", "decimal_places"], operator.le),
    "multiple_of": lambda last, earlier: last % earlier == 0,
    "pattern": operator.eq,
}

# Pydantic checks other values as `Any`, so that it does not validate their contents again.
_SCALARS = (str, bytes, int, float, Decimal, UUID, date, time, datetime, timedelta)


def with_constraints(conversion: Conversion, annotation: Any, resolver: Resolver) -> Conversion:
    """Wrap ``conversion`` to check the annotation's constraints, such as ``Field(le=100)``."""
    members = alternatives(annotation)
    if any(member is Any and not metadata for member, metadata in members):
        return conversion
    validators = [list(_validators(member, metadata, resolver)) for member, metadata in members]
    if not any(validators):
        return conversion

    # In `PositiveInt | Literal[-1]`, one member that accepts the value is enough.
    tests = _membership_tests([member for member, _metadata in members], resolver)
    checks = list(zip(tests, validators, strict=True))
    name = name_of(annotation)
    validation_error = imported_class("pydantic_core", "ValidationError")

    def check(value: Any) -> None:
        value, problem = from_numpy_scalar(value), None
        for is_member, member_validators in checks:
            if is_member(value):
                try:
                    result = value
                    for validate in member_validators:
                        result = validate(result)
                    return
                except validation_error as error:
                    problem = problem or rejected_by_pydantic(name, error)
        if problem is not None:
            raise problem

    def dump(value: Any) -> Any:
        term = conversion.dump(value)
        check(value)
        return term

    def load(term: Any) -> Any:
        value = conversion.load(term)
        check(value)
        return value

    return dataclasses.replace(
        conversion, dump=dump, load=load, unchanged=None, has_constraints=True
    )


def skips_validation(annotation: Any) -> bool:
    """Return whether ``SkipValidation`` turns off the constraints within an annotation."""
    return all(
        member is NoneType or any("SkipValidation" in _class_names(item) for item in metadata)
        for member, metadata in alternatives(annotation)
    )


def accepting_default(
    checked: Conversion, unchecked: Conversion, get_default: Callable[[], Any]
) -> Conversion:
    """Return a conversion that accepts a field's default even if it violates the constraints.

    Pydantic does the same. ``checked`` and ``unchecked`` are the field's conversions with and
    without the constraints.
    """

    def is_default(value: Any) -> bool:
        try:
            return bool(unchecked.dump(value) == unchecked.dump(get_default()))
        except ConversionError:
            return False

    def dump(value: Any) -> Any:
        try:
            return checked.dump(value)
        except ConversionError:
            if not is_default(value):
                raise
        return unchecked.dump(value)

    def load(term: Any) -> Any:
        try:
            return checked.load(term)
        except ConversionError:
            if not is_default(value := unchecked.load(term)):
                raise
        return value

    return dataclasses.replace(checked, dump=dump, load=load)


def _membership_tests(members: list[Any], resolver: Resolver) -> list[Callable[[Any], bool]]:
    """Return one predicate per member of a union, which tests whether a value has that type."""
    if len(members) == 1:  # Check every value, even an int for `float` or a tuple for `Sequence`.
        return [lambda _value: True]

    def test_for(member: Any) -> Callable[[Any], bool]:
        if member is Any:
            return lambda value: value is not None
        if get_origin(member) is Literal:
            choices = get_args(member)
            return lambda value: any(isinstance(value, type(c)) and value == c for c in choices)

        own = resolver.resolve(member)
        if is_typed_dict(member):
            return lambda value: isinstance(value, dict) and _has_tags(value, own)
        # In `date | datetime`, a datetime belongs only to the second member.
        return lambda value: (
            type(value) in own.classes
            if type(value) in members
            else isinstance(value, tuple(own.classes))
        )

    return list(map(test_for, members))


def _has_tags(value: dict[str, Any], record: Conversion) -> bool:
    """Return whether a dict matches the `Literal` fields of a `TypedDict`.

    These fields identify the class among the members of a union. Missing fields are ignored.
    """
    try:
        for name, field in record.fields.items():
            if field.is_literal and name in value:
                field.dump(value[name])
    except ConversionError:
        return False
    return True


def _class_names(item: Any) -> set[str]:
    """Return the names of the class and the base classes of an `Annotated` metadata item.

    Only classes from pydantic, annotated_types and msgspec are included. The item can be a class or
    an instance.
    """
    classes = (item if isinstance(item, type) else type(item)).__mro__
    return {cls.__name__ for cls in classes if cls.__module__.partition(".")[0] in _LIBRARIES}


def _flatten(metadata: Iterable[Any]) -> list[Any]:
    """Return `Annotated` metadata as a flat list, expanding groups such as ``Field(...)``.

    ``SkipValidation`` discards all items that precede it.
    """
    items: list[Any] = []
    for item in metadata:
        names = _class_names(item)
        if "SkipValidation" in names:
            items.clear()
        elif not names & {"FieldInfo", "GroupedMetadata"}:
            items.append(item)
        elif not isinstance(item, type):  # The class of a group has no members.
            items += _flatten(item.metadata if "FieldInfo" in names else item)
    return items


def _is_checkable(member: Any, item: Any) -> bool:
    """Return whether ``item`` in ``Annotated[member, item]`` is a constraint that we can check.

    If it is a constraint that cannot be checked, log a warning.
    """
    names = _class_names(item)
    if member is NoneType:  # Pydantic passes None to no other constraint of `T | None`.
        return "AfterValidator" in names
    if names & _CHECKED:
        return not names & _NOT_CONSTRAINTS

    if uncheckable := names & _UNCHECKABLE.keys():
        _warn_once(_label(member, item), _UNCHECKABLE[uncheckable.pop()])
    elif hasattr(item, "__get_pydantic_core_schema__") and not names & _ONLY_FORMATS:
        _warn_once(_label(member, item), "its own schema may expect raw input")
    return False


def _validators(member: Any, metadata: Sequence[Any], resolver: Resolver) -> Iterator[Convert]:
    """Yield the functions that check the constraints in ``Annotated[member, *metadata]``.

    Each function returns the validated value, or raises pydantic's `ValidationError`.
    """
    constraints = [item for item in _flatten(metadata) if _is_checkable(member, item)]
    for is_user_code, group in groupby(constraints, lambda c: bool(_class_names(c) & _USER_CODE)):
        if is_user_code:
            validators = [_user_validator(member, c, is_strict=resolver.is_strict) for c in group]
        else:
            validators = [_built_in_validator(member, list(group), resolver.position)]
        yield from filter(None, validators)


def _built_in_validator(
    member: Any, constraints: list[Any], position: str | None
) -> Convert | None:
    """Return one function that checks several built-in constraints, or None if none is usable.

    They are checked together because they interact: for example, pydantic strips a string before it
    checks the length.
    """
    adapters = [(item, _adapter(member, item)) for item in constraints]
    usable = [(item, adapter) for item, adapter in adapters if adapter is not None]
    if not usable:
        return None
    together = usable[0][1] if len(usable) == 1 else _adapter(member, *(i for i, _ in usable))
    if together is not None:
        for _item, own in usable[:-1]:
            _warn_if_replaced(own.core_schema, together.core_schema, position or name_of(member))
    from pydantic import ValidationError

    def apply(value: Any, step: tuple[Any, Any]) -> Any:
        item, adapter = step
        try:
            return adapter.validate_python(value)
        except (ValidationError, RecursionError):
            raise
        except Exception as error:  # For example, `Gt(0)` for a string.
            _warn_once(_label(member, item), f"it raised {type(error).__name__}")
            return value

    def validate(value: Any) -> Any:
        try:
            return together.validate_python(value)
        except ValidationError:
            raise
        except Exception:  # Skip only the constraint that cannot be applied.
            return reduce(apply, usable, value)

    return validate


def _warn_if_replaced(own: dict[str, Any], combined: dict[str, Any], position: str) -> None:
    """Log a warning if the combined core schema accepts values that a constraint's own refuses."""
    for kind in _IS_AS_STRICT.keys() & own.keys() & combined.keys():
        with suppress(TypeError, ArithmeticError):  # For example, a naive and an aware datetime.
            if not _IS_AS_STRICT[kind](combined[kind], own[kind]):
                _warn_once(
                    f"{kind}={own[kind]!r} of {position}",
                    f"the later {kind}={combined[kind]!r} replaces it, as in pydantic",
                    "Write one constraint that says what you need",
                )


def _user_validator(member: Any, constraint: Any, *, is_strict: bool) -> Convert | None:
    if (adapter := _adapter(member, constraint)) is None:
        return None
    from pydantic import AfterValidator, ValidationError

    label = _label(member, constraint)
    may_mutate = member not in _SCALARS and isinstance(constraint, AfterValidator)  # E.g. `sort()`.
    # A validator may not expect None: as the value, or in place of the other fields in its `info`.
    takes_info = adapter.core_schema.get("function", {}).get("type") == "with-info"
    not_applicable = (TypeError, AttributeError) if takes_info or member is NoneType else ()

    def validate(value: Any) -> Any:
        try:
            argument = deepcopy(value) if may_mutate else value
        except Exception:
            _warn_once(label, "the value cannot be copied")
            return value

        try:
            return adapter.validate_python(argument)
        except (ValidationError, RecursionError):
            raise
        except not_applicable as error:
            _warn_once(label, f"it raised {type(error).__name__}")
        except Exception as error:
            if is_strict:
                raise rejected(name_of(member), error, value) from error
            remedy = "Workers refuse such a value; raise ValueError to refuse it here too"
            _warn_once(label, f"it raised {type(error).__name__}", remedy)
        return value

    return validate


def _adapter(member: Any, *constraints: Any) -> Any:
    """Return a pydantic `TypeAdapter` that checks ``constraints`` for the type ``member``.

    If pydantic is missing or cannot check them, log a warning and return None.
    """
    base: Any = member if member in _SCALARS or is_url(member) else Any
    try:
        from pydantic import TypeAdapter

        adapter: Any = TypeAdapter(Annotated[base, *constraints])
        if adapter.core_schema != TypeAdapter(base).core_schema:
            return adapter
        reason = "pydantic does not support it"
    except ImportError as error:
        reason = f"a package is missing: {error}"
    except Exception as error:
        reason = f"pydantic raised {type(error).__name__}"
    _warn_once(_label(member, constraints[-1]), reason)
    return None


def _label(member: Any, constraint: Any) -> str:
    name = (constraint if isinstance(constraint, type) else type(constraint)).__name__
    if hasattr(constraint, "func"):
        name += f"({function_name(constraint.func)})"
    return f"{name} on {name_of(member)}"


@cache
def _warn_once(label: str, reason: str, remedy: str = "Check the value in the function") -> None:
    logger.warning("the constraint %s is skipped, because %s. %s", label, reason, remedy)
