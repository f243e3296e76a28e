"""Handles a rapid series of calls without waking a Trio task.

A call normally takes two passes of Trio's loop: one to send it, and one to read the reply. While
calls follow each other closely, the task that has sent one instead waits in a selector, and runs
the same callbacks itself. That blocks the loop, but only briefly, and while no other task can run.
Trio's guest mode would save these passes too, but everything that does wake a task, such as a
stream or `rpc`, would pay for two more thread switches.
"""

import math
import selectors
import socket
import sys
import threading
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from functools import partial

import trio

from barnacle_trio._base.net.host_loop import socket_watcher
from barnacle_trio._base.real_clock import RealClock

# Calls that start within this many seconds form a series. It is also the longest poll, during which
# Trio notices neither its own I/O nor its deadlines. Waiting for the GIL can take this long too.
POLL_SECONDS = 0.005
# On Windows, two simultaneous waits for one socket can get each other's events.
CAN_POLL = sys.platform != "win32"

_WATCHER_NAME = "watch a socket"


class Poller(trio.abc.Instrument):
    """Runs a Trio loop, and calls functions in it when sockets are readable, or on `wake`.

    It is an instrument in order to learn when a task can run. All methods except `wake` must be
    called in the loop's thread.
    """

    now = staticmethod(RealClock.now)

    def __init__(self) -> None:
        self._selector: selectors.BaseSelector
        self._scopes: dict[int, trio.CancelScope] = {}  # Of the `_watch` tasks, by descriptor.
        self._last_call_at = -math.inf
        self._last_task_at = -math.inf  # When a task other than a `_watch` was last woken.
        self._poll_until = -math.inf

        self._wake_socket: socket.socket | None = None
        # It keeps a thread from writing to a descriptor that was closed and reused. A signal
        # handler or a finalizer can call `wake` while its thread is already there.
        self._wake_lock = threading.RLock()

    def run(self, main: Callable[[], Awaitable[None]], on_wake: Callable[[], object]) -> None:
        """Like ``trio.run(main)``, but also call ``on_wake`` in the loop after each `wake`."""
        receiver, sender = socket.socketpair()
        with receiver, sender, selectors.DefaultSelector() as self._selector:
            receiver.setblocking(False)
            sender.setblocking(False)
            if sender.family in (socket.AF_INET, socket.AF_INET6):  # Windows emulates the pair.
                sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

            self._wake_socket = sender
            try:
                trio.run(self._main, main, receiver, on_wake, clock=RealClock(), instruments=[self])
            finally:
                with self._wake_lock:
                    self._wake_socket = None

    async def _main(
        self,
        main: Callable[[], Awaitable[None]],
        receiver: socket.socket,
        on_wake: Callable[[], object],
    ) -> None:
        def on_readable() -> None:
            try:
                receiver.recv(4096)
            except BlockingIOError:
                return
            on_wake()

        socket_watcher.set(self)
        self.add_reader(receiver.fileno(), on_readable)
        await main()

    def wake(self) -> None:
        """Make the loop call ``on_wake`` soon, if it is running. Any thread can call this."""
        with self._wake_lock:
            if self._wake_socket is not None:
                try:  # noqa: SIM105 - `suppress` is slower, and each call comes here
                    self._wake_socket.send(b"\0")
                except BlockingIOError:  # The loop has yet to read the earlier bytes.
                    pass

    def record_call(self) -> None:
        """Record that a call is about to start, and decide whether to poll afterwards.

        After a lone call, a poll would only add a wakeup. And a task that has just run probably
        waits for I/O, as the writer of a large message does, so a poll would delay it.
        """
        now = self.now()
        is_series = self._last_task_at < now - POLL_SECONDS < self._last_call_at
        self._last_call_at = now
        # Besides the socket of `wake`, there must be one that can bring the reply.
        if CAN_POLL and is_series and len(self._scopes) > 1:
            self._poll_until = now + POLL_SECONDS

    # -- for `read_via_host_loop` -----------------------------------------------------------------

    def add_reader(self, fd: int, callback: Callable[[], object], /) -> None:
        """Call ``callback`` whenever the socket may be readable, until `remove_reader`."""
        callback = partial(copy_context().run, callback)
        self._selector.register(fd, selectors.EVENT_READ, callback)
        scope = self._scopes[fd] = trio.CancelScope()
        trio.lowlevel.spawn_system_task(self._watch, fd, callback, scope, name=_WATCHER_NAME)

    def remove_reader(self, fd: int, /) -> None:
        self._selector.unregister(fd)
        self._scopes.pop(fd).cancel()

    async def _watch(
        self, fd: int, callback: Callable[[], object], scope: trio.CancelScope
    ) -> None:
        """Call ``callback`` if the socket becomes readable between two polls, and poll again."""
        with scope:
            # After `remove_reader`, the descriptor may be closed, or belong to another socket.
            while self._scopes.get(fd) is scope:
                await trio.lowlevel.wait_readable(fd)
                if self._scopes.get(fd) is scope:
                    callback()
                    self._poll()

    def _poll(self) -> None:
        until = self.now() + POLL_SECONDS
        while (seconds := min(until, self._poll_until) - self.now()) > 0:
            for key, _events in self._selector.select(seconds):
                if key.fd in self._scopes:  # An earlier callback may have removed it.
                    key.data()

    # -- for Trio ---------------------------------------------------------------------------------

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        self._poll_until = -math.inf
        if task.name != _WATCHER_NAME:
            self._last_task_at = self.now()
