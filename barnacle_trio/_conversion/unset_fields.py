"""Tells a Python node which fields of a pydantic model were not set, for ``exclude_unset``.

Every field travels, because the receiver may have other defaults. If some were not set, the term
ends with *flags*: a binary that has one byte for each field of the term, which is 1 if that field
was not set. A map has them under the key `UNSET`, and a Gleam record as ``(UNSET, flags)``.
Only Python nodes get flags, and between them a map keeps the order of its keys.
"""

import operator
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from pathlib import PurePath
from typing import Any, get_args
from uuid import UUID

from barnacle_trio.etf import Atom
from .base import MISSING
from .frozen_dicts import FROZEN_DICT
from .hints import class_of, is_typed_dict
from .pydantic_classes import is_equal, is_model, is_sqlmodel
from .scopes import is_type_alias
from .sentinels import is_sentinel

UNSET = Atom("__unset__")
_MAX_KNOWN_FLAGS = 64  # For each model. Its instances usually have only a few combinations.
PYTHON = Atom("__python__")  # In a broadcast, it replaces `UNSET`; see `class_names`.
_CONTAINERS = (list, dict, set, frozenset, tuple, *FROZEN_DICT)
_SCALARS = (int, float, str, bytes, Enum, Decimal, date, time, timedelta, UUID, PurePath)


class UnsetFields:
    """Reads and restores which fields are not set, for the instances of one pydantic model.

    Args:
      model: the model's class.
      may_change_fields: whether its constructor runs user code.
    """

    key = UNSET  # For the compiled loops.

    def __init__(self, model: Any, *, may_change_fields: bool) -> None:
        self._may_change_fields = may_change_fields
        self._is_table = is_sqlmodel(model) and hasattr(model, "__table__")
        self.fields = model.model_fields
        self._field_count = len(model.model_fields)
        self._known_flags: dict[frozenset[str], bytes] = {}  # By the fields that are set.
        fields = {} if _reads_raw_input(model) else model.model_fields
        self.defaults = {
            name: _plain_default(field)
            for name, field in fields.items()
            if may_change_fields or not _is_faster_as_input(field)
        }

    def flags(self, instance: Any, names: Collection[str]) -> bytes | None:
        """Return the flags for ``names``, in the model's order, or None if all of them are set."""
        # For a row that SQLAlchemy has loaded, pydantic regards no field as set.
        if self._is_table and sys.modules["sqlalchemy"].inspect(instance).has_identity:
            return None
        fields_set = frozenset(instance.__pydantic_fields_set__)
        is_complete = len(names) == self._field_count
        if is_complete and fields_set in self._known_flags:
            return self._known_flags[fields_set]

        flags = bytes([name not in fields_set for name in names])
        if 1 not in flags:
            return None
        if is_complete and len(self._known_flags) < _MAX_KNOWN_FLAGS:
            self._known_flags[fields_set] = flags
        return flags

    def omit_defaults(self, values: dict[str, Any], unset: Iterable[str | None]) -> dict[str, Any]:
        """Remove the ``unset`` fields that have their default from the constructor's ``values``.

        The model's validators then see them as the sender's did. Return the other unset fields,
        for `restore`. In ``unset``, None stands for a field that this version of the model lacks.
        """
        others = {}
        for name in unset:
            if name is None:
                continue
            item, default = values[name], self.defaults.get(name, MISSING)
            if item is default or (type(item) is type(default) and item == default):
                del values[name]
            else:
                others[name] = item
        return others

    def restore(self, instance: Any, unset: Mapping[str, Any]) -> None:
        """Mark fields of a new instance as not set. ``unset`` has the values that were received."""
        names: Iterable[str] = unset
        if self._may_change_fields:
            if not hasattr(instance, "__pydantic_fields_set__"):  # From a wrap validator.
                return
            # A field that the validator of a newer version has filled in stays set.
            stored = vars(instance)
            names = [
                name
                for name, item in unset.items()
                if stored.get(name) is item or is_equal(item, stored.get(name), if_unknown=True)
            ]
        instance.__pydantic_fields_set__.difference_update(names)


def _reads_raw_input(model: Any) -> bool:
    """Return whether user code sees the constructor's input, so that it must have every field.

    An `__init__` may have other defaults, and that of `BaseSettings` reads the environment. A
    validator may recognize the format of its input by the keys.
    """
    validators = model.__pydantic_decorators__.model_validators.values()
    return model.__pydantic_custom_init__ or any(v.info.mode != "after" for v in validators)


def _is_faster_as_input(field: Any) -> bool:
    """Return whether a field has a default such as ``[]``, which is also a valid input.

    Pydantic takes longer to copy that default than to create the rest of a small model.
    """
    cls = type(field.default)
    return cls in (list, dict, set) and class_of(field.annotation) is cls and not field.metadata


def _plain_default(field: Any) -> Any:
    """Return a field's default if it can stand for any equal value of its type, or `MISSING`."""
    if field.default_factory in _CONTAINERS:
        return field.default_factory()

    default = field.default
    is_empty = type(default) in _CONTAINERS and not default
    is_scalar = default is None or is_sentinel(default) or isinstance(default, _SCALARS)
    return default if is_empty or is_scalar else MISSING


def keeping_inner_unset(
    cls: Any, annotations: Mapping[str, Any], create: Callable[[dict[str, Any]], Any]
) -> Callable[[dict[str, Any]], Any]:
    """Wrap the constructor of a pydantic class whose validators may rebuild the models within it.

    For example, a validator that calls ``model_dump()`` on an inner model sets all of its fields.
    """
    names = [name for name, annotation in annotations.items() if _may_hold_models(annotation)]

    def create_and_restore(values: dict[str, Any]) -> Any:
        received = list(map(values.get, names))  # A validator may modify the dict.
        instance = create(values)
        if type(instance) is cls:
            # For a model, `getattr` would warn about a deprecated field.
            read = vars(instance).get if is_model(cls) else partial(getattr, instance)
            _copy_unset(received, list(map(read, names)))
        return instance

    return create_and_restore if names else create


def _may_hold_models(annotation: Any) -> bool:
    cls = class_of(annotation)
    if is_model(annotation) or is_type_alias(cls) or is_typed_dict(cls):
        return True
    return any(map(_may_hold_models, get_args(annotation)))


def _copy_unset(received: Any, rebuilt: Any) -> None:
    """Mark the fields of rebuilt models as not set, if they were not set and have not changed."""
    kind = type(received)
    if received is rebuilt or type(rebuilt) is not kind:
        return
    if kind is list or kind is tuple:
        if len(received) == len(rebuilt) and not all(
            map(operator.is_, received, rebuilt, strict=True)
        ):
            for pair in zip(received, rebuilt, strict=True):
                _copy_unset(*pair)
    elif kind is dict or kind in FROZEN_DICT:
        _copy_unset(list(received.values()), list(map(rebuilt.get, received)))
    elif is_model(kind):
        for name in rebuilt.model_fields_set - received.model_fields_set:
            if is_equal(vars(received).get(name), vars(rebuilt).get(name), if_unknown=True):
                rebuilt.model_fields_set.discard(name)
        _copy_unset(vars(received), vars(rebuilt))


def flags_of_map(term: Any) -> bytes | None:
    """Return the flags of a map, or None if it has none."""
    flags = term.get(UNSET) if type(term) is dict else None
    return flags if type(flags) is bytes and len(flags) == len(term) - 1 else None


def split_flags(items: tuple[Any, ...]) -> tuple[tuple[Any, ...], bytes | None]:
    """Split the items of a tuple into the fields of a Gleam record, and its flags or None."""
    last = items[-1] if items else None
    if type(last) is tuple and len(last) == 2 and last[0] is UNSET and type(last[1]) is bytes:
        return items[:-1], last[1]
    return items, None


def without_flags(term: Any) -> Any:
    """Return a map or a tuple without its flags. Any other term is returned as it is."""
    if type(term) is tuple:
        return split_flags(term)[0]
    if flags_of_map(term) is not None:
        return {key: item for key, item in term.items() if key is not UNSET}
    if type(term) is dict and PYTHON in term:
        return {key: item for key, item in term.items() if key is not PYTHON}
    return term
