"""Decides whether two objects have the same value, although parts of them cannot be compared."""

import dataclasses
from collections import deque
from collections.abc import Mapping
from enum import Enum
from inspect import isclass, isroutine
from typing import Any

import attrs

from .base import MISSING
from .hints import imported_class
from .pydantic_classes import is_equal, is_model


class Sameness:
    """Compares like ``==``, but takes any two locks, loggers or NaNs for the same."""

    def __init__(self) -> None:
        # By their `id`s. The objects are kept, so that no other object can get one of these.
        self._assumed: dict[tuple[int, int], tuple[Any, Any]] = {}

    def assume(self, left: Any, right: Any) -> None:
        """Do not compare these two objects from now on, so that a reference cycle ends at them."""
        self._assumed[id(left), id(right)] = left, right

    def is_same(self, left: Any, right: Any) -> bool:
        if left is right or (id(left), id(right)) in self._assumed:
            return True
        if is_equal(left, right, if_unknown=False):
            return True

        if _is_code(left) and _is_code(right):  # Each instance has its own closures and methods.
            return getattr(left, "__qualname__", None) == getattr(right, "__qualname__", None)
        if not is_comparable(left) and not is_comparable(right):
            return True
        if type(left) is not type(right):
            return False
        if isinstance(left, imported_class("numpy", "ndarray")):
            return _is_same_array(left, right)

        parts, other_parts = parts_of(left), parts_of(right)
        if parts is None or other_parts is None:
            return not _equals_itself(left) and not _equals_itself(right)
        self.assume(left, right)
        return parts.keys() == other_parts.keys() and all(
            self.is_same(part, other_parts[key]) for key, part in parts.items()
        )


def is_comparable(value: Any) -> bool:
    """Return whether ``==`` compares the value of an object, and not only its identity."""
    if value is None or isinstance(value, Enum):
        return True
    cls: Any = type(value)
    return cls.__eq__ is not object.__eq__ and not _is_code(value)


def parts_of(value: Any) -> Mapping[Any, Any] | None:
    """Return the items of a container by their keys, or the fields of a record by their names."""
    if isinstance(value, Mapping):
        return value
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))

    cls: Any = type(value)
    if dataclasses.is_dataclass(cls):
        names = [field.name for field in dataclasses.fields(cls)]
    elif attrs.has(cls):
        names = [field.name for field in attrs.fields(cls)]
    elif is_model(cls):
        names = list(cls.model_fields)
    else:
        return None
    return {name: getattr(value, name, MISSING) for name in names}


def _is_code(value: Any) -> bool:
    return isclass(value) or isroutine(value)


def _equals_itself(value: Any) -> bool:
    """Return False for a NaN, and for an object whose ``==`` fails, such as a data frame."""
    return is_equal(value, value, if_unknown=False)


def _is_same_array(left: Any, right: Any) -> bool:
    if left.shape != right.shape or left.dtype != right.dtype:
        return False
    return bool(left.dtype.hasobject or left.tobytes() == right.tobytes())
