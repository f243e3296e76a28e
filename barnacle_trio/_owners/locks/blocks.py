"""Holds locks for local tasks, and cancels their blocks if the locks are lost."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import trio

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.errors import ConfigurationError, PeerUnreachable, ProcessExit
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.task_context import held_locks
from barnacle_trio._base.user_code import calling_task
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._core.loop.joining import Joining, is_called_by_barnacle
from barnacle_trio._owners.asyncio_cleanup import cancel_once
from barnacle_trio._owners.exclusive_work import NODE_CLOSED, ExclusiveWork
from barnacle_trio._owners.keys import GLOBAL, Key, term_key
from barnacle_trio._owners.rules.claim import Kind
from barnacle_trio.etf import decode, encode
from .driver import Driver, describe_peer
from .single_lock import SingleLock

# Seconds for which an asyncio task that is already cancelled can clean up under a lost lock.
LOST_LOCK_CLEANUP_TIMEOUT = 5.0

# Seconds for which local tasks may pass a lock among themselves while peers are connected.
MAX_STREAK_DURATION = 0.1
# Seconds for which local tasks then pause, so that peers can take the lock. Any gap of this length
# ends a streak (see `_Streak`).
FAIRNESS_GAP = 0.01
# The number of locks whose streak is remembered. The oldest is evicted first.
MAX_TRACKED_STREAKS = 1000


class _Streak(NamedTuple):
    """A period in which local tasks held a lock without a gap."""

    started_at: float
    ended_at: float


class Locks:
    """Holds locks for the blocks of `Node.lock`, and for singletons."""

    def __init__(
        self, driver: Driver, work: ExclusiveWork, joining: Joining, nursery: trio.Nursery
    ) -> None:
        self.refusal: str | None = None  # why this node takes no locks
        self._driver = driver
        self._machine = driver.machine
        self._joining = joining
        self._nursery = nursery
        self._work = work
        # Local tasks queue here, so that only one of them at a time competes with other nodes.
        self._queues: WeakValueDictionary[Key, trio.Semaphore] = WeakValueDictionary()
        self._scopes: dict[Key, trio.CancelScope] = {}  # of the task that is first in each queue
        self._streaks: BoundedDict[Key, _Streak] = BoundedDict(MAX_TRACKED_STREAKS)
        self._lost_asyncio_blocks: dict[trio.CancelScope, object] = {}

    @property
    def are_in_use(self) -> bool:
        """Whether this node holds a lock, or is acquiring one."""
        return bool(self._machine.claims)

    def holder(self, resource: Any) -> NodeName | None:
        """Return the node to which this node has granted a lock. That can be this node itself.

        The node may still be collecting the other grants, or may have been lost a moment ago.
        """
        return self._machine.grants.holder(term_key(resource))

    def refuse_while_local(self, reason: str) -> None:
        """Refuse locks, for the given reason, until a node on another host takes part in them."""
        if all(peer.host == self._machine.local.name.host for peer in self._machine.claims.voters):
            self.refusal = reason

    def peer_up(self, connection: Connection) -> None:
        peer, local = describe_peer(connection), self._machine.local
        if peer.votes_for(local) and peer.name.host != local.name.host:
            self.refusal = None

    @asynccontextmanager
    async def hold(self, name: Any, *, wait: bool) -> AsyncIterator[bool]:
        """Hold a lock for the duration of the block; see `Node.lock`."""
        resource = self._check_resource(name)
        key = term_key(resource)
        if wait and key in self._scopes and self._work.task_in(self._scopes[key]) is calling_task():
            raise ConfigurationError(
                f"this task already holds the lock {safe_repr(name)}, and would wait for itself"
            )
        self._work.was_used = True  # A peer may exit during the join, so ask for its peers now.
        await self._joining.wait()
        await trio.lowlevel.checkpoint()
        if self.refusal is not None:
            raise ConfigurationError(f"cannot take the lock {safe_repr(name)}: {self.refusal}")

        queue = self._queues.setdefault(key, trio.Semaphore(1))
        if wait or queue.value:
            scope = trio.CancelScope()
            async with queue:
                with (
                    self._enter(resource) as lock,
                    self._enter_block(key, name, lock, scope),
                    scope,
                ):
                    streak_start = await self._yield_to_peers(key, wait=wait)
                    if await self._acquire(lock, wait=wait):
                        try:
                            # The node may have started to leave in the meantime.
                            await trio.lowlevel.checkpoint_if_cancelled()
                            yield True
                        finally:
                            self._streaks[key] = _Streak(streak_start, trio.current_time())
            await self._raise_if_interrupted(lock, scope, name)
            if lock.is_held:
                return

        if self._machine.standing.is_stuck and (stop := self._machine.stop):
            raise PeerUnreachable(
                f"cannot take the lock {safe_repr(name)}, because {stop.reason}: {stop.remedy}"
            )
        yield False

    @asynccontextmanager
    async def try_hold(self, resource: Any) -> AsyncIterator[SingleLock | None]:
        """Make one attempt, for code that cancels itself if the lock is lost.

        Yields None if the attempt fails. Raises `PeerUnreachable` on a client without a peer, and
        `trio.ClosedResourceError` if the node leaves during the attempt.
        """
        with self._enter(self._check_resource(resource)) as lock:
            # The caller can outlive the node, whose timer is what ends a wait for peers.
            with trio.CancelScope() as scope, self._work.track(scope, "lock", resource):
                await self._acquire(lock, wait=False)
            if scope.cancelled_caught:
                raise trio.ClosedResourceError(NODE_CLOSED)
            if lock.is_held:
                yield lock
                return
        yield None

    def _check_resource(self, resource: Any) -> Any:
        # Encoding and decoding makes a private copy, in the form that other nodes will see.
        resource = decode(encode(resource, limits=self._driver.processes.signals.limits))
        if resource is GLOBAL:
            raise ConfigurationError(
                "the lock Atom('global') belongs to OTP: while it is held, no BEAM node can "
                "register a name. Choose another name for your lock"
            )
        return resource

    @contextmanager
    def _enter(self, resource: Any) -> Iterator[SingleLock]:
        self._work.was_used = True
        lock = SingleLock(self._driver, resource)
        try:
            with self._driver.needed():
                yield lock
        finally:
            lock.stop()

    @contextmanager
    def _enter_block(
        self, key: Key, name: Any, lock: SingleLock, scope: trio.CancelScope
    ) -> Iterator[None]:
        """Cancel ``scope`` if the lock is lost, or if the node leaves."""
        lock.cancel = partial(self._cancel_block, scope)
        lock.on_exit = partial(scope.cancel, "the process that owns the lock has ended")
        task_locks = held_locks.get()
        task_locks.add(scope)
        self._scopes[key] = scope
        try:
            with self._work.track(scope, "lock", name):
                yield
        finally:
            del self._scopes[key]
            task_locks.discard(scope)

    async def _acquire(self, lock: SingleLock, *, wait: bool) -> bool:
        kind = Kind.BLOCK if wait else Kind.SINGLE
        return await lock.acquire(Kind.STRATEGY if is_called_by_barnacle() else kind, wait=wait)

    async def _raise_if_interrupted(
        self, lock: SingleLock, scope: trio.CancelScope, name: Any
    ) -> None:
        if lock.exit_reason is not None:
            raise ProcessExit(lock.exit_reason)
        if lock.lost_because is not None and not self._work.stopped:
            raise PeerUnreachable(
                f"this node has lost the lock {safe_repr(name)}, because {lock.lost_because}"
            )
        if scope.cancelled_caught:
            await trio.lowlevel.checkpoint()
            await self._work.raise_closed("the lock was lost, because this node was closed")

    async def _yield_to_peers(self, key: Key, *, wait: bool) -> float:
        """Pause briefly if local tasks have monopolized a lock. Return when their streak began.

        Peers are notified when the lock is released, but without the pause, a local task would
        always acquire it first.
        """
        await trio.lowlevel.checkpoint()
        now = trio.current_time()
        streak = self._streaks.pop(key, _Streak(now, now))
        if not wait or now - streak.ended_at >= FAIRNESS_GAP:
            return now
        if now - streak.started_at <= MAX_STREAK_DURATION or not self._machine.claims.voters:
            return streak.started_at

        await trio.sleep(FAIRNESS_GAP)
        return trio.current_time()

    def _cancel_block(self, scope: trio.CancelScope, reason: str) -> None:
        """Cancel the code under a lost lock. It releases the lock itself."""
        task = self._work.task_in(scope)
        if isinstance(task, trio.lowlevel.Task):
            scope.cancel(reason)
        elif not self._work.stopped:  # A node that leaves cancels all blocks.
            if not self._lost_asyncio_blocks:
                self._nursery.start_soon(self._cancel_asyncio_blocks, reason)
            self._lost_asyncio_blocks[scope] = task

    async def _cancel_asyncio_blocks(self, reason: str) -> None:
        """Cancel the blocks of lost locks, but let the tasks that are cleaning up finish that."""
        task_by_scope, self._lost_asyncio_blocks = self._lost_asyncio_blocks, {}
        with trio.move_on_after(LOST_LOCK_CLEANUP_TIMEOUT):
            await cancel_once(task_by_scope, reason)
        for scope in task_by_scope:
            scope.cancel(reason)
