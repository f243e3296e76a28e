"""Makes this node a member of ``global``: it keeps the names, and merges with other members."""

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence, Set
from contextlib import contextmanager
from random import Random, random
from typing import Any

import trio

from barnacle_trio._base.errors import RemoteProtocolError
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.values import SettableValue
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.protocol import control
from barnacle_trio._core.transport import PeerDown
from barnacle_trio._owners.context import NodeContext
from barnacle_trio._owners.keys import GLOBAL_NAME_SERVER, NAMES_LOCK, term_key
from barnacle_trio._owners.locks.driver import ENDINGS
from barnacle_trio._owners.rules.inputs import Ending
from barnacle_trio.etf import Atom, EncodeError, Pid
from . import messages
from .merging import MergeCoordinator
from .name_table import ConflictResolver, NameTable, NameUpdater, name_key
from .names import YES
from .names_lock import NamesLock
from .partitions import PartitionGuard

logger = logging.getLogger("barnacle_trio.node")

NO = Atom("no")
OK = Atom("ok")

# Seconds for which a name change waits for introduced members that are still being dialled.
ABSENT_MEMBER_TIMEOUT = 10.0
# Seconds after which a connected BEAM node that still shares no names is reported in the log.
UNSHARED_WARNING_DELAY = 10.0


class GlobalMember:
    """Handles requests from other members, and is the `MergeDriver` of the merge coordinator."""

    def __init__(self, context: NodeContext, resolver: ConflictResolver) -> None:
        self.processes = context.processes
        self.peers = context.peers
        self.call = context.call
        self.nursery = context.nursery
        self.driver = context.driver
        self.node = self.processes.identifiers.node
        self.local_name = NodeName(self.node.name)
        self._record_event = context.record_event
        self._log = RateLimitedLogger(logger)

        self._locker = NamesLock(self.driver)
        self._merge_owner: NamesLock | None = None  # Holds the names lock during a merge.
        self._step_scope = trio.CancelScope()
        self._updates_in_flight = 0  # The number of running `apply` tasks.

        self.names = NameTable(self.processes)
        self.updater = NameUpdater(self.names, resolver)
        self.merges = MergeCoordinator(
            self.local_name, self._locker.pid, self.names, self, Random(random())
        )
        self.partitions = PartitionGuard(context, self.local_name, self.merges, self.send)

        self.known: Set[NodeName] = self.merges.known
        self.members: SettableValue[frozenset[NodeName]] = SettableValue(frozenset())
        # Tasks park here until the state of the merge coordinator may have changed.
        self.state_changed = trio.lowlevel.ParkingLot()
        # These are called whenever `known` changes.
        self.change_callbacks: set[Callable[[], None]] = set()

    def is_beam(self, peer: NodeName) -> bool:
        connection = self.peers.get(peer)
        return connection is not None and connection.capabilities.is_beam

    async def wait_for_absent_members(self) -> None:
        """Wait until each member that a peer has told us about has connected, exited or timed out.

        A member that times out will miss the next name change. It is therefore forgotten, which
        forces a full merge when it does connect.
        """
        await trio.lowlevel.checkpoint()
        while self.merges.absent(ABSENT_MEMBER_TIMEOUT) - self.partitions.exited:
            with trio.move_on_after(ABSENT_MEMBER_TIMEOUT / 10):
                await self.state_changed.park()

        for node in self.merges.absent():
            self.merges.forget(node)

    async def run(self) -> None:
        """Run the timers of the merge coordinator and the partition guard."""
        while True:
            with trio.move_on_at(min(self.merges.next_deadline, self.partitions.next_deadline)):
                await self.state_changed.park()
            self.merges.on_timer()
            self.partitions.on_timer()
            self._publish_changes()

    def _publish_changes(self) -> None:
        """Wake the tasks in `state_changed`, and report any change in the set of known members."""
        self.state_changed.unpark_all()

        known = frozenset(self.known)
        previous = self.members.value
        if known == previous:
            return

        self.members.value = known
        for peer in sorted(known - previous):
            text = f"{peer} shares its global names with this node"
            self._record_event("joined", logging.INFO, text, peer=peer)
        for callback in tuple(self.change_callbacks):
            callback()

    # -- peers and their messages -----------------------------------------------------------------

    def peer_up(self, connection: Connection) -> None:
        name = connection.peer.name
        self.partitions.peer_up(name)  # This may close the connection.
        is_open = self.peers.get(name) is connection
        if not is_open or self.partitions.is_isolated or connection.hidden:
            return

        self.merges.peer_up(name, is_beam=connection.capabilities.is_beam)
        self._publish_changes()
        if connection.capabilities.is_beam:
            self.nursery.start_soon(self._warn_if_unshared, connection)

    async def _warn_if_unshared(self, connection: Connection) -> None:
        name = connection.peer.name
        await trio.sleep(UNSHARED_WARNING_DELAY)
        if self.peers.get(name) is connection and name not in self.known:
            logger.warning(
                "%s shares no global names with this node: it may run with -connect_all false, or "
                "in a global group of its own (-kernel global_groups)",
                name,
            )

    def peer_gone(self, change: PeerDown) -> None:
        node = change.node
        was_member = self.merges.is_member(node)
        self.partitions.declined_merges.discard(node)
        self.merges.peer_gone(node)
        self._publish_changes()

        if was_member and ENDINGS[change.reason] in (Ending.CLOSED, Ending.SILENT):
            self.partitions.redial(node)

    def handle_message(self, peer: NodeName, payload: Any) -> bool:
        """Handle a message of the protocol between members. Returns False for any other message.

        Raises `RemoteProtocolError` if the message is malformed.
        """
        connection = self.peers.get(peer)
        if connection is None or connection.hidden or self.partitions.is_isolated:
            return False

        message = messages.from_term(payload)
        match message:
            case None:
                return False
            case messages.LostConnection():
                self.partitions.on_lost_connection(message)
            case messages.RemoveConnection():
                self.partitions.on_remove_connection(peer, message)
            case _:
                self.merges.on_message(peer, message)
        self._publish_changes()
        return True

    def handle_call(self, peer: NodeName, caller: Pid, request: Any) -> Any:
        """Handle a call to ``global_name_server`` other than a lock request; return the reply."""
        entry = messages.read_registration(request)
        if entry is not None:
            return self._handle_register(peer, caller, entry)

        match request:
            case (Atom(name="unregister"), name):
                if self._may_change(peer, caller, name):
                    self.names.remove(name)
                return OK
            case Atom(name="get_known"):
                return [(Atom(node), messages.VERSION) for node in sorted(self.known)]
            case Atom(name="get_synced"):
                return [Atom(node) for node in sorted(self.known)]
            case Atom(name="get_protocol_version"):
                return messages.VERSION
            case Atom(name="get_names_ext"):
                return []
        return OK

    def _handle_register(self, peer: NodeName, caller: Pid, entry: messages.NameEntry) -> Atom:
        if not self._may_change(peer, caller, entry.name):
            return NO

        # A BEAM node may deliberately reassign a name. A Python member registers a taken name only
        # if it does not know the holder, for example because it is not connected to that node.
        if not self.is_beam(peer) and self.names.get_pid(entry.name) not in (None, entry.pid):
            return NO

        try:
            return YES if self.names.put(entry) else NO
        except EncodeError as error:
            logger.warning("ignoring a global name from another node: %s", error)
            return YES

    def _may_change(self, peer: NodeName, caller: Pid, name: Any) -> bool:
        """Return whether the name is valid and the caller holds the names lock."""
        try:
            name_key(name)
        except EncodeError:
            return False
        return caller.node.name == peer and NAMES_LOCK in self.driver.machine.grants.keys_of(caller)

    # -- the `MergeDriver` interface --------------------------------------------------------------

    def now(self) -> float:
        return trio.current_time()

    def dial(self, node: NodeName, introduced_by: NodeName) -> None:
        self.partitions.dial(node, introduced_by)

    def send(
        self, peer: NodeName, message: messages.Message, owner: NamesLock | None = None
    ) -> None:
        """Send a message to a member's ``global_name_server``.

        If a local process holds the names lock outside a merge, pass it as ``owner``. The message
        is then sent from that process, so that it arrives before the release of the lock.
        """
        self._send_term(peer, messages.to_term(message, self.node), owner)

    def _send_term(self, peer: NodeName, term: Any, owner: NamesLock | None = None) -> None:
        # Send from the lock's owner, so that the release of the lock cannot overtake the message.
        # `or` would not work here, because an empty inbox is falsy.
        candidates = (owner, self._merge_owner, self._locker)
        sender = next(candidate.pid for candidate in candidates if candidate is not None)
        try:
            self.processes.emit(peer, control.RegSend(sender, GLOBAL_NAME_SERVER, term))
        except EncodeError as error:
            self._log.warning("[%s] cannot send the global names: %s", peer, error)
            self.close(peer)

    def lock(self, peers: Set[NodeName], requester: messages.Lockers) -> None:
        # Each attempt gets a new owner process. Its exit releases the lock on every node.
        owner = NamesLock(self.driver, requester)
        self._merge_owner = owner

        async def step() -> None:
            held = await owner.take(peers, wait=False)
            await trio.lowlevel.checkpoint_if_cancelled()
            self.merges.on_lock_result(held)

        self._start_step(step)

    def unlock(self) -> None:
        self._step_scope.cancel("the merge has ended")
        if self._merge_owner is not None:
            self._merge_owner.stop()
            self._merge_owner = None

    def compare(self, peer: NodeName, names: Sequence[Any], *, resolve: bool) -> None:
        async def step() -> None:
            with self._close_on_protocol_error(peer):
                result = await self.updater.compare(names, resolve=resolve)
                self.merges.on_compared(
                    result.local_changes, result.peer_changes, equal=result.equal
                )

        self._start_step(step)

    def commit(self, peer: NodeName, recipients: Set[NodeName], result: messages.NewNodes) -> None:
        async def step() -> None:
            with self._close_on_protocol_error(peer):
                changes = await self.updater.apply(result.changes, result.external)
                if recipients:
                    term = messages.to_term(result._replace(changes=changes), self.node)
                    for recipient in sorted(recipients):
                        await trio.lowlevel.checkpoint()
                        self._send_term(recipient, term)
                self.merges.on_committed()

        self._start_step(step)

    def apply(self, peer: NodeName, result: messages.NewNodes) -> None:
        # Become a co-owner of the peer's lock, so that no other process can take the names lock
        # here until the changes are applied. A peer that has lost the lock may not change names.
        requester = term_key(result.lockers)
        grant = (NAMES_LOCK, requester, self._locker.pid)
        with self.driver as machine:
            if machine.grants.is_free(NAMES_LOCK) or not machine.grants.acquire(*grant):
                return

        async def update() -> None:
            try:
                with self._close_on_protocol_error(peer):
                    await self.updater.apply(result.changes, result.external)
            finally:
                self._updates_in_flight -= 1
                if not self._updates_in_flight:
                    with self.driver as machine:
                        machine.grants.release(*grant)

        # Both nodes of a merge announce it under the same lock, so updates can overlap.
        self._updates_in_flight += 1
        self.nursery.start_soon(update, name="change global names")

    def close(self, peer: NodeName) -> None:
        connection = self.peers.get(peer)
        if connection is not None:
            connection.close("silent")

    @contextmanager
    def _close_on_protocol_error(self, peer: NodeName) -> Iterator[None]:
        """Disconnect the peer if the block finds that the global names it sent are malformed."""
        try:
            yield
        except RemoteProtocolError as error:
            logger.warning("[%s] %s; closing", peer, error)
            self.close(peer)

    def _start_step(self, step: Callable[[], Awaitable[None]]) -> None:
        """Run one step of a merge in the background. `unlock` cancels it."""
        scope = trio.CancelScope()
        self._step_scope = scope

        async def run() -> None:
            with scope:
                await step()
                self._publish_changes()

        self.nursery.start_soon(run, name="merge global names")
