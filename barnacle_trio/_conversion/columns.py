"""Converts the items of a list: one by one, or as a column if they are scalars of one class.

A column takes far fewer calls. Its results and checks are those of the conversion for single
values, which also takes over if an item is unusual.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, cast

from .base import Convert
from .budget import MIN_COUNTED_BYTES
from .errors import ConversionError
from .scalars import USUAL_INPUTS

MIN_COLUMN_LENGTH = 16  # Shorter lists are faster item by item.


def convert_items(
    convert: Convert, items: Iterable[Any], unchanged: type | None = None
) -> list[Any]:
    """Return a new list of converted items. See `Conversion` for ``unchanged``."""
    if type(items) is list and len(items) >= MIN_COLUMN_LENGTH:
        if hasattr(convert, "convert_list"):  # The compiled `dump` of a record.
            return cast("list[Any]", convert.convert_list(items))
        cls = type(items[0])
        if cls in (unchanged, USUAL_INPUTS.get(convert)) and set(map(type, items)) == {cls}:
            column = items.copy() if cls is unchanged else _convert_column(cls, items)
            if column is not None:
                return column

    converted: list[Any] = []
    try:
        for item in items:
            converted.append(convert(item))
    except ConversionError as error:
        error.at(len(converted))
        raise
    return converted


def _convert_column(cls: type, items: list[Any]) -> list[Any] | None:
    """Convert items of the class ``cls`` in bulk: copy floats, encode strings, or decode bytes.

    Return None if an item needs the conversion for single values, as NaN or invalid UTF-8 does.
    """
    if cls is float:
        return items.copy() if all(map(math.isfinite, items)) else None
    with suppress(UnicodeError):
        if cls is bytes:
            return list(map(bytes.decode, items))
        if max(map(len, items)) < MIN_COUNTED_BYTES:  # `dump_str` counts longer ones.
            return list(map(str.encode, items))
    return None
