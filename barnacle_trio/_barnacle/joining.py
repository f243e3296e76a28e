"""Makes the cluster-wide operations of a starting node wait until it has met its peers."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

import trio

from barnacle_trio._strategy import TRANSPORT

# All durations are in seconds.

JOIN_TIMEOUT = 10.0
# How long peers have to reply after the first round, if the strategy announces this node.
JOIN_REPLY_TIME = 1.0
# How long the first dials may take, so that a dead host costs little.
JOIN_DIAL_TIMEOUT = 2.0
# Health checks and short timeouts rely on this limit for broadcasts and queries of groups.
BRIEF_TIMEOUT = 1.0


class Joining:
    """The time from the start of a node's first barnacle until it has tried its first dials.

    Barnacles that start meanwhile extend it, and later ones do not bring it back. An operation that
    has waited calls ``check_open``, because the node may have closed in the meantime.
    """

    def __init__(self, check_open: Callable[[], None] = lambda: None) -> None:
        self._check_open = check_open
        self._barnacles: set[Callable[[], None]] = set()  # the ``hurry`` function of each
        self._deadline = math.inf
        self._brief_deadline = math.inf
        self._ended = trio.Event()
        self.awaited = trio.Event()  # It is set by the first operation that waits.
        # Trio runs tasks that wake up together in any order, so operations wait in line.
        self._queue = trio.StrictFIFOLock()
        self._brief_queue = trio.StrictFIFOLock()

    @property
    def is_active(self) -> bool:
        return bool(self._barnacles) and not self._ended.is_set()

    @contextmanager
    def include_barnacle(self, hurry: Callable[[], None]) -> Iterator[None]:
        """Keep the node joining during the block, which is cancelled at the time limit.

        ``hurry`` is called when the first operation begins to wait.
        """
        self._deadline = min(self._deadline, trio.current_time() + JOIN_TIMEOUT)
        self._barnacles.add(hurry)
        try:
            with trio.move_on_at(self._deadline):
                yield
        finally:
            self._barnacles.remove(hurry)
            if not self._barnacles:
                self.end()

    def end(self) -> None:
        self._ended.set()

    async def wait(self) -> None:
        """Wait until the node has joined. If it is not joining, this is not a checkpoint."""
        if self.is_active:
            async with self.turn():
                pass

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Like `wait`, but the next operation that has waited starts only after the block."""
        if not self.is_active or _is_in_barnacle():
            yield
            return

        self._hurry()
        async with self._queue:
            await self._ended.wait()
            self._check_open()
            yield

    async def wait_briefly(self, wait_for_peers: Callable[[], Awaitable[None]]) -> None:
        """Wait until the node has joined, and then call ``wait_for_peers``.

        While the node is joining, both together take at most `BRIEF_TIMEOUT`. Only the calls within
        that time after the first one wait for the join.
        """
        # New calls must not overtake the queue, but a steady load must not keep it alive for ever.
        has_queue = self._brief_queue.locked() and trio.current_time() < self._deadline
        if not (self.is_active or has_queue) or _is_in_barnacle():
            await wait_for_peers()
            return

        self._hurry()
        deadline = trio.current_time() + BRIEF_TIMEOUT
        self._brief_deadline = min(self._brief_deadline, deadline)
        async with self._brief_queue:
            with trio.move_on_at(self._brief_deadline):
                await self._ended.wait()
            with trio.move_on_at(deadline):
                await wait_for_peers()
        self._check_open()

    def _hurry(self) -> None:
        if not self.awaited.is_set():
            self.awaited.set()
            for hurry in self._barnacles:
                hurry()


def _is_in_barnacle() -> bool:
    """Return whether the caller is a strategy or a transport, which would wait for itself."""
    return TRANSPORT.get() is not None
