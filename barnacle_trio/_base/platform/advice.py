"""The commands and error texts that messages mention."""

import os
import sys
from typing import Final

if sys.platform == "linux":
    LIST_LISTENERS: Final = "ss -ltnp"
elif sys.platform == "win32":
    LIST_LISTENERS: Final = "netstat -ano"
else:
    LIST_LISTENERS: Final = "lsof -nP -iTCP -sTCP:LISTEN"

HOST_FILE_LIMIT: Final = "fs.file-max" if sys.platform == "linux" else "kern.maxfiles"

if sys.platform == "win32":
    FORBIDDEN_PORT: Final = (
        "another user has the port, or it is reserved: see "
        "`netsh interface ipv4 show excludedportrange tcp`"
    )
    TOO_MANY_FILES: Final = "check for leaked sockets"
else:
    FORBIDDEN_PORT: Final = "ports below 1024 require root"
    TOO_MANY_FILES: Final = "check for leaked file descriptors, or raise the limit with `ulimit -n`"

_FIRST_WINSOCK_ERROR = 10000


def describe_errno(number: int) -> str:
    """Like `os.strerror`, which does not know the socket errors of Windows."""
    if sys.platform == "win32" and number >= _FIRST_WINSOCK_ERROR:
        import ctypes

        return ctypes.FormatError(number).rstrip(".")
    return os.strerror(number)


def add_description(error: BaseException) -> None:
    """Replace the "Unknown error" that Trio's ``connect`` reports on Windows with the reason."""
    if isinstance(error, OSError) and error.errno and error.strerror:
        description = describe_errno(error.errno)
        error.strerror = error.strerror.replace(os.strerror(error.errno), description)
