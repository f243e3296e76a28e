"""Makes the cluster-wide operations of a starting node wait until it has met its peers.

Operations wait in three ways:

- Locks, singletons, global names and `Node.workers` `wait` until the join ends, at most
  `JOIN_TIMEOUT` after it began. Trio wakes tasks in any order, so they share a queue that keeps the
  order of their calls.
- Messages to a global name wait as long, and then look it up. That can be slow, so each name has a
  queue of its own (`in_order`).
- Queries of groups `wait_briefly`: until the join ends, but at most until `BRIEF_TIMEOUT` after the
  first query. A broadcast makes such a query, and then waits for the join to reach the other
  peers. `PubSub` keeps the order with a third queue.

After the join, a new message, lookup or broadcast must not overtake those that have waited, so it
may still have to enter their queue. The first two kinds of queue close after `BRIEF_TIMEOUT`, or a
steady load would keep them in use for ever. A new lock, singleton or change of a name does not
enter a queue, and can overtake those that have waited.
"""

import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sized
from contextlib import asynccontextmanager, contextmanager

import trio

from barnacle_trio._core.strategy import TRANSPORT

# All durations are in seconds.

JOIN_TIMEOUT = 10.0
# How long peers have to reply after the first round, if the strategy announces this node.
JOIN_REPLY_TIME = 1.0
# How long the first dials may take, so that a dead host costs little.
JOIN_DIAL_TIMEOUT = 2.0
# Health checks and short timeouts rely on this limit for queries of groups.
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
        self.was_interrupted = False
        self.awaited = trio.Event()  # It is set by the first operation that waits.
        self._queues: dict[bytes | None, deque[trio.Event]] = {}  # Empty ones are removed.
        self._queues_close_at = math.inf

    @property
    def is_active(self) -> bool:
        return bool(self._barnacles) and not self._ended.is_set()

    @property
    def has_ended(self) -> bool:
        return self._ended.is_set()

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

    def interrupt(self) -> None:
        """End the join because of a drain. If it was active, the node may never meet its peers."""
        self.was_interrupted = self.is_active
        self.end()

    def must_wait(self, queue: Sized = ()) -> bool:
        """Return whether the caller has to wait for the join, or for the operations in a queue."""
        return (self.is_active or len(queue) > 0) and not is_called_by_barnacle()

    def may_overtake(self) -> bool:
        """Return whether the caller could overtake an operation that the join has delayed."""
        has_just_joined = trio.current_time() < self._queues_close_at < math.inf
        return self.must_wait(self._queues) or (has_just_joined and not is_called_by_barnacle())

    async def wait(self) -> None:
        """Wait until the node has joined. If it is not joining, this is not a checkpoint."""
        if self.must_wait():
            async with self.in_order(None):
                pass

    @asynccontextmanager
    async def in_order(self, key: bytes | None) -> AsyncIterator[None]:
        """Like `wait`. The blocks then run concurrently, and exit in the order of their calls.

        Only blocks with the same ``key`` wait for each other.
        """
        is_closed = trio.current_time() > self._queues_close_at
        if is_closed or not self.must_wait(self._queues.get(key, ())):
            yield
            return

        self._hurry()
        is_first = trio.Event()
        queue = self._queues.setdefault(key, deque())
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
            else:
                del self._queues[key]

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


def is_called_by_barnacle() -> bool:
    """Return whether the caller is a strategy or a transport, which would wait for itself."""
    return TRANSPORT.get() is not None
