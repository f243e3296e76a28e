"""Requests and releases the locks of one `Shards`, many at a time."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from itertools import groupby
from operator import attrgetter
from typing import Any, Protocol

import trio

from barnacle_trio._base.names import NodeName
from barnacle_trio._calls.host import NodeParts
from barnacle_trio._owners.locks.driver import Driver, Lock
from barnacle_trio._owners.locks.lock_set import LockSet
from barnacle_trio._owners.rules.claim import Kind
from barnacle_trio.etf import Atom
from .shard import Shard

LOCK_TAG = Atom("barnacle_shard")


class Locks(Protocol):
    """Decides when a node may hold the shards that it wants, and tells each `Shard`."""

    @property
    def obstacle(self) -> str | None:
        """Why this node may hold no shard now, if that is so. It completes the node's name."""

    def watching(self, on_change: Callable[[], None]) -> AbstractContextManager[None]:
        """Call ``on_change`` during the block whenever `obstacle` may have changed."""

    def holder(self, shard: Shard) -> NodeName | None:
        """Return the node that is known to hold a shard."""

    def renew(self, shard: Shard) -> None:
        """End the lock of a shard that is not held, and request a new one if it is wanted."""

    async def run(self) -> None:
        """Work until cancelled. No shard may be held or wanted by then."""

    def stop(self) -> None:
        """Give up everything, after `run`. That may be called again."""


class _ShardSet(LockSet):
    """Tells each shard what has happened to its lock, unless the shard has given that lock up."""

    def __init__(self, driver: Driver, shards: dict[Lock, Shard]) -> None:
        super().__init__(driver)
        self._shards = shards

    def on_taken(self, lock: Lock) -> None:
        if lock in self._shards:
            self._shards[lock].lock_taken(lock)

    def on_lost(self, lock: Lock, reason: str) -> None:
        if lock in self._shards:
            self._shards[lock].lock_lost(reason)


class ShardLocks:
    """The `Locks` of keys in memory. It collects the wishes of shards, and passes them on together.

    ``throttle`` is shared by all `Shards` of a node. They often change at the same moment, and
    would block the event loop if they all made their thousand requests in one pass.
    """

    def __init__(self, name: str, host: NodeParts, throttle: trio.Lock) -> None:
        self._name = name.encode()
        self._driver = host.cluster.driver
        self._cluster_locks = host.cluster.locks
        self._joining = host.joining
        self._throttle = throttle
        self._set: _ShardSet | None = None
        self._locks: dict[Shard, Lock] = {}
        self._shards: dict[Lock, Shard] = {}
        self._to_request: dict[Shard, None] = {}
        self._to_release: list[Lock] = []
        self._changed = trio.Event()

    @property
    def obstacle(self) -> str | None:
        stop = self._driver.stop
        return None if stop is None else f"is stopped: {stop.reason}"

    @contextmanager
    def watching(self, on_change: Callable[[], None]) -> Iterator[None]:
        self._driver.change_callbacks.add(on_change)
        try:
            with self._driver.needed():
                yield
        finally:
            self._driver.change_callbacks.discard(on_change)

    def holder(self, shard: Shard) -> NodeName | None:
        return self._cluster_locks.holder(self._name_of(shard))

    def _name_of(self, shard: Shard) -> Any:
        return (LOCK_TAG, self._name, shard.index)

    def renew(self, shard: Shard) -> None:
        if (lock := self._locks.pop(shard, None)) is not None:
            del self._shards[lock]
            self._to_release.append(lock)
        if shard.is_wanted:
            self._to_request[shard] = None
        else:
            self._to_request.pop(shard, None)
        self._changed.set()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        while True:
            await self._changed.wait()
            if self._to_request:
                await self._wait_for_join()
            async with self._throttle:
                self._changed = trio.Event()
                self._release()
                self._request()

    async def _wait_for_join(self) -> None:
        try:
            await self._joining.wait()
        except trio.ClosedResourceError:
            self._to_request.clear()

    def stop(self) -> None:
        self._release()
        if self._set is not None:
            self._set.stop()
            self._set = None

    def _release(self) -> None:
        locks, self._to_release = self._to_release, []
        for holder, group in groupby(locks, attrgetter("holder")):
            holder.release(group)

    def _request(self) -> None:
        shards, self._to_request = self._to_request, {}
        if not shards:
            return

        if self._set is None:
            self._set = _ShardSet(self._driver, self._shards)
            self._set.on_exit = self._on_exit
        for shard in shards:
            lock = self._locks[shard] = self._set.create(self._name_of(shard), Kind.SHARD)
            self._shards[lock] = shard
        self._set.want([self._locks[shard] for shard in shards])

    def _on_exit(self) -> None:
        """Replace a set that an exit signal has ended. It reports its taken locks as lost."""
        self._set = None
        for shard in [shard for shard in self._locks if not shard.is_held]:
            self.renew(shard)
