"""The rows that a worker has last seen. They save a load, and the database still checks them."""

from collections import OrderedDict
from typing import NamedTuple

MAX_CACHE_BYTES = 64 * 1024 * 1024  # for all stored keys of a node
ENTRY_BYTES = 400  # About what Python needs for an entry, besides its key and its state.

type RowName = tuple[str, bytes]


class Cached(NamedTuple):
    version: int
    state: bytes
    tenure: object  # See `Grants.tenure`.


class Cache:
    """Drops the rows that were used longest ago."""

    def __init__(self) -> None:
        self.size = 0
        self._entries: OrderedDict[RowName, Cached] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, row: RowName, tenure: object) -> Cached | None:
        """Return an entry, unless another worker may have owned its key since it was made."""
        entry = self._entries.get(row)
        if entry is None or entry.tenure is not tenure:
            return None
        self._entries.move_to_end(row)
        return entry

    def put(self, row: RowName, entry: Cached) -> None:
        self.drop(row)
        self._entries[row] = entry
        self.size += _size_of(row, entry)
        while self.size > MAX_CACHE_BYTES:
            self.size -= _size_of(*self._entries.popitem(last=False))

    def drop(self, row: RowName) -> None:
        if (entry := self._entries.pop(row, None)) is not None:
            self.size -= _size_of(row, entry)

    def clear(self) -> None:
        self._entries.clear()
        self.size = 0


def _size_of(row: RowName, entry: Cached) -> int:
    return ENTRY_BYTES + len(row[1]) + len(entry.state)
