"""Makes the cluster-wide operations of a starting node wait until it has met its peers."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sized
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
        self._queue: deque[trio.Event] = deque()
        self.lookups: deque[trio.Event] = deque()  # These can be slow, so they queue apart.
        self._queues_close_at = math.inf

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

    def must_wait(self, queue: Sized = ()) -> bool:
        """Return whether the caller has to wait for the join, or for the operations in a queue."""
        # A strategy or a transport would wait for itself.
        return (self.is_active or len(queue) > 0) and TRANSPORT.get() is None

    async def wait(self) -> None:
        """Wait until the node has joined. If it is not joining, this is not a checkpoint."""
        if self.must_wait():
            async with self.in_order(self._queue):
                pass

    @asynccontextmanager
    async def in_order(self, queue: deque[trio.Event]) -> AsyncIterator[None]:
        """Like `wait`. The blocks then run concurrently, and exit in the order of their calls.

        Without a queue, Trio would run the tasks that wake up together in any order.
        """
        # A steady load must not keep the queue alive for ever.
        if not self.must_wait(queue) or trio.current_time() > self._queues_close_at:
            yield
            return

        self._hurry()
        is_first = trio.Event()
        queue.append(is_first)
        queue[0].set()
        try:
            await self._ended.wait()
            self._queues_close_at = min(self._queues_close_at, trio.current_time() + BRIEF_TIMEOUT)
            self._check_open()
            yield
            await is_first.wait()
            self._check_open()
        finally:
            queue.remove(is_first)
            if queue:
                queue[0].set()

    async def wait_briefly(self, wait_for_peers: Callable[[], Awaitable[None]]) -> None:
        """Wait until the node has joined, and then call ``wait_for_peers``.

        While the node is joining, both together take at most `BRIEF_TIMEOUT`. Only the calls within
        that time after the first one wait for the join.
        """
        if not self.must_wait():
            await wait_for_peers()
            return

        self._hurry()
        with trio.move_on_after(BRIEF_TIMEOUT) as scope:
            self._brief_deadline = min(self._brief_deadline, scope.deadline)
            with trio.move_on_at(self._brief_deadline):
                await self._ended.wait()
            await wait_for_peers()
        self._check_open()

    def _hurry(self) -> None:
        if not self.awaited.is_set():
            self.awaited.set()
            for hurry in self._barnacles:
                hurry()
