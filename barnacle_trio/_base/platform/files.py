"""Finds a user's directories, and opens and protects files."""

import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

# On Windows, access control lists protect files. The owner and mode from `os.stat` are made up.
HAS_FILE_MODES: Final = sys.platform != "win32"

RESOLV_CONF: Final[Path | None] = None if sys.platform == "win32" else Path("/etc/resolv.conf")
# The lines that the system resolves as if they were in the hosts file.
BUILT_IN_HOSTS: Final[str] = (
    "\n127.0.0.1 localhost\n::1 localhost\n" if sys.platform == "win32" else ""
)

_MFD_CLOEXEC: Final = 1  # A program that this one starts does not inherit the file.

if sys.platform == "win32":
    HOME_VARIABLE: Final = "USERPROFILE"
    HOSTS_FILE: Final = Path(
        os.environ.get("SYSTEMROOT", "C:/Windows"), "System32/drivers/etc/hosts"
    )
    # Flags for `os.open`.
    BINARY: Final = os.O_BINARY
    NO_FOLLOW: Final = 0
    NON_BLOCKING: Final = 0
    SECRET_FILE_MODE: Final = 0o600  # A read-only file could not be removed.
else:
    HOME_VARIABLE: Final = "HOME"
    HOSTS_FILE: Final = Path("/etc/hosts")
    BINARY: Final = 0
    NO_FOLLOW: Final = os.O_NOFOLLOW
    NON_BLOCKING: Final = os.O_NONBLOCK
    SECRET_FILE_MODE: Final = 0o400


def belongs_to_another_user(info: os.stat_result) -> bool:
    """Return whether a file is known to belong to another user."""
    if sys.platform == "win32":
        return False
    else:
        return info.st_uid != os.geteuid()


def erlang_home(environ: Mapping[str, str]) -> str | None:
    """Return the directory that Erlang treats as the user's home, if the environment names one."""
    if sys.platform == "win32" and environ.get("HOMEDRIVE") and environ.get("HOMEPATH"):
        return environ["HOMEDRIVE"] + environ["HOMEPATH"]
    return environ.get(HOME_VARIABLE) or None


def erlang_config_directories(home: str, environ: Mapping[str, str]) -> list[Path]:
    """Return the directories for Erlang's per-user configuration, in order of precedence."""
    xdg = Path(environ.get("XDG_CONFIG_HOME") or f"{home}/.config", "erlang")
    if sys.platform == "win32":
        return [Path(environ.get("APPDATA") or f"{home}/Roaming", "erlang")]
    elif sys.platform == "darwin":
        return [Path(home, "Library/Application Support/erlang"), xdg]
    else:
        return [xdg]


def publish_file(temporary: Path, path: Path) -> None:
    """Atomically give a file another name, or raise `FileExistsError`. The old name may remain."""
    if sys.platform == "win32":
        temporary.rename(path)
    else:
        os.link(temporary, path)


def open_memory_file(label: str) -> tuple[IO[str], str] | None:
    """Return a new file that is never written to a disk, and its path, if that is possible."""
    if sys.platform == "linux":
        with suppress(ImportError, OSError, AttributeError):
            import ctypes

            # Portable builds of Python lack `os.memfd_create`, although the C library has it.
            descriptor = ctypes.CDLL(None).memfd_create(label.encode(), _MFD_CLOEXEC)
            if descriptor != -1:
                return os.fdopen(descriptor, "w"), f"/proc/self/fd/{descriptor}"
    return None
