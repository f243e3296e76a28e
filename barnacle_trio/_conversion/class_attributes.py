"""Refuses a record whose instance overrides an attribute of its class that is not a field.

If the annotation of ``dry_run = False`` is forgotten, the attribute does not travel, and the
receiver would silently read the value of the class. Other attributes that are not fields do no such
harm: a receiver that needs one gets `AttributeError`.
"""

from collections.abc import Callable, Container, Iterable
from enum import Enum
from typing import Any

from .base import MISSING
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


def check_attributes(
    names: Iterable[str], value: Any, rebuild: Callable[[], Any] | None = None
) -> None:
    """Raise `ConversionError` if the receiver would read the class's value for one of ``names``.

    If the constructor runs user code, which may set them, ``rebuild`` returns the receiver's copy.
    """
    cls, received = type(value), None
    for name in names:
        item, default = getattr(value, name, MISSING), getattr(cls, name, MISSING)
        if item is default:
            continue
        if received is None:
            received = cls if rebuild is None else rebuild()
        is_lost = getattr(received, name, MISSING) is default
        if is_lost and not is_equal(item, default, if_unknown=False):
            raise ConversionError(
                f"this attribute is not a field of {cls.__name__}, so it would arrive with the "
                "value that the class has: make it a field, with an annotation. If it belongs to a "
                "cache, set it in __post_init__ instead of in the class"
            )._prepend_name(name)
