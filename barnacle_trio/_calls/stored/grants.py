"""Decides when a worker takes the shards of a `Stored`, in place of the cluster's locks.

Two owners cannot harm a stored key, so these shards need neither a quorum nor a wait after a loss.
The only aim is that a hand-over causes no conflict: the old owner's calls end before the new
owner's begin. For that, each worker tells the others which shards it holds, and whether it has seen
them in service. A worker takes a shard when all connected workers have seen it, and none holds the
shard. Those will not take it meanwhile, because they know that it is chosen. A lost peer's word no
longer counts, so its shards move at once, and without a message.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn

import trio

from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.processes.groups import Scope
from barnacle_trio._beam.protocol import pg
from barnacle_trio._calls.shards.keys import SHARD_COUNT
from barnacle_trio._calls.shards.shard import Shard
from barnacle_trio._calls.shards.view import GroupWatcher, ShardView
from barnacle_trio.etf import Atom
from .store import Store

logger = logging.getLogger("barnacle_trio.node")

HOLDS = Atom("holds")
_GROUP_TAG = Atom("barnacle_stored")
_MASK_BYTES = SHARD_COUNT // 8
# Seconds without its database after which a worker leaves its keys to those that have it. By then,
# they have noticed it too if the database is down for all.
_STEP_BACK_SECONDS = 15.0
_STARTING = "has not heard from the other workers yet"

type Send = Callable[[NodeName, tuple[Any, ...]], None]


class Identity(NamedTuple):
    """Workers may share keys only if this is equal."""

    store_id: bytes
    host: bytes  # Only for a file, since its copy on another machine has the same id.

    def outranks(self, other: Identity) -> bool:
        """Prefer the older store, which is more likely right. An id begins with its time."""
        return self < other


@dataclass(slots=True)
class _Peer:
    identity: Identity
    sees_us: bool
    has_store: bool  # Whether it can use its database now.
    held: int  # a bit for each shard


@dataclass(slots=True, eq=False)
class _Lock:
    is_used: bool = False


class Grants:
    """The `Locks` of one `Stored` on one worker. ``on_taken`` is called after it has taken shards.

    Attributes:
      refusal: why this worker must not serve the keys beside another one, with the remedy.
    """

    def __init__(
        self,
        name: str,
        identity: Identity,
        store: Store,
        view: ShardView,
        scope: Scope,
        send: Send,
        on_taken: Callable[[], None],
    ) -> None:
        self.refusal: str | None = None
        self.obstacle: str | None = _STARTING
        self.changed = trio.Event()  # It is replaced whenever `obstacle` has changed.
        self._name = name
        self._identity = identity
        self._store = store
        self._view = view
        self._scope = scope
        self._local = NodeName(scope.pid.node.name)
        self._send = send
        self._on_taken = on_taken
        self._group = (
            _GROUP_TAG,
            name.encode(),
        )  # It also has the workers that are out of service.
        self._peers: dict[NodeName, _Peer] = {}
        self._wanted: dict[int, Shard] = {}  # and not held
        self._held = 0
        self._tenures: dict[int, object] = {}
        self._must_announce = True
        self._has_work = trio.Event()
        self._on_change: Callable[[], None] = lambda: None
        self._watcher = GroupWatcher(scope, pg.key_and_copy(self._group)[0], self._announce_soon)

    def tenure(self, shard: int) -> object:
        """Return an object that is replaced whenever another worker may have held the shard."""
        return self._tenures.setdefault(shard, object())

    @property
    def members(self) -> set[NodeName]:
        """The other connected workers, in service or not."""
        return {NodeName(pid.node.name) for pid in self._scope.counts(self._group)} - {self._local}

    # -- the shards -------------------------------------------------------------------------------

    @contextmanager
    def watching(self, on_change: Callable[[], None]) -> Iterator[None]:
        self._on_change = on_change
        self._view.watchers[self._announce_soon] = self._store.listeners[self._announce_soon] = None
        try:
            yield
        finally:
            del self._view.watchers[self._announce_soon], self._store.listeners[self._announce_soon]

    def holder(self, shard: Shard) -> NodeName | None:
        holders = (name for name, peer in self._peers.items() if peer.held >> shard.index & 1)
        return next(holders, None)

    def renew(self, shard: Shard) -> None:
        if self._held >> shard.index & 1:
            self._held ^= 1 << shard.index
            self._must_announce = True
        if shard.is_wanted:
            self._wanted[shard.index] = shard
        else:
            self._wanted.pop(shard.index, None)
        self._has_work.set()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> NoReturn:
        self._scope.join(self._scope.pid, self._group)
        while True:
            self._has_work = trio.Event()
            members = self.members
            self._peers = {name: peer for name, peer in self._peers.items() if name in members}
            if self._local not in self._view.workers:  # They must see this worker return.
                for peer in self._peers.values():
                    peer.sees_us = False
            self._update_obstacle(members)
            self._take_shards(members)
            if self._must_announce:
                self._announce(members)
            await self._has_work.wait()

    def stop(self) -> None:
        self._scope.leave(self._scope.pid, self._group)
        self.obstacle = _STARTING

    def _take_shards(self, members: set[NodeName]) -> None:
        peers = self._peers.values()
        if len(peers) < len(members) or not all(peer.sees_us for peer in peers):
            return

        taken_elsewhere = 0
        for peer in peers:
            taken_elsewhere |= peer.held
        free = [
            shard
            for index, shard in self._wanted.items()
            if not taken_elsewhere >> index & 1 and self._view.chosen(index) == self._local
        ]
        for shard in free:
            del self._wanted[shard.index]
            self._held |= 1 << shard.index
            self._tenures.pop(shard.index, None)
            shard.lock_taken(_Lock())
        if free:
            self._must_announce = True
            self._on_taken()

    # -- the other workers ------------------------------------------------------------------------

    def _announce_soon(self) -> None:
        self._must_announce = True
        self._has_work.set()

    def _announce(self, members: set[NodeName]) -> None:
        self._must_announce = False
        held = self._held.to_bytes(_MASK_BYTES, "little")
        has_store = self._store.problem is None
        for name in sorted(members):
            sees_it = name in self._view.workers
            self._send(name, (HOLDS, self._name, *self._identity, sees_it, has_store, held))

    def receive(self, name: NodeName, fields: list[Any]) -> None:
        """Handle a peer's announcement."""
        match fields:
            case [bytes(store_id), bytes(host), bool(sees_us), bool(has_store), bytes(mask)] if (
                max(len(store_id), len(host)) <= 255 and len(mask) == _MASK_BYTES
            ):
                held = int.from_bytes(mask, "little")
                if name in self._peers:
                    self._end_tenures(self._peers[name].held)
                self._end_tenures(held)
                self._peers[name] = _Peer(Identity(store_id, host), sees_us, has_store, held)
                self._has_work.set()

    def _end_tenures(self, held_elsewhere: int) -> None:
        """After a partition, the cache lacks what the shards' other owner has saved."""
        if shared := held_elsewhere & self._held:
            self._tenures = {
                i: tenure for i, tenure in self._tenures.items() if not shared >> i & 1
            }

    def _update_obstacle(self, members: set[NodeName]) -> None:
        others = [name for name in self._view.workers if name != self._local]
        is_in_service = len(others) < len(self._view.workers)
        refusals = (self._refusal_beside(name, members, is_in_service) for name in others)
        refusal = next(filter(None, refusals), None)
        if refusal is not None and refusal != self.refusal:
            logger.error("[%s] %s %s", self._name, self._local, refusal)

        is_unsure = not is_in_service and any(name not in self._peers for name in others)
        obstacle = refusal or (_STARTING if is_unsure else self._lone_outage(others))
        self.refusal = refusal
        if obstacle != self.obstacle:
            self.obstacle = obstacle
            self._on_change()
            self.changed.set()
            self.changed = trio.Event()

    def _lone_outage(self, others: list[NodeName]) -> str | None:
        problem = self._store.problem
        if problem is None or trio.current_time() < problem.since + _STEP_BACK_SECONDS:
            return None
        can_be_replaced = any(self._peers[name].has_store for name in others if name in self._peers)
        return "cannot use its store" if can_be_replaced else None

    def _refusal_beside(
        self, name: NodeName, members: set[NodeName], is_in_service: bool
    ) -> str | None:
        subject = f"takes no keys of {self._name!r}, because {name}"
        if name not in members:
            return (
                f"{subject} serves them as Shards, whose states are not in the store: stop that "
                "worker, or rename one of the two"
            )

        peer = self._peers.get(name)
        if peer is None or peer.identity == self._identity:
            return None
        if is_in_service and self._identity.outranks(peer.identity):
            return None  # Both were already serving when they met.
        if peer.identity.store_id != self._identity.store_id:
            return f"{subject} has another store: give all workers the same one"
        return (
            f"{subject} has another host in its name, so its file may be a copy: SQLite serves one "
            "machine, so use one host in all names, or move the store to PostgreSQL"
        )
