"""Writes the output of the ``barnacle`` command."""

import errno
import io
import os
import select
import stat
import sys

_STDOUT = 1


def use_utf8() -> None:
    """Make `sys.stdout` agree with `write_all` on Windows, where a pipe gets a legacy encoding."""
    if sys.platform == "win32":
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors="backslashreplace")


def write_all(data: bytes) -> None:
    """Write UTF-8 text without taking the lock of `sys.stdout`. This blocks."""
    if sys.platform == "win32":
        # Unlike `os.write`, a file object converts the text for a console.
        with open(_STDOUT, "wb", closefd=False) as file:
            file.write(data)
    else:
        while data:
            try:
                data = data[os.write(_STDOUT, data) :]
            except BlockingIOError:  # Another program has made the pipe non-blocking.
                select.select([], [_STDOUT], [])


def is_broken_pipe(error: BaseException) -> bool:
    """Return whether an error means that the reader of standard output has closed the pipe."""
    if sys.platform == "win32" and isinstance(error, OSError) and error.errno == errno.EINVAL:
        is_from_write = not error.winerror and error.filename is None
        return is_from_write and stat.S_ISFIFO(os.fstat(_STDOUT).st_mode)
    return isinstance(error, BrokenPipeError)
