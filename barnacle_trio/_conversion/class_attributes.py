"""Refuses a record whose instance overrides an attribute of its class that is not a field.

If the annotation of ``dry_run = False`` is forgotten, the attribute does not travel, and the
receiver would silently read the value of the class. Other attributes that are not fields do no such
harm: a receiver that needs one gets `AttributeError`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Container, Iterable
from enum import Enum
from typing import Any

from .base import MISSING, Conversion
from .errors import ConversionError
from .pydantic_classes import is_equal


def overridable_attributes(cls: type, fields: Container[str]) -> tuple[str, ...]:
    """Return the names of the plain values of a class, other than the defaults of its fields."""
    if not cls.__dictoffset__:  # Its instances have only slots.
        return ()
    members = {name: item for base in reversed(cls.__mro__) for name, item in vars(base).items()}
    return tuple(
        name for name, item in members.items() if name not in fields and _is_plain(name, type(item))
    )


def _is_plain(name: str, kind: type) -> bool:
    if name.startswith("__") or hasattr(kind, "__get__") or issubclass(kind, type):
        return False
    # A private attribute that starts as None or a container is a cache, which a receiver refills.
    return not name.startswith("_") or issubclass(kind, int | float | str | Enum)


def override_check(cls: type, names: Iterable[str]) -> Callable[[Any], None]:
    """Return a function that raises `ConversionError` if an instance overrides one of ``names``."""

    def check(value: Any) -> None:
        for name in names:
            # This runs for every record, so the usual case needs no call of a Python function.
            if getattr(value, name, MISSING) is not getattr(cls, name, MISSING):
                _refuse_override(value, name)

    return check


def refusing_overrides(conversion: Conversion, names: Iterable[str]) -> Conversion:
    """Make the same check for a class whose constructor runs user code, such as ``__post_init__``.

    An attribute that this code sets is accepted, because it runs at the receiver too.
    """

    def dump(value: Any) -> Any:
        term = conversion.dump(value)
        if overridden := [name for name in names if name in vars(value)]:
            rebuilt = vars(conversion.load(term))
            for name in overridden:
                if name not in rebuilt:
                    _refuse_override(value, name)
        return term

    return dataclasses.replace(conversion, dump=dump)


def _refuse_override(value: Any, name: str) -> None:
    """Raise `ConversionError` unless the instance's attribute equals that of its class."""
    cls = type(value)
    if not is_equal(getattr(value, name), getattr(cls, name, MISSING), if_unknown=False):
        raise ConversionError(
            f"this attribute is not a field of {cls.__name__}, so it would arrive with the value "
            "that the class has: make it a field, with an annotation"
        )._prepend_name(name)
