"""Constraints in annotations, such as ``Annotated[int, Field(le=100)]``. Pydantic checks them."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache
from types import NoneType
from typing import Annotated, Any, Literal, get_args, get_origin
from uuid import UUID

from .base import Conversion, Resolver
from .errors import rejected_by_pydantic
from .hints import alternatives, imported_class, is_pydantic_marker, name_of
from .scalars import from_numpy_scalar
from .text_types import is_url

logger = logging.getLogger("barnacle_trio.rpc")

_LIBRARIES = {"annotated_types", "msgspec", "pydantic"}

# Classes of these libraries by name, because they are imported only if the program uses them.
_CHECKED = {"AfterValidator", "AllowInfNan", "BaseMetadata", "GroupedMetadata", "UrlConstraints"}
_CHECKED |= {"UuidVersion"}
_NOT_CONSTRAINTS = {"FailFast", "Strict", "Unit"}  # The conversion is strict anyway.
_UNCHECKABLE = {
    "BeforeValidator": "it expects raw input",
    "PlainValidator": "it expects raw input",
    "WrapValidator": "it expects raw input",
    "PathType": "it depends on the machine",
    "Timezone": "pydantic does not support it",
    "Meta": "pydantic does not support it",
}

# Pydantic checks other values as `Any`, so that it does not validate their contents again.
_SCALARS = (str, bytes, int, float, Decimal, UUID, date, time, datetime, timedelta)


def with_constraints(conversion: Conversion, annotation: Any, resolver: Resolver) -> Conversion:
    """Make a conversion check the constraints of its annotation, if that has any."""
    members = alternatives(annotation)
    if any(member is Any and not metadata for member, metadata in members):
        return conversion
    validators = [list(_validators(member, metadata)) for member, metadata in members]
    if not any(validators):
        return conversion

    # In `PositiveInt | Literal[-1]`, one member that accepts the value is enough.
    checks = [
        (_membership_test(member, resolver), member_validators)
        for (member, _metadata), member_validators in zip(members, validators, strict=True)
    ]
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

    if len(checks) == 1:  # It also checks an int for `float`, and a tuple for `Sequence`.
        checks = [(lambda _value: True, validators[0])]
    return dataclasses.replace(conversion, dump=dump, load=load, unchanged=None)


def _membership_test(member: Any, resolver: Resolver) -> Callable[[Any], bool]:
    """Return a function that tells which values of a union belong to one of its members."""
    if member is Any:
        return lambda value: value is not None
    if get_origin(member) is Literal:
        choices = get_args(member)
        return lambda value: any(isinstance(value, type(one)) and value == one for one in choices)
    conversion = resolver.resolve(member)
    return lambda value: isinstance(value, tuple(conversion.classes))


def _validators(member: Any, metadata: Sequence[Any]) -> Iterator[Callable[[Any], Any]]:
    if member is NoneType:
        return
    for item in metadata:
        names = {
            cls.__name__
            for cls in type(item).__mro__
            if cls.__module__.partition(".")[0] in _LIBRARIES
        }
        if "FieldInfo" in names:
            yield from _validators(member, item.metadata)
        elif uncheckable := names & _UNCHECKABLE.keys():
            _warn_once(_label(member, item), _UNCHECKABLE[uncheckable.pop()])
        elif is_pydantic_marker(item) or (names & _CHECKED and not names & _NOT_CONSTRAINTS):
            try:
                yield _validator(member, item)
            except ImportError as error:
                _warn_once(_label(member, item), f"a package is missing: {error}")
            except Exception as error:
                _warn_once(_label(member, item), f"pydantic raised {type(error).__name__}")


def _validator(member: Any, constraint: Any) -> Callable[[Any], Any]:
    """Return a function that returns the validated value, or raises pydantic's error."""
    from pydantic import AfterValidator, TypeAdapter, ValidationError

    base: Any = member if member in _SCALARS or is_url(member) else Any
    annotation: Any = constraint if is_pydantic_marker(constraint) else Annotated[base, constraint]
    validate_python = TypeAdapter(annotation).validate_python
    may_mutate = base is Any and isinstance(constraint, AfterValidator)  # It may sort a list, say.

    def validate(value: Any) -> Any:
        try:
            return validate_python(deepcopy(value) if may_mutate else value)
        except (ValidationError, RecursionError):
            raise
        except Exception as error:  # For example, `Gt(0)` for a string.
            _warn_once(_label(member, constraint), f"it raised {type(error).__name__}")
            return value

    return validate


def _label(member: Any, constraint: Any) -> str:
    name = constraint.__name__ if is_pydantic_marker(constraint) else type(constraint).__name__
    return f"{name} on {name_of(member)}"


@cache
def _warn_once(label: str, reason: str) -> None:
    logger.warning(
        "the constraint %s is skipped, because %s. Check the value in the function", label, reason
    )
