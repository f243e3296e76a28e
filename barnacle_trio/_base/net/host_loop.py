"""Reads sockets in callbacks, of the asyncio loop that hosts Trio or of the blocking client."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

import trio
from outcome import Error, Outcome, Value

from barnacle_trio._base.platform.sockets import read_socket

if TYPE_CHECKING:
    import asyncio


class SocketWatcher(Protocol):
    """The methods of an asyncio loop that `read_via_host_loop` needs."""

    def add_reader(self, fd: int, callback: Callable[[], object], /) -> None: ...
    def remove_reader(self, fd: int, /) -> object: ...


# The asyncio loop that runs Trio as its guest, if there is one and it should read new connections.
host_loop: trio.lowlevel.RunVar[asyncio.AbstractEventLoop | None] = trio.lowlevel.RunVar(
    "host_loop", default=None
)
# A function for the callbacks of that loop. It runs Trio's tasks ahead of those of asyncio.
run_ahead: trio.lowlevel.RunVar[Callable[[], None]] = trio.lowlevel.RunVar("run_ahead")
# What reads new connections in a run that has no such loop. Only the blocking client sets it.
socket_watcher = trio.lowlevel.RunVar[SocketWatcher | None]("socket_watcher", default=None)


async def read_via_host_loop(
    loop: SocketWatcher,
    fd: int,
    read_size: Callable[[], int],
    on_data: Callable[[bytes], None],
) -> None:
    """Read a socket until EOF, and pass the data to ``on_data`` from callbacks of ``loop``.

    Replies then reach their callers without a pass of Trio's loop. Under asyncio, such a pass would
    also have to wake Trio's I/O thread.
    """
    task = trio.lowlevel.current_task()
    is_waiting = True

    def on_readable() -> None:
        try:
            data = read_nowait(fd, read_size())
            if data is None:
                return
            if data:
                on_data(data)
                return
            result: Outcome[None] = Value(None)
        except Exception as error:
            result = Error(error)

        if is_waiting:  # `on_data` may have closed the connection.
            stop()
            trio.lowlevel.reschedule(task, result)

    def stop(_raise_cancel: object = None) -> trio.lowlevel.Abort:
        nonlocal is_waiting
        is_waiting = False
        loop.remove_reader(fd)
        return trio.lowlevel.Abort.SUCCEEDED

    loop.add_reader(fd, on_readable)
    await trio.lowlevel.wait_task_rescheduled(stop)


def read_nowait(fd: int, size: int) -> bytes | None:
    """Read without blocking. Return None if no data is available, and empty bytes at EOF."""
    try:
        return read_socket(fd, size)
    except BlockingIOError:
        return None
    except OSError as error:
        raise trio.BrokenResourceError(f"cannot read: {error}") from error
