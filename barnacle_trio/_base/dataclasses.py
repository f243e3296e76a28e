"""Pickles dataclasses by the names of their fields."""

import dataclasses
from typing import Any


def pickle_by_name[Class: type[Any]](cls: Class) -> Class:
    """Pickle a frozen dataclass with slots as a dict of its fields.

    The standard library stores a list, which breaks when a field is added or moved. With a dict,
    a field that an older pickle lacks gets its default. Place this above ``@dataclass``.
    """
    target: Any = cls
    target.__getstate__ = _get_state
    target.__setstate__ = _set_state
    return cls


def _get_state(self: Any) -> dict[str, Any]:
    return {field.name: getattr(self, field.name) for field in dataclasses.fields(self)}


def _set_state(self: Any, state: dict[str, Any]) -> None:
    for field in dataclasses.fields(self):
        if field.name in state:
            value = state[field.name]
        elif field.default_factory is not dataclasses.MISSING:
            value = field.default_factory()
        elif field.default is not dataclasses.MISSING:
            value = field.default
        else:
            raise TypeError(f"the pickle of {type(self).__name__} lacks the field {field.name!r}")
        object.__setattr__(self, field.name, value)
