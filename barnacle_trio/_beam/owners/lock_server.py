"""Grants locks to the processes of all nodes, and keeps the grants of a lost peer for a while."""

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import trio

from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.processes.links import NOCONNECTION
from barnacle_trio.etf import Atom, EncodeError, Pid, Reference
from .context import NodeContext
from .lock_batches import LOCKS, Answer, Operation, read_batch
from .lock_protocol import GLOBAL, Key, LockTable, term_key

logger = logging.getLogger("barnacle_trio.messages")

NAMES_LOCK = term_key(GLOBAL)


class LockServer(LockTable):
    """The part of ``global_name_server`` that grants locks and monitors their owners.

    It runs in callbacks, without a task, so a lock is free as soon as the release arrives.
    """

    def __init__(self, context: NodeContext) -> None:
        super().__init__()
        self._processes = context.processes
        self._peers = context.peers
        self._quorum = context.quorum
        self._pid = self._processes.identifiers.make_pid()
        self._processes.serve(self._pid, lambda _peer, _message: None)
        self._monitors: dict[Pid, Reference] = {}
        self._waiters: dict[Key, trio.Event] = {}
        # For each peer that was lost, the grants that it has not confirmed since, and their ends.
        self._kept: dict[NodeName, dict[tuple[Key, Pid], float]] = {}
        # For a lock that is granted here, the process of a new peer that holds it too, and is next.
        self._successors: dict[Key, Pid] = {}
        self.log = RateLimitedLogger(logger)
        self.has_granted = False
        # This is called for each lock that a new peer holds. It returns whether this node does too.
        self.check_conflict: Callable[[Key, NodeName], bool] = lambda _key, _peer: False

    # -- Requests ----------------------------------------------------------------------------------

    def handle_call(self, peer: NodeName, caller: Pid, request: Any) -> bool:
        """Handle a ``set_lock`` or ``del_lock`` request from a peer, and return the reply."""
        match request:
            case (Atom(name=operation), (resource, requester)) if caller.node.name == peer:
                try:
                    resource_key = term_key(resource)
                    requester_key = term_key(requester)
                except EncodeError as error:
                    # Without a key, there is no way to know whether another process holds it.
                    self.log.warning("[%s] refusing a lock with an invalid name: %s", peer, error)
                    return False

                if operation == "del_lock":
                    self._release_for_peer(resource_key, requester_key, caller)
                    return True
                if self._refuses(peer, resource_key, caller):
                    return False
                return self.acquire(resource_key, requester_key, caller)

        self.log.warning("[%s] refusing an invalid lock request", peer)
        return False

    def handle_batch(self, peer: NodeName, caller: Pid, items: Any) -> Any:
        """Handle a batch from a Python peer, and return the reply; see `LockBatches`."""
        batch = read_batch(items)
        if batch is None or caller.node.name != peer:
            self.log.warning("[%s] refusing an invalid lock request", peer)
            return False

        requester = term_key(caller)
        answers = [self._handle_item(peer, caller, requester, *item) for item in batch]
        return (LOCKS, [answer.value for answer in answers])

    def _handle_item(
        self, peer: NodeName, owner: Pid, requester: Key, operation: Operation, resource: Key
    ) -> Answer:
        if operation is Operation.RELEASE:
            if self._successors.get(resource) == owner:
                del self._successors[resource]
            self._release_for_peer(resource, requester, owner)
        elif operation is Operation.LISTED:
            self._free(self._kept.pop(peer, ()))
        elif operation is Operation.HOLD and self.check_conflict(resource, peer):
            return Answer.CONFLICT
        elif self._refuses(peer, resource, owner) or not self._grant(resource, requester, owner):
            if operation is Operation.HOLD and not self.is_free(resource):
                self._successors[resource] = owner
            return Answer.REFUSED
        return Answer.GRANTED

    def _refuses(self, peer: NodeName, resource: Key, owner: Pid) -> bool:
        """Return whether this node is stopped, and must therefore not grant a lock.

        It may have freed the grant of an owner on the other side. BEAM nodes and the names lock
        follow OTP's rules, by which every side continues.
        """
        if not self._quorum.is_stopped or resource == NAMES_LOCK or self.owns(resource, owner):
            return False
        connection = self._peers.get(peer)
        if connection is not None and connection.capabilities.is_beam:
            return False
        self._quorum.record_refusal()
        return True

    def _release_for_peer(self, resource: Key, requester: Key, owner: Pid) -> None:
        if not self.release(resource, requester, owner):
            # A hidden node is not asked for the lock, but its tasks may be waiting for it.
            self._wake_waiter(resource)

    def _grant(self, resource: Key, requester: Key, owner: Pid) -> bool:
        if not super().acquire(resource, requester, owner):
            return False
        self.has_granted = True
        if self._kept and (kept := self._kept.get(NodeName(owner.node.name))):
            kept.pop((resource, owner), None)
        return True

    def acquire(self, resource: Key, requester: Key, owner: Pid) -> bool:
        if not self._grant(resource, requester, owner):
            return False

        if owner not in self._monitors:
            ref = self._processes.identifiers.make_reference()
            self._monitors[owner] = ref
            node = NodeName(owner.node.name)
            on_down = partial(self._on_owner_down, owner)
            self._processes.monitors.add(ref, node, owner, self._pid, on_down)
        return True

    def _remove_owner(self, resource: Key, owner: Pid) -> bool:
        is_freed = super()._remove_owner(resource, owner)
        if is_freed:
            # A waiter would take the lock before that peer asks again, and asks no hidden peer.
            if (successor := self._successors.pop(resource, None)) is not None:
                self._grant(resource, term_key(successor), successor)
            self._wake_waiter(resource)
        if owner not in self._resources_by_owner and owner in self._monitors:
            self._processes.monitors.demonitor(self._monitors.pop(owner))
        return is_freed

    def _on_owner_down(self, owner: Pid, reason: Any) -> None:
        del self._monitors[owner]
        is_remote = owner.node is not self._pid.node
        if not (reason is NOCONNECTION and is_remote and owner.node.name not in self._peers):
            self.release_all(owner)  # Otherwise `peer_gone` follows.

    # -- Lost peers --------------------------------------------------------------------------------

    def peer_gone(self, peer: NodeName) -> None:
        """Keep a peer's grants until it has had time to notice the loss, and to stop its code."""
        self._successors = {
            resource: owner
            for resource, owner in self._successors.items()
            if owner.node.name != peer
        }
        grants = self._grants_to(peer)
        self._free(grant for grant in grants if grant[0] == NAMES_LOCK)

        deadline = trio.current_time() + self._quorum.failure_timeout
        earlier = self._kept.pop(peer, {})
        kept = {grant: earlier.get(grant, deadline) for grant in grants if self.owns(*grant)}
        if kept:
            self._kept[peer] = kept

    def peer_up(self, connection: Connection) -> None:
        """Free the grants to an earlier incarnation of a peer."""
        kept = self._kept.get(connection.peer.name, ())
        self._free(grant for grant in kept if grant[1].creation != connection.peer.creation)

    def peer_exited(self, peer: NodeName) -> None:
        self._kept.pop(peer, None)
        self._free(self._grants_to(peer))

    def check(self) -> None:
        """Free the kept grants whose time is up, and look for the peers that still have some."""
        for peer, kept in tuple(self._kept.items()):
            now = trio.current_time()
            expired = [grant for grant, deadline in kept.items() if now >= deadline]
            for grant in expired:
                del kept[grant]
            self._free(expired)

            if kept:
                self._quorum.look_for(peer)
            else:
                self._kept.pop(peer, None)

    def _grants_to(self, peer: NodeName) -> list[tuple[Key, Pid]]:
        return [
            (resource, owner)
            for owner, resources in self._resources_by_owner.items()
            if owner.node.name == peer
            for resource in resources
        ]

    def _free(self, grants: Iterable[tuple[Key, Pid]]) -> None:
        for resource, owner in tuple(grants):
            if self.owns(resource, owner):
                self._remove_owner(resource, owner)

    # -- Local waiters -----------------------------------------------------------------------------

    async def wait_free(self, resource: Key) -> None:
        """Wait for the next release of a lock. Only one task at a time may wait for each lock."""
        freed = trio.Event()
        self._waiters[resource] = freed
        try:
            await freed.wait()
        finally:
            self._waiters.pop(resource, None)

    def _wake_waiter(self, resource: Key) -> None:
        event = self._waiters.pop(resource, None)
        if event is not None:
            event.set()
