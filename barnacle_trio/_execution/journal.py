"""A file through which a worker process and its parent agree on how far a series of calls has got.

The worker appends the result of a call, and then checks that the series was not stopped before it
starts the next call. The parent stops the series, and then reads the results. So only the call
after those results can be running, and no later one will start.

The file is in memory. Unlike a pipe, it does not wake the parent for each result.
"""

from __future__ import annotations

import os
import weakref
from io import FileIO

MAX_JOURNAL_BYTES = 256 * 1024

# The first byte of the file says whether the series was stopped. Each result follows its length.
_GO = b"\0"
_STOP = b"\1"
_LENGTH_BYTES = 4


class SeriesJournal:
    """One process's handle for the file at ``path``."""

    def __init__(self, path: str) -> None:
        self._file = FileIO(path, "r+")
        # It stays open after the end of the worker, because its results may not have been read yet.
        weakref.finalize(self, self._file.close)

    def append(self, result: bytes) -> bool:
        """In the worker, record the result of a call. Return whether the next call may start."""
        if self._file.seek(0, os.SEEK_END) + len(result) > MAX_JOURNAL_BYTES:
            return False

        record = len(result).to_bytes(_LENGTH_BYTES) + result
        is_complete = self._file.write(record) == len(record)
        self._file.seek(0)
        return is_complete and self._file.read(len(_GO)) == _GO

    def reset(self) -> None:
        """In the parent, prepare for the next series."""
        self._file.seek(0)
        self._file.write(_GO)
        self._file.truncate()

    def stop(self) -> list[bytes]:
        """In the parent, keep further calls from starting, and return the results so far."""
        self._file.seek(0)
        self._file.write(_STOP)
        data = self._file.readall()

        results = []
        start = _LENGTH_BYTES
        while (end := start + int.from_bytes(data[start - _LENGTH_BYTES : start])) <= len(data):
            results.append(data[start:end])
            start = end + _LENGTH_BYTES
        return results
