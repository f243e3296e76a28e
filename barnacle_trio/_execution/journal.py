"""A file that tracks a worker process's progress through a series (a batch) of calls.

The worker and its parent both append to the file, so the operating system orders their writes. The
worker appends the result of each call, and starts the next call only if the file contains nothing
but its own results. The parent stops the series by appending a byte, and reads the results before
that byte. At most one more call can then be running, and no later one will start.

The file is in memory. Unlike a pipe, it does not wake the parent for each result.
"""

import weakref
from io import FileIO

MAX_JOURNAL_BYTES = 256 * 1024

_STOP = b"\0"
_LENGTH_BYTES = 4  # Each result follows its length.


class SeriesJournal:
    """An in-memory file in which a worker process records the results of a batch of calls.

    The worker and its parent each open the file at ``path``. The parent can read the results before
    the batch (a "series") ends, and stop the remaining calls.
    """

    def __init__(self, path: str) -> None:
        self._file = FileIO(path, "a+")
        self._appended_bytes = 0
        # It stays open after the end of the worker, because its results may not have been read yet.
        weakref.finalize(self, self._file.close)

    def begin(self) -> None:
        """Reset the count of written bytes before a new series of calls. Called in the worker."""
        self._appended_bytes = 0

    def append(self, result: bytes) -> bool:
        """Record the pickled result of a call. Called in the worker.

        Return False if the worker must not start another call, because the file is full or the
        parent has stopped the series.
        """
        self._appended_bytes += _LENGTH_BYTES + len(result)
        if self._appended_bytes > MAX_JOURNAL_BYTES:
            return False

        record = len(result).to_bytes(_LENGTH_BYTES) + result
        return self._file.write(record) == len(record) and self._file.tell() == self._appended_bytes

    def clear(self) -> None:
        """Empty the file before a new series of calls. Called in the parent."""
        self._file.truncate(0)

    def stop(self) -> list[bytes]:
        """Stop the worker from starting more calls, and return the pickled results so far.

        Called in the parent.
        """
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
