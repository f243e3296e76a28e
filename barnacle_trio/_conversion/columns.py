"""Converts the items of a list: one by one, or in bulk if they are scalars of one class.

The bulk path (a "column") needs far fewer function calls, and gives the same results. It falls back
to converting one by one if an item needs special handling, as NaN does.
"""

import math
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from .base import Convert
from .budget import MIN_COUNTED_BYTES
from .errors import ConversionError
from .scalars import USUAL_INPUTS

MIN_COLUMN_LENGTH = 16  # Shorter lists are faster item by item.


def convert_items(
    convert: Convert, items: Iterable[Any], unchanged: type | None = None
) -> list[Any]:
    """Return ``[convert(item) for item in items]``, adding the item's index to any error.

    ``unchanged`` is a class whose instances ``convert`` returns as they are, so the calls can be
    skipped.
    """
    if type(items) is list and len(items) >= MIN_COLUMN_LENGTH:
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
        error._prepend_key(len(converted))
        raise
    return converted


def _convert_column(cls: type, items: list[Any]) -> list[Any] | None:
    """Convert a list whose items all have the class ``cls``: `float`, `str` or `bytes`.

    Floats are copied, strings are encoded and bytes are decoded. Return None if the caller must
    convert the items one by one instead, for example because of a NaN or invalid UTF-8.
    """
    if cls is float:
        return items.copy() if all(map(math.isfinite, items)) else None
    with suppress(UnicodeError):
        if cls is bytes:
            return list(map(bytes.decode, items))
        if max(map(len, items)) < MIN_COUNTED_BYTES:  # `dump_str` counts longer ones.
            return list(map(str.encode, items))
    return None
