"""Instances of subclasses of built-in types, such as a `defaultdict` or Django's ``SafeString``."""

from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from .errors import wrong_class
from .frozen_dicts import FROZEN_DICT
from .frozen_time import unfrozen

# These return an instance of exactly the class. `str(value)` would call the subclass's method.
_COPIES: dict[type, Callable[[Any], Any]] = {
    str: str.__str__,
    bytes: bytes.__bytes__,
    int: int.__int__,
    float: float.__float__,
    Decimal: Decimal,
    UUID: lambda value: UUID(int=value.int),
    list: list,
    tuple: tuple,
    set: set,
    frozenset: frozenset,
    dict: lambda value: dict(value.items()),
    **dict.fromkeys(FROZEN_DICT, lambda value: FROZEN_DICT[0](value.items())),
    unfrozen(datetime): lambda value: datetime.combine(value.date(), value.timetz()),
    unfrozen(date): lambda value: date(value.year, value.month, value.day),
    time: lambda value: datetime.combine(date.min, value).timetz(),
    timedelta: lambda value: timedelta(value.days, value.seconds, value.microseconds),
}


def built_in_base(cls: type) -> type | None:
    """Return the supported standard type that ``cls`` inherits from, or None.

    For example, the result for `defaultdict` is `dict`.
    """
    if cls is bool:  # A bool must not be accepted as an int.
        return None
    return next((base for base in cls.__mro__[1:] if base in _COPIES), None)


def as_exactly(cls: type, value: Any) -> Any:
    """Return an equal value whose class is exactly ``cls``, or raise `ConversionError`."""
    if type(value) is cls:
        return value
    if built_in_base(type(value)) is cls:
        with suppress(ValueError):  # For example, pandas' `NaT` is a datetime without a time.
            copy = _COPIES[cls](value)
            if value == copy:
                return copy
    raise wrong_class(cls, value)


def as_dict(value: Any) -> dict[Any, Any]:
    """Return a `dict` that equals a `dict` or a `frozendict`, or raise `ConversionError`."""
    if isinstance(value, FROZEN_DICT):
        return dict(as_exactly(FROZEN_DICT[0], value))
    return as_exactly(dict, value)  # type: ignore[no-any-return]
