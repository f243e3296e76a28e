"""Passes sockets to a new process that outlives this one. `epmd/__main__.py` is the other side."""

import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

import trio

from .processes import kill

# Returns the value by which the new process can find a socket.
type Share = Callable[[socket.socket], int | str]

# Seconds that `start_detached` may need. Windows starts processes more slowly.
START_TIMEOUT: Final = 5.0 if sys.platform == "win32" else 2.0

_READY = b"ready"


async def start_detached(
    command: Sequence[str],
    sockets: Sequence[socket.socket],
    make_input: Callable[[Share], bytes],
    env: Mapping[str, str],
) -> None:
    """Start a process that shares neither our terminal nor our working directory.

    The process gets the result of ``make_input`` as its standard input. This returns when the
    process reports that it holds the sockets.

    Raises:
      OSError: the process could not be started, or has ended.
    """
    if sys.platform == "win32":
        start = partial(_start_on_windows, command, make_input, env)
        await trio.to_thread.run_sync(start, abandon_on_cancel=True)
    else:
        started = await trio.run_process(
            command,
            stdin=make_input(socket.socket.fileno),
            capture_stdout=True,
            stderr=subprocess.DEVNULL,
            check=False,
            deliver_cancel=kill,
            pass_fds=[sock.fileno() for sock in sockets],
            cwd="/",
            env=env,
            start_new_session=True,
        )
        if started.stdout != _READY:
            raise OSError(f"the process ended with status {started.returncode}")


if sys.platform == "win32":

    def _start_on_windows(
        command: Sequence[str], make_input: Callable[[Share], bytes], env: Mapping[str, str]
    ) -> None:
        process = subprocess.Popen(  # noqa: S603 - our own script
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            cwd="/",
            env=env,
            creationflags=subprocess.CREATE_NO_WINDOW | subprocess.CREATE_NEW_PROCESS_GROUP,
        )
        # Without a thread that waits for it, `Popen` would warn that the process is still running.
        threading.Thread(target=process.wait, daemon=True).start()

        assert process.stdin is not None  # noqa: S101 - a pipe
        assert process.stdout is not None  # noqa: S101 - a pipe
        with process.stdout:
            with process.stdin:
                # In a virtual environment, `process` is only a launcher for the interpreter.
                pid = process.stdout.readline().strip()
                if pid.isdigit():
                    process.stdin.write(make_input(lambda sock: sock.share(int(pid)).hex()))

            if process.stdout.read(len(_READY)) != _READY:
                raise OSError("the new process exited before it took over the sockets")
