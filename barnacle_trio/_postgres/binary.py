"""Statements with Python values, in PostgreSQL's binary format. No value becomes SQL text."""

import struct
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from .connection import PostgresConnection

_INT32, _INT64, _FLOAT = struct.Struct("!i"), struct.Struct("!q"), struct.Struct("!d")
_ARRAY_HEADER = struct.Struct("!5i")  # dimensions, flags, type of the items, length, first index
_NULL = _INT32.pack(-1)
_UNKNOWN_OID = 0


class Array(NamedTuple):
    """A parameter that is an array. Each item is of the type ``kind``, or None."""

    kind: type
    items: Sequence[Any]


class _Type(NamedTuple):
    oid: int
    array_oid: int
    dump: Callable[[Any], bytes]


_TYPES: dict[type, _Type] = {
    bool: _Type(16, 1000, struct.Struct("?").pack),
    bytes: _Type(17, 1001, bytes),
    int: _Type(20, 1016, _INT64.pack),
    str: _Type(25, 1009, str.encode),
    float: _Type(701, 1022, _FLOAT.pack),
}
_LOADS: dict[int, Callable[[bytes], Any]] = {
    16: lambda data: data != b"\0",
    20: lambda data: _INT64.unpack(data)[0],
    23: lambda data: _INT32.unpack(data)[0],
    25: bytes.decode,
    701: lambda data: _FLOAT.unpack(data)[0],
}


async def execute(
    connection: PostgresConnection, statement: str, values: Sequence[Any], seconds: float
) -> list[tuple[Any, ...]]:
    """Execute a statement within so many seconds, and return its rows. Raises `PostgresError`."""
    oids, data = zip(*map(_dump, values), strict=True) if values else ((), ())
    result = await connection.execute_binary(statement.encode(), data, oids, seconds)

    loads = [(column, _LOADS.get(result.ftype(column), bytes)) for column in range(result.nfields)]
    get = result.get_value
    return [
        tuple(
            [None if (cell := get(row, column)) is None else load(cell) for column, load in loads]
        )
        for row in range(result.ntuples)
    ]


def _dump(value: Any) -> tuple[int, bytes | None]:
    if value is None:
        return _UNKNOWN_OID, None
    if type(value) is not Array:
        oid, _, dump = _TYPES[type(value)]
        return oid, dump(value)

    kind, items = value
    oid, array_oid, dump = _TYPES[kind]
    header = _ARRAY_HEADER.pack(1, 0, oid, len(items), 1)
    if items.count(None) == len(items):  # Most arrays of a save are empty, or all NULL.
        return array_oid, header + _NULL * len(items)

    parts = [header]
    for item in items:
        if item is None:
            parts.append(_NULL)
        else:
            data = dump(item)
            parts += (_INT32.pack(len(data)), data)
    return array_oid, b"".join(parts)
