"""Starts, signals and limits processes."""

import math
import os
import signal
import stat
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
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

# Whether only the first event loop that uses a pipe can ever use it, as with Windows' IOCP.
PIPES_BELONG_TO_ONE_LOOP: Final = sys.platform == "win32"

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


def set_signal_handlers(handlers: Mapping[signal.Signals, Any]) -> None:
    """Install handlers. None, which `signal.getsignal` returns for C code, means the default."""
    for number, handler in handlers.items():
        signal.signal(number, signal.SIG_DFL if handler is None else handler)


def set_signal_handlers_after_fork(handlers: Mapping[signal.Signals, Any]) -> None:
    """Install these handlers in each child that this process forks, if this system can fork."""
    if sys.platform != "win32":
        forking_thread = threading.local()
        parent = os.getpid()

        # Python discards the signals that a child catches before its fork hooks have run.
        def block() -> None:
            forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, handlers)

        def unblock() -> None:
            signal.pthread_sigmask(signal.SIG_SETMASK, forking_thread.mask)

        def set_in_child() -> None:
            if os.getppid() == parent:  # A grandchild keeps the handlers of the child.
                set_signal_handlers(handlers)
            unblock()

        os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=set_in_child)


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
    # Since Python 3.15, `Path.glob` imports a module, which a running node must not do.
    for process in _PROC.iterdir() if sys.platform == "linux" and os.access(_PROC, os.R_OK) else ():
        with suppress(OSError):  # The process has ended, or this is another kind of entry.
            if not (process / "comm").read_bytes().startswith(prefix.encode()):
                continue
            # Unlike the link to the namespace, this file is readable for processes of other users.
            if (process / "net/dev").samefile(_PROC / "self/net/dev"):
                yield os.fsdecode((process / "cmdline").read_bytes()).split("\0")


def keep_pipes_from_children() -> None:
    """Keep child processes of a `multiprocessing` worker from inheriting the worker's pipes.

    The parent process detects this worker's death by the closing of those pipes.
    """
    if not hasattr(os, "fork"):
        return  # On Windows, children do not inherit them.

    from multiprocessing import resource_tracker

    tracker = resource_tracker.getfd()  # Children that use `multiprocessing` need this one.
    pipes = []
    for fd in _possible_descriptors():
        with suppress(OSError):  # The descriptor is not open.
            is_inherited_pipe = os.get_inheritable(fd) and stat.S_ISFIFO(os.fstat(fd).st_mode)
            if is_inherited_pipe and fd > 2 and fd != tracker:
                os.set_inheritable(fd, False)
                pipes.append(fd)

    def replace_pipes() -> None:
        # Closing them is not safe, because objects in the child still refer to their numbers.
        null = os.open(os.devnull, os.O_RDWR)
        while pipes:
            os.dup2(null, pipes.pop(), inheritable=False)
        os.close(null)

    after_fork_in_child(replace_pipes)


def _possible_descriptors() -> Sequence[int]:
    try:
        return [int(name) for name in os.listdir("/dev/fd")]  # noqa: PTH208 - numbers, not paths
    except OSError:
        return range(min(open_file_limit() or _MACOS_OPEN_MAX, _MACOS_OPEN_MAX))
