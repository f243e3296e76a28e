"""Connects a node to its `Machine`: events and the time go in, and effects come out."""

import logging
import math
import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any, Protocol, cast

import trio

from barnacle_trio._base.anonymous_names import is_client_name
from barnacle_trio._base.errors import HandshakeRefused, RemoteProtocolError
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.connections.dial import Dialler, InvalidHostError, proves_exit
from barnacle_trio._beam.connections.peers import ConnectionManager
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._beam.protocol.frames import Flag
from barnacle_trio._core.loop.joining import Joining
from barnacle_trio._core.loop.listings import Listing, Listings
from barnacle_trio._core.transport import PeerChange, PeerDown, PeerDownReason
from barnacle_trio._owners.rules import effects, limits
from barnacle_trio._owners.rules.claim import Claim, Kind
from barnacle_trio._owners.rules.inputs import (
    Answer,
    DialOutcome,
    Ending,
    Local,
    Peer,
    Runs,
    Situation,
)
from barnacle_trio._owners.rules.machine import Machine
from barnacle_trio._owners.rules.stop import Stop
from .batches import LockBatches
from .peer_search import PeerSearch

logger = logging.getLogger("barnacle_trio.messages")

ENDINGS: dict[PeerDownReason, Ending] = {
    "left": Ending.EXITED,
    "replaced": Ending.EXITED,
    "lost": Ending.CLOSED,
    "silent": Ending.SILENT,
    "closed_by_us": Ending.DISCONNECTED,
}


class Holder(Protocol):
    """What the driver needs from a `LockSet`."""

    def perform(self, lock: Lock, effect: effects.Effect) -> None: ...


@dataclass(slots=True, eq=False, kw_only=True)
class Lock(Claim):
    """One lock of a `LockSet`. Set ``is_used`` before any code runs under it."""

    resource: Any
    holder: Holder


class Driver:
    """Runs the machine of one node. Feed it events in a ``with driver as machine:`` block.

    The effects happen when the block ends. They may cause further events, whose effects then queue
    behind them, so that a peer gets a request and its release in this order.
    """

    def __init__(
        self,
        manager: ConnectionManager,
        dialler: Dialler,
        processes: Processes,
        joining: Joining,
        record_event: Callable[..., None],
        is_findable: Callable[[], bool],
    ) -> None:
        self.processes = processes
        self.log = RateLimitedLogger(logger)
        # Claims that fail in one step get the same random delay, so that their retries share a
        # batch. Otherwise, each of a thousand shards would send its own message to every peer.
        self._jitter = cache(random.random)
        self.machine = Machine(_describe_node(manager), self._jitter)
        self.listings = Listings(self._on_listing)
        self.search = PeerSearch(self.machine, manager, dialler)
        # These are called when `Machine.standing` has changed, or a lost peer has gone.
        self.change_callbacks: set[Callable[[], None]] = set()
        # These are called with the name of a peer that has exited, or of a client that has closed
        # its connection.
        self.exit_callbacks: set[Callable[[NodeName], None]] = set()
        self.on_needed: Callable[[], None] = lambda: None  # Each block of `needed` calls it.

        self._manager = manager
        self._dialler = dialler
        self._phase = manager.phase
        self._joining = joining
        self._record_event = record_event
        self._is_findable = is_findable
        self._batches = LockBatches(processes, self.log, self.report_answers)
        self._connections: dict[NodeName, Connection] = {}
        self._effects: deque[effects.Effect] = deque()
        self._is_performing = False
        self._timer = trio.CancelScope()
        self._needs = 0
        self._has_logged_stop = False
        self._waiters = trio.lowlevel.ParkingLot()

        manager.peers.subscribe(self._on_peer_change)
        dialler.on_failure = self._on_failed_dial
        manager.nursery.start_soon(self._keep_time, name="apply the time limits of locks")

    # -- Steps -------------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    def __enter__(self) -> Machine:
        situation = Situation(
            self._joining.is_active,
            self._joining.has_ended,
            self._phase.is_draining,
            self._is_findable(),
            frozenset(filter(self._dialler.is_accepted, self.machine.quorum.awaited)),
        )
        self._jitter.cache_clear()
        self.machine.begin(trio.current_time(), situation)
        return self.machine

    @trio.lowlevel.enable_ki_protection
    def __exit__(self, *_exc_info: object) -> None:
        self._effects += self.machine.finish()
        # A timer that fires early does no harm, and moving it for each lock would be slow.
        if (deadline := self.machine.next_deadline) < self._timer.deadline:
            self._timer.deadline = deadline
        if self._is_performing:
            return

        self._is_performing = True
        try:
            while self._effects:
                self._perform(self._effects.popleft())
                if not self._effects:
                    self._batches.flush_soon()
        finally:
            self._is_performing = False

    def step(self) -> None:
        """Make a step without an event, to apply the time and the `Situation`."""
        with self:
            pass

    def check(self) -> None:
        """Make a step, and look for the peers that hold up an owner. Call it regularly."""
        self.step()
        self._log_stop()
        self.search.look_for_lost(is_joining=self._joining.is_active)

    @trio.lowlevel.enable_ki_protection  # Ctrl-C must not end the node before its goodbye.
    async def _keep_time(self) -> None:
        while True:
            with trio.CancelScope(deadline=self.machine.next_deadline) as self._timer:
                await trio.sleep_forever()
            self.step()

    def _perform(self, effect: effects.Effect) -> None:
        match effect:
            case effects.Send():
                # Peers check the owner process of the names lock, which a batch does not name.
                if effect.claim.kind is Kind.NAMES or not self._batches.add(effect):
                    _pass_to_set(effect.claim, effect)
            case effects.Taken() | effects.Refused() | effects.Lost():
                _pass_to_set(effect.claim, effect)
            case effects.SendListed(peer):
                self._batches.add_listed(peer)
            case effects.Unanswered(peers, kind):
                self.log.warning(
                    "%s did not reply within %g s to a request for %s",
                    ", ".join(sorted(peers)),
                    limits.REPLY_TIMEOUT,
                    "the lock on global names" if kind is Kind.NAMES else "a lock",
                )
            case effects.Full():
                self.log.warning(
                    "this node holds %d locks, so further locks wait until some are released",
                    limits.MAX_HELD_LOCKS,
                )
            case effects.Exited(peer):
                self.search.stop(peer)
                for on_exit in tuple(self.exit_callbacks):
                    on_exit(peer)
            case effects.Changed():
                self._log_stop()
                self._waiters.unpark_all()
                for on_change in tuple(self.change_callbacks):
                    on_change()

    def _log_stop(self) -> None:
        stop = self.machine.wait
        if self._has_logged_stop and stop is None:
            self._has_logged_stop = False
            self._record_event("continued", logging.INFO, "locks and singletons can run here again")
        elif not self._has_logged_stop and self.is_needed and stop is not None:
            self._has_logged_stop = True
            text = f"locks and singletons are stopped here, because {stop.reason}: {stop.remedy}"
            self._record_event("stopped", logging.WARNING, text)

    # -- Queries -----------------------------------------------------------------------------------

    @property
    def is_stopped(self) -> bool:
        return self.machine.standing.cause is not None

    @property
    def stop(self) -> Stop | None:
        return self.machine.stop

    @property
    def is_needed(self) -> bool:
        return self.machine.is_needed(trio.current_time())

    @property
    def awaits_peers(self) -> bool:
        return self.machine.standing.awaits_peers

    def has_gone(self, name: NodeName) -> bool:
        """Return whether a former peer is known to have exited, or was dropped by discovery."""
        return name not in self._manager.peers and name not in self.machine.quorum.lost

    async def wait_for_peers(self) -> None:
        """Wait while `awaits_peers` is true. Otherwise, this is not a checkpoint."""
        while self.awaits_peers:
            await self._waiters.park()

    # -- Events ------------------------------------------------------------------------------------

    @contextmanager
    def needed(self) -> Iterator[None]:
        """Enclose code that owns something or wants to. A stop is then logged, and repaired."""
        self._needs += 1
        self.machine.is_wanted = True
        self.on_needed()
        try:
            if self._needs == 1 and not self.machine.standing.may_take:
                self.check()
            yield
        finally:
            self._needs -= 1
            self.machine.is_wanted = self._needs > 0

    def record_freeze(self, seconds: float) -> None:
        with self as machine:
            machine.was_frozen(seconds)

    def report_answers(self, peer: NodeName, answers: list[tuple[effects.Send, Answer]]) -> None:
        with self as machine:
            for request, answer in answers:
                machine.answered(peer, request.claim.key, request.attempt, answer)

    def _on_listing(self, listing: Listing) -> None:
        with self as machine:
            machine.discovered(listing)

    def _on_peer_change(self, change: PeerChange) -> None:
        name = change.node
        self.search.stop(name)
        if isinstance(change, PeerDown):
            if (connection := self._connections.pop(name, None)) is not None:
                self._on_disconnect(name, self._ending_of(connection, change))
        elif (connection := self._manager.peers.get(name)) is not None:
            self._connections[name] = connection
            peer = describe_peer(connection)
            self._batches.peer_up(connection, is_voter=peer.votes_for(self.machine.local))
            with self as machine:
                machine.connected(peer)

    def _ending_of(self, connection: Connection, change: PeerDown) -> Ending:
        if self._phase.is_disconnecting:
            return Ending.LEAVING
        if connection.peer_said_goodbye:
            return Ending.EXITED
        if change.reason == "lost" and self._is_too_late_to_return(connection):
            return Ending.SILENT
        return ENDINGS[change.reason]

    def _is_too_late_to_return(self, connection: Connection) -> bool:
        """Return whether a pause has used up the time that a closed connection has (rule 3).

        It may have closed as the pause began, and the peer frees its grants a timeout after that.
        """
        now, timeout = trio.current_time(), self.machine.local.failure_timeout
        needed = max(limits.RETURN_TIMEOUT + timeout / 10, connection.silence_s)  # with a cleanup
        is_late = self._manager.unread_for(now) + needed >= timeout
        return is_late and self._manager.was_paused(now) and self.machine.is_wanted

    def _on_disconnect(self, name: NodeName, ending: Ending) -> None:
        self._batches.peer_gone(name)
        with self as machine:
            was_paused = self._manager.was_paused(trio.current_time())
            machine.disconnected(name, ending, was_paused=was_paused)
        if ending is Ending.CLOSED:
            self.search.check_for_crash(name)

    def _on_failed_dial(self, name: NodeName, error: Exception) -> None:
        with self as machine:
            machine.dial_failed(name, _outcome_of(error))


def _pass_to_set(claim: Claim, effect: effects.Effect) -> None:
    lock = cast("Lock", claim)  # Only a `LockSet` gives the machine claims.
    lock.holder.perform(lock, effect)


def _describe_node(manager: ConnectionManager) -> Local:
    settings = manager.settings
    failure_timeout = settings.timeouts.failure_timeout
    if math.isinf(failure_timeout):
        failure_timeout = settings.timeouts.net_ticktime
    return Local(
        manager.identity.name,
        failure_timeout,
        is_hidden=settings.hidden,
        listens=settings.listens,
        allow_minority=settings.allow_minority,
    )


def describe_peer(connection: Connection) -> Peer:
    peer, capabilities = connection.peer, connection.capabilities
    runs = Runs.BEAM if capabilities.is_beam else Runs.PYTHON
    return Peer(
        peer.name,
        peer.creation,
        Runs.OTHER if capabilities.is_foreign else runs,
        is_hidden=not peer.flags & Flag.PUBLISHED,
        is_client=is_client_name(peer.name),
    )


def _outcome_of(error: Exception) -> DialOutcome:
    if proves_exit(error):
        return DialOutcome.EXITED
    if isinstance(error, HandshakeRefused) and error.location is not None:
        return DialOutcome.REJECTED  # Without a location, this node has refused to dial.
    if isinstance(error, HandshakeRefused | RemoteProtocolError | InvalidHostError):
        return DialOutcome.STRANGER
    return DialOutcome.UNREACHABLE
