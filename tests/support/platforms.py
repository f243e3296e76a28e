"""Marks for tests that cannot run on every operating system.

Prefer a portable test to a mark: `tests.support.process` and `tests.support.scale` work everywhere.
Each mark takes the name of the missing feature, which becomes the reason for the skip.
"""

import ctypes
import os
import signal
import socket
import sys
import tempfile
from pathlib import Path

import pytest

LINUX = sys.platform == "linux"
WINDOWS = sys.platform == "win32"
WINE = WINDOWS and hasattr(ctypes.windll.ntdll, "wine_get_version")

TCP_RTO_MAX_MS = 44  # Linux's number for this socket option

HOME_VARIABLE = "USERPROFILE" if WINDOWS else "HOME"

MAX_TEMP_FOLDER_BYTES = 60
"""The path of a Unix socket can have 103 bytes on every system, and the tests append up to 42."""


LIST_LISTENERS = {"linux": "ss -ltnp", "win32": "netstat -ano"}.get(sys.platform, "lsof -nP")
"""How the command begins that messages recommend for finding the owner of a port."""


def is_root():
    """Return whether this process runs as POSIX's superuser."""
    return not WINDOWS and os.geteuid() == 0


def socket_folder_parent():
    """Return where to create a temporary folder for a Unix socket, whose path must be short."""
    usual = tempfile.gettempdir()
    return usual if len(os.fsencode(usual)) <= MAX_TEMP_FOLDER_BYTES else "/tmp"  # noqa: S108


def needs_linux(feature):
    """Skip the test on other systems, because it uses a feature that only Linux has."""
    return pytest.mark.skipif(not LINUX, reason=f"it needs Linux: {feature}")


def needs_posix(feature):
    """Skip the test on Windows, which lacks the feature."""
    return pytest.mark.skipif(WINDOWS, reason=f"it needs POSIX: {feature}")


def needs_python_3_15(feature):
    """Skip the test on Python 3.14, which lacks the feature. ``.ci/check`` selects these tests."""
    return pytest.mark.needs_python_3_15(feature)


def _can_cap_retransmission_delay():
    with socket.socket() as sock:
        try:
            return LINUX and sock.getsockopt(socket.IPPROTO_TCP, TCP_RTO_MAX_MS) > 0
        except OSError:
            return False


needs_retransmission_cap = pytest.mark.skipif(
    not _can_cap_retransmission_delay(), reason="it needs Linux 6.15: TCP_RTO_MAX_MS"
)


def not_under_wine(limitation):
    """Skip the test under Wine, which differs from Windows in this way. It runs on Windows."""
    return pytest.mark.skipif(WINE, reason=f"a limitation of Wine: {limitation}")


def require_posix(feature):
    """Like `needs_posix`, for use in a helper or a fixture."""
    if WINDOWS:
        pytest.skip(f"it needs POSIX: {feature}")


def set_home(monkeypatch, folder):
    """Make a folder the user's home, and the place of the user's configuration."""
    monkeypatch.setenv(HOME_VARIABLE, str(folder))
    for name in ("XDG_CONFIG_HOME", "APPDATA", "HOMEPATH"):
        monkeypatch.delenv(name, raising=False)


def posix_signal(name, *values):
    """Return test parameters that begin with a signal which Windows cannot send to a program."""
    number = getattr(signal, name, None)
    return pytest.param(number, *values, id=name, marks=needs_posix(name))


def _is_local_address(address):
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as sock:
            sock.bind((address, 0))
    except OSError:
        return False
    return True


HAS_IPV6 = _is_local_address("::1")

LOOPBACK_ADDRESSES = ("127.0.0.1", "::1") if HAS_IPV6 else ("127.0.0.1",)
"""The loopback address of each IP version that this machine has."""


needs_loopback_addresses = pytest.mark.skipif(
    not LINUX and not all(_is_local_address(f"127.0.0.{last}") for last in range(2, 10)),
    reason="it needs the loopback addresses 127.0.0.2 to 127.0.0.9 "
    "(on macOS: `sudo ifconfig lo0 alias ADDRESS` for each)",
)
"""Skip the test where 127.0.0.1 is the only IPv4 loopback address, as on macOS by default."""


needs_overlapping_listeners = not_under_wine(
    "it cannot bind the wildcard address beside a listener on a specific address"
)


def _can_create_symlinks():
    with tempfile.TemporaryDirectory() as folder:
        link = Path(folder, "link")
        try:
            link.symlink_to(folder)
        except OSError:
            return False
        return link.is_symlink()


needs_symlinks = pytest.mark.skipif(
    WINDOWS and not _can_create_symlinks(),
    reason="a limitation of Wine: it creates no symbolic links"
    if WINE
    else "it needs the right to create symbolic links (Windows' Developer Mode)",
)
"""Skip the test if this user cannot create symbolic links."""
