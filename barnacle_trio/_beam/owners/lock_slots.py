"""Limits how many locks the tasks of one node request and hold concurrently."""

import logging
from collections.abc import Awaitable, Callable, Set
from typing import Protocol

import trio

from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName

logger = logging.getLogger("barnacle_trio.messages")

# Further attempts queue. Otherwise they would all time out behind each other, and be repeated.
MAX_CONCURRENT_ATTEMPTS = 500
# Further locks queue. Otherwise they would exceed `MAX_LOCKS_PER_NODE`, and be refused and retried.
# The difference between the two limits is left for ``wait=False`` and the lock on global names.
MAX_HELD_LOCKS = 20_000

# Requests a lock once. It returns the peers that granted the lock, or None if it failed.
type Attempt = Callable[[], Awaitable[Set[NodeName] | None]]


class Requester(Protocol):
    unresponsive: Set[NodeName]  # the nodes that did not reply during the last attempt


class LockSlots:
    """Runs the attempts of `Node.lock`, in their order and in bounded number.

    A frozen peer can keep all slots busy. So ``wait=False`` has slots of its own, and the lock on
    global names, which may not need that peer, takes none.
    """

    def __init__(self) -> None:
        self._log = RateLimitedLogger(logger)
        self._waiting_attempts = trio.Semaphore(MAX_CONCURRENT_ATTEMPTS)
        self._single_attempts = trio.Semaphore(MAX_CONCURRENT_ATTEMPTS)
        self._single_timeouts = 0
        self._capacity = trio.Semaphore(MAX_HELD_LOCKS)
        self._holders: set[Requester] = set()  # These have taken from `_capacity`.

    async def run(
        self, requester: Requester, attempt: Attempt, *, wait: bool
    ) -> Set[NodeName] | None:
        """Run an attempt when a slot is free. Call `release` when the lock's block has ended."""
        if wait:
            return await self._run_waiting(requester, attempt)
        return await self._run_single(requester, attempt)

    async def _run_waiting(self, requester: Requester, attempt: Attempt) -> Set[NodeName] | None:
        async with self._waiting_attempts:
            if not self._capacity.value:
                self._log.warning(
                    "this node holds %d locks, so further locks wait until some are released",
                    MAX_HELD_LOCKS,
                )
            await self._capacity.acquire()
            self._holders.add(requester)
            granted_by = await attempt()

        if granted_by is None:
            self.release(requester)
        return granted_by

    async def _run_single(self, requester: Requester, attempt: Attempt) -> Set[NodeName] | None:
        earlier_timeouts = self._single_timeouts
        async with self._single_attempts:
            # If the attempts ahead of this one have timed out, do not wait as long once more.
            if self._single_timeouts > earlier_timeouts:
                return None
            granted_by = await attempt()
            if requester.unresponsive:
                self._single_timeouts += 1
            return granted_by

    def release(self, requester: Requester) -> None:
        if requester in self._holders:
            self._holders.remove(requester)
            self._capacity.release()
