"""Converts a long list one column at a time, which takes far fewer calls than item by item.

A column holds the items of a list, or one field of all its records. The results and the checks are
those of the conversions for single values, which also take over if a column is irregular.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import repeat
from typing import Any

from . import scalars
from .base import MISSING, Conversion, Convert, ConvertList, decoded_atom
from .budget import MIN_COUNTED_BYTES, spend_elements
from .errors import ConversionError, call_user_code
from .record_classes import RecordClass

MIN_COLUMN_LENGTH = 16  # Shorter lists are faster item by item.


def convert_items(convert: Convert, items: Iterable[Any], field: str | None = None) -> list[Any]:
    """Convert items one by one. If they are a ``field`` of records, errors name it."""
    converted: list[Any] = []
    try:
        for item in items:
            converted.append(convert(item))
    except ConversionError as error:
        if field is not None:
            error.within(field)
        error.at(len(converted))
        raise
    return converted


def dump_column(item: Conversion, values: Iterable[Any]) -> list[Any] | None:
    """Return the terms of a list's values, or None if they must be converted one by one."""
    if type(values) is not list or len(values) < MIN_COLUMN_LENGTH:
        return None
    if item.dump_list is not None:
        return item.dump_list(values)
    return _Column(values).convert_scalars(item.dump, item.unchanged)


def load_column(item: Conversion, terms: Iterable[Any]) -> list[Any] | None:
    """The inverse of `dump_column`."""
    if type(terms) is not list or len(terms) < MIN_COLUMN_LENGTH:
        return None
    if item.load_list is not None:
        return item.load_list(terms)
    return _Column(terms).convert_scalars(item.load, item.unchanged)


class _Column:
    def __init__(self, items: Iterable[Any]) -> None:
        self._items = list(items)
        self._classes = set(map(type, self._items))

    @property
    def is_complete(self) -> bool:
        return type(MISSING) not in self._classes

    def convert_scalars(self, convert: Convert, unchanged: type | None) -> list[Any] | None:
        """Do what ``convert`` does for each item, if all are plain scalars of one class."""
        if self._classes == {unchanged}:
            return self._items
        if convert not in _SCALAR_COLUMNS:
            return None
        cls, convert_all = _SCALAR_COLUMNS[convert]
        return convert_all(self._items) if self._classes == {cls} else None

    def convert_field(self, name: str, convert: Convert, unchanged: type | None) -> list[Any]:
        return self.convert_scalars(convert, unchanged) or convert_items(convert, self._items, name)


def _encode_all(texts: list[str]) -> list[bytes] | None:
    if max(map(len, texts)) >= MIN_COUNTED_BYTES:
        return None  # `dump_str` counts them against the budget.
    with suppress(UnicodeEncodeError):
        return list(map(str.encode, texts))
    return None


def _decode_all(binaries: list[bytes]) -> list[str] | None:
    with suppress(UnicodeDecodeError):
        return list(map(bytes.decode, binaries))
    return None


def _keep_if_finite(numbers: list[float]) -> list[float] | None:
    return numbers if all(map(math.isfinite, numbers)) else None


# For a function that converts one value: the usual class of its input, and its `ConvertList`.
_SCALAR_COLUMNS: dict[Convert, tuple[type, ConvertList]] = {
    scalars.dump_str: (str, _encode_all),
    scalars.load_str: (bytes, _decode_all),
    scalars.dump_float: (float, _keep_if_finite),
    scalars.load_float: (float, _keep_if_finite),
}


def dump_records(
    record: RecordClass, fields: Mapping[str, Conversion], values: list[Any]
) -> list[Any] | None:
    """Convert records to maps. Return None unless all have the right class, and every field."""
    if not set(map(type, values)) <= record.classes:
        return None
    columns = _read_columns(record.get, values, fields)
    if columns is None:
        return None

    if record.check is not None:
        convert_items(record.check, values)
    spend_elements(2 * len(fields) * len(values))
    converted = [
        column.convert_field(name, field.dump, field.unchanged)
        for (name, field), column in zip(fields.items(), columns, strict=True)
    ]
    return _build_dicts([decoded_atom(name) for name in fields], converted)


def load_records(
    record: RecordClass, fields: Mapping[str, Conversion], terms: list[Any]
) -> list[Any] | None:
    """Convert maps to records. Return None unless all have every field, with an atom as its key."""
    if set(map(type, terms)) != {dict}:
        return None
    columns = _read_columns(dict.get, terms, map(decoded_atom, fields))
    if columns is None:
        return None

    converted = [
        column.convert_field(name, field.load, field.unchanged)
        for (name, field), column in zip(fields.items(), columns, strict=True)
    ]
    if record.create_from_args is None:
        create, arguments = record.create, [_build_dicts(list(fields), converted)]
    else:
        create, arguments = record.create_from_args, converted

    records: list[Any] = []
    try:
        for instance in map(call_user_code, repeat(record.name), repeat(create), *arguments):
            records.append(instance)
    except ConversionError as error:
        error.at(len(records))
        raise
    return records


def _read_columns(
    get: Callable[[Any, Any, Any], Any], rows: list[Any], keys: Iterable[Any]
) -> list[_Column] | None:
    columns = [_Column(map(get, rows, repeat(key), repeat(MISSING))) for key in keys]
    return columns if all(column.is_complete for column in columns) else None


def _build_dicts(keys: Sequence[Any], columns: Sequence[list[Any]]) -> list[dict[Any, Any]]:
    dicts = list(map(dict.copy, repeat(dict.fromkeys(keys), len(columns[0]))))
    for key, column in zip(keys, columns, strict=True):
        for row, item in zip(dicts, column, strict=True):
            row[key] = item
    return dicts
