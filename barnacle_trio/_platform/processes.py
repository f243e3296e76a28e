"""Starts, signals and limits processes."""

from __future__ import annotations

import math
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Any, Final

import trio

# The signals that ask a program to stop.
if sys.platform == "win32":
    STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGBREAK)
else:
    STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

# Whether one process can signal another. On Windows, `Popen.terminate` kills the process.
HAS_SIGNALS: Final = sys.platform != "win32"

# Options for `Popen`. Ctrl-C at our terminal does not reach a process in its own group, and a
# process in its own session cannot use that terminal at all.
OWN_PROCESS_GROUP: dict[str, Any]
OWN_SESSION: dict[str, Any]
if sys.platform == "win32":
    OWN_PROCESS_GROUP = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
    OWN_SESSION = {"creationflags": subprocess.CREATE_NO_WINDOW}
else:
    OWN_PROCESS_GROUP = {"process_group": 0}
    OWN_SESSION = {"start_new_session": True}

_MACOS_OPEN_MAX = 10240  # macOS may refuse a higher limit, whatever the hard limit says.
_PAIR_BUFFER_BYTES = 256 * 1024  # The default of macOS is 8 KiB.
_PROC = Path("/proc")
_FREEZE_IN_SHELL = 'kill -STOP "$0"; read -r _; kill -CONT "$0"'
_FREEZE_ON_WINDOWS = """
import ctypes, sys
PROCESS_SUSPEND_RESUME = 0x0800
process = ctypes.windll.kernel32.OpenProcess(PROCESS_SUSPEND_RESUME, False, int(sys.argv[1]))
ctypes.windll.ntdll.NtSuspendProcess(ctypes.c_void_p(process))
sys.stdin.read()
ctypes.windll.ntdll.NtResumeProcess(ctypes.c_void_p(process))
"""


def after_fork_in_child(callback: Callable[[], object]) -> None:
    """Call ``callback`` in each forked child process, if this system can fork."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=callback)


def open_file_limit() -> int | None:
    """Return how many files and sockets this process may open, or None if there is no limit."""
    if sys.platform == "win32":
        return None
    else:
        import resource

        soft, _hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        return None if soft == resource.RLIM_INFINITY else soft


def raise_open_file_limit() -> None:
    """Raise macOS's default limit of 256 open files. Never call this in a user's program."""
    if sys.platform == "darwin":
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = _MACOS_OPEN_MAX if hard == resource.RLIM_INFINITY else min(hard, _MACOS_OPEN_MAX)
        if soft != resource.RLIM_INFINITY and soft < wanted:
            with suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def usable_cores(root: Path = Path("/")) -> int:
    """Return how many cores this program may use, given its affinity and its control groups."""
    if sys.platform == "linux" and hasattr(os, "sched_getaffinity"):
        return _apply_cpu_quotas(len(os.sched_getaffinity(0)), root)
    return os.cpu_count() or 1


def _apply_cpu_quotas(cores: int, root: Path) -> int:
    cgroups = root / "sys/fs/cgroup"
    own_cgroup = cgroups
    with suppress(OSError):
        own_cgroup /= (root / "proc/self/cgroup").read_text().rpartition("0::/")[2].strip()

    version_2 = [[cgroup / "cpu.max"] for cgroup in (own_cgroup, *own_cgroup.parents)]
    version_1 = [cgroups / "cpu/cpu.cfs_quota_us", cgroups / "cpu/cpu.cfs_period_us"]

    for files in (*version_2, version_1):
        with suppress(OSError, ValueError):  # There is no such file, or the quota is "max".
            quota, period = map(int, " ".join(file.read_text() for file in files).split())
            if quota > 0:
                cores = min(cores, math.ceil(quota / period))
    return cores


async def kill(process: trio.Process) -> None:
    """Kill a process. This is a ``deliver_cancel`` function for `trio.run_process`."""
    process.kill()


def private_socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return two sockets that are connected to each other, and never to another program."""
    first, second = socket.socketpair()
    # Windows connects them over loopback, and Python checks who has connected only since 3.11.10.
    if first.family == socket.AF_INET and first.getpeername() != second.getsockname():
        with first, second:
            raise ConnectionError("another program has connected to a worker process's socket")
    for sock, option in product((first, second), (socket.SO_SNDBUF, socket.SO_RCVBUF)):
        sock.setsockopt(socket.SOL_SOCKET, option, _PAIR_BUFFER_BYTES)
    return first, second


def end_process_group(process: trio.Process, *, force: bool) -> None:
    """Terminate or kill a process group by its leader. On Windows, kill only that process."""
    with suppress(ProcessLookupError, PermissionError):
        if sys.platform == "win32":
            process.kill()
        else:
            os.killpg(process.pid, signal.SIGKILL if force else signal.SIGTERM)


def freeze_command(pid: int) -> list[str]:
    """Return a command that suspends a process, and resumes it when the command's input ends."""
    if sys.platform == "win32":
        return [sys.executable, "-P", "-c", _FREEZE_ON_WINDOWS, str(pid)]
    else:
        return ["/bin/sh", "-c", _FREEZE_IN_SHELL, str(pid)]


def command_lines(prefix: str) -> Iterator[list[str]]:
    """Yield the arguments of the processes in our network namespace whose name has this prefix.

    Only Linux yields any.
    """
    for process in _PROC.glob("[0-9]*") if sys.platform == "linux" else ():
        with suppress(OSError):  # The process has ended.
            if not (process / "comm").read_bytes().startswith(prefix.encode()):
                continue
            # Unlike the link to the namespace, this file is readable for processes of other users.
            if (process / "net/dev").samefile(_PROC / "self/net/dev"):
                yield os.fsdecode((process / "cmdline").read_bytes()).split("\0")
