"""Pydantic does not validate defaults, so a valid record can hold a value that is no valid input.

An example is ``price: float = Field(0, gt=0)``. Every field travels, and the receiver passes it to
the constructor, which would refuse this one.
"""

import dataclasses
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from .base import MISSING
from .pydantic_classes import is_equal, is_pydantic_field


def create_with_defaults(
    create: Callable[[dict[str, Any]], Any],
    fields: Mapping[str, Any],
    optional: Iterable[str],
    values: dict[str, Any],
) -> Any:
    """Return ``create(values)``. If it fails, try again without the values that are defaults.

    ``fields`` has pydantic's ``FieldInfo`` or the `dataclasses.Field` of each field. Only the
    fields in ``optional`` may be omitted.
    """
    try:
        return create(values.copy())  # A validator may modify the dict.
    except Exception:
        omitted = {name for name in optional if _is_default(fields[name], name, values)}
        if not omitted:
            raise
        instance = create({name: item for name, item in values.items() if name not in omitted})
        # An `__init__` may have other defaults, and that of `BaseSettings` reads the environment.
        for name in omitted:
            if not is_equal(values[name], getattr(instance, name, MISSING), if_unknown=False):
                raise
        return instance


def _is_default(field: Any, name: str, values: dict[str, Any]) -> bool:
    if name not in values:
        return False

    if is_pydantic_field(field.default):  # In a dataclass.
        field = field.default
    if is_pydantic_field(field):
        default = field.get_default(call_default_factory=True, validated_data=values)
    elif field.default_factory is not dataclasses.MISSING:
        default = field.default_factory()
    else:
        default = field.default
    return is_equal(values[name], default, if_unknown=False)
