"""A file through which a worker process and its parent agree on how far a series of calls has got.

Both append to it, so the system puts their writes in one order. The worker appends the result of a
call, and starts the next call only if the file has nothing but its results. The parent stops the
series by appending a byte, and reads the results before that byte. So only the call after those
results can be running, and no later one will start.

The file is in memory. Unlike a pipe, it does not wake the parent for each result.
"""

from __future__ import annotations

import weakref
from io import FileIO

MAX_JOURNAL_BYTES = 256 * 1024

_STOP = b"\0"
_LENGTH_BYTES = 4  # Each result follows its length.


class SeriesJournal:
    """One process's handle for the file at ``path``."""

    def __init__(self, path: str) -> None:
        self._file = FileIO(path, "a+")
        self._appended_bytes = 0
        # It stays open after the end of the worker, because its results may not have been read yet.
        weakref.finalize(self, self._file.close)

    def begin(self) -> None:
        """In the worker, begin a series."""
        self._appended_bytes = 0

    def append(self, result: bytes) -> bool:
        """In the worker, record the result of a call. If that fails, the series must end."""
        self._appended_bytes += _LENGTH_BYTES + len(result)
        if self._appended_bytes > MAX_JOURNAL_BYTES:
            return False

        record = len(result).to_bytes(_LENGTH_BYTES) + result
        return self._file.write(record) == len(record) and self._file.tell() == self._appended_bytes

    def clear(self) -> None:
        """In the parent, prepare for the next series."""
        self._file.truncate(0)

    def stop(self) -> list[bytes]:
        """In the parent, keep further calls from starting, and return the results so far."""
        self._file.write(_STOP)
        size = self._file.tell() - len(_STOP)
        self._file.seek(0)
        data = self._file.read(size)

        results = []
        start = _LENGTH_BYTES
        while (end := start + int.from_bytes(data[start - _LENGTH_BYTES : start])) <= len(data):
            results.append(data[start:end])
            start = end + _LENGTH_BYTES
        return results
