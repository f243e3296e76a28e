"""Reads the files that strategies use, with limits on size and time."""

import errno
import os
import stat
from functools import partial
from pathlib import Path

from barnacle_trio._base.errors import DiscoveryError
from barnacle_trio._base.platform.files import HAS_FILE_MODES, NON_BLOCKING
from barnacle_trio._base.validation import decode_text
from barnacle_trio._core.strategy import run_in_thread

MAX_FILE_BYTES = 1 << 20
# Parsing stops after this many invalid lines.
MAX_BAD_LINES = 100


async def read_file(path: Path, *, limit: int = MAX_FILE_BYTES) -> bytes:
    """Run `read_regular_file` in a thread, and raise `DiscoveryError` from any `OSError`."""
    try:
        return await run_in_thread(path, partial(read_regular_file, path, limit))
    except OSError as error:
        raise DiscoveryError(f"{path}: {error.strerror or error}") from error


async def read_text(path: Path) -> str:
    """Read a user-written text file. Errors never quote its content, which may be secret."""
    data = await read_file(path)
    try:
        return decode_text(data)
    except ValueError as error:
        raise DiscoveryError(f"{path}: {error}") from None


def read_regular_file(path: Path, limit: int, forbidden_mode: int = 0) -> bytes:
    """Read a regular file of at most ``limit`` bytes. This function blocks.

    Raises `OSError` if the file has any of the permission bits in ``forbidden_mode``.
    """

    def open_nonblocking(name: str, flags: int) -> int:
        # Otherwise, opening a FIFO would block until it has a writer.
        return os.open(name, flags | NON_BLOCKING)

    with open(path, "rb", opener=open_nonblocking) as file:
        mode = os.fstat(file.fileno()).st_mode
        if not stat.S_ISREG(mode):
            raise OSError(errno.EINVAL, "it is not a regular file")
        if HAS_FILE_MODES and mode & forbidden_mode:
            raise OSError(errno.EPERM, f"its permissions are too open ({stat.S_IMODE(mode):04o})")
        data = file.read(limit + 1)

    if len(data) > limit:
        raise OSError(errno.EFBIG, f"it is longer than {limit} bytes")
    return data
