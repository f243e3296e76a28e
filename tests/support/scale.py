"""Choose the size of a test, and measure this process's resources.

Tests are short by default. To run the long versions:

    BARNACLE_TRIO_LONG=1 python -m pytest tests/beam/processes/test_long.py
"""

import gc
import os
import socket
import sys
from pathlib import Path

import psutil

LONG = bool(os.environ.get("BARNACLE_TRIO_LONG"))


def scaled(short, long):
    """Return `long` in the long version of the tests, otherwise `short`."""
    return long if LONG else short


def resident_bytes():
    gc.collect()
    return psutil.Process().memory_info().rss


def count_descriptors():
    """Return the number of open file descriptors, or of handles on Windows."""
    process = psutil.Process()
    count = process.num_handles() if sys.platform == "win32" else process.num_fds()
    assert count, "the system reports no count (Wine does not)"
    return count


def count_open_sockets():
    if sys.platform != "linux":
        # A socket that has lost its object causes a ResourceWarning, which fails the test too.
        sockets = [item for item in gc.get_objects() if issubclass(type(item), socket.socket)]
        return sum(sock.fileno() != -1 for sock in sockets)

    count = 0
    for entry in Path("/proc/self/fd").iterdir():
        try:
            count += str(entry.readlink()).startswith("socket:")
        except FileNotFoundError:  # This was the descriptor of the directory listing itself.
            continue
    return count
