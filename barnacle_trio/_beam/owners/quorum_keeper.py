"""Keeps a node's `Quorum` up to date, and lets locks, singletons and the status observe it."""

import logging
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from enum import Enum
from typing import NamedTuple

import trio

from barnacle_trio._base.anonymous_names import is_client_name
from barnacle_trio._base.errors import HandshakeRefused, RemoteProtocolError
from barnacle_trio._base.formatting import one_line
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.connections.dial import Dialler, InvalidHostError, proves_exit
from barnacle_trio._beam.connections.peers import ConnectionManager
from barnacle_trio._beam.protocol.frames import Flag
from barnacle_trio._core.loop.joining import Joining
from barnacle_trio._core.loop.listings import Listings
from barnacle_trio._core.transport import PeerChange, PeerDown
from .peer_search import FIRST_DELAYS, PeerSearch
from .quorum import Quorum

MAX_NAMED_PEERS = 5  # in the reason for a stop
# Seconds for which a stopped node reports its stop, and looks for its peers, after refusing a lock.
NEEDED_AFTER_REFUSAL = 10.0


class Cause(Enum):
    """What stops a node. The value says what ends the stop."""

    MINORITY = "that ends when they return, when discovery drops them, or when this node restarts"
    RIVALS = "that ends when they answer or exit, and otherwise within a minute"
    DISCOVERY = "check the strategy and its source"
    PAUSE = "the barnacle is paused, so resume it"


class Stop(NamedTuple):
    """Why a node is stopped. ``connected`` and ``counted`` include the node itself."""

    cause: Cause
    missing: tuple[NodeName, ...]
    connected: int
    counted: int
    since: float  # on Trio's clock

    @property
    def reason(self) -> str:
        if self.cause in (Cause.DISCOVERY, Cause.PAUSE):
            return "discovery has not answered yet, and no peer has connected"

        names = ", ".join(one_line(name, 100) for name in self.missing[:MAX_NAMED_PEERS])
        if len(self.missing) > MAX_NAMED_PEERS:
            names += f" and {len(self.missing) - MAX_NAMED_PEERS} more"
        if self.cause is Cause.RIVALS:
            return f"nodes that do not answer may still own something (missing: {names})"
        return f"only {self.connected} of {self.counted} nodes can be reached (missing: {names})"

    @property
    def remedy(self) -> str:
        return self.cause.value


class QuorumKeeper:
    """Tells a `Quorum` about connections, dials and discovery, and reports what it decides.

    It subscribes to the peers before the other parts of the node, so that it is already up to date
    when they hear of a change.
    """

    def __init__(
        self,
        manager: ConnectionManager,
        dialler: Dialler,
        joining: Joining,
        record_event: Callable[..., None],
    ) -> None:
        settings = manager.settings
        self._manager = manager
        self._peers = manager.peers
        self._phase = manager.phase
        self._joining = joining
        self._record_event = record_event
        self._can_stop = settings.listens and not settings.allow_minority
        self._search = PeerSearch(dialler, manager.nursery, self._should_connect)
        self.listings = Listings(self._record_listing, self._update)

        timeouts = settings.timeouts
        # Seconds after which silence makes peers disconnect this node. They then keep their grants
        # to it for as long again.
        self.failure_timeout = timeouts.failure_timeout
        if math.isinf(self.failure_timeout):
            self.failure_timeout = timeouts.net_ticktime
        self._quorum = Quorum(
            manager.identity.name,
            can_stop=self._can_stop,
            hidden=settings.hidden,
            failure_timeout=self.failure_timeout,
            is_accepted=dialler.is_accepted,
        )

        # These are called when `is_stopped` or `may_take` has changed, or a lost peer has gone.
        self.change_callbacks: set[Callable[[], None]] = set()
        # These are called with the name of a peer that has exited, or of a client that has closed
        # its connection.
        self.exit_callbacks: set[Callable[[NodeName], None]] = set()
        self.may_take = True  # Whether this node may become an owner now.
        self.may_keep = True  # Whether it may remain one.

        self._connections: dict[NodeName, Connection] = {}
        self._disconnected: set[NodeName] = set()  # the missing peers that this node has closed
        self._first_listed: set[NodeName] = set()  # while this node is starting
        self._has_met_peer = False
        self._awaits_discovery = False
        self._stopped_at: float | None = None
        self._reported_state: tuple[bool, ...] = ()
        self._has_logged_stop = False
        self._needs = 0
        self._last_refusal_at = -math.inf
        self._waiters = trio.lowlevel.ParkingLot()

        self._peers.subscribe(self._on_peer_change)
        dialler.on_failure = self._record_failed_dial

    # -- Queries -----------------------------------------------------------------------------------

    @property
    def is_stopped(self) -> bool:
        return self._stopped_at is not None

    @property
    def stop(self) -> Stop | None:
        """Why this node is stopped, or None if it is not."""
        if self._stopped_at is None:
            return None
        quorum = self._quorum
        if self.may_keep:
            cause = Cause.PAUSE if self.listings.is_paused else Cause.DISCOVERY
        else:
            cause = Cause.RIVALS if quorum.is_enough else Cause.MINORITY
        missing = tuple(sorted(quorum.missing))
        return Stop(cause, missing, len(quorum.connected), quorum.counted, self._stopped_at)

    @property
    def is_needed(self) -> bool:
        """Whether this node holds or wants a lock, a singleton or a shard, or holds up a peer's.

        That peer cannot report the stop, because the lock only looks taken to it.
        """
        return self._needs > 0 or trio.current_time() < self._last_refusal_at + NEEDED_AFTER_REFUSAL

    @property
    def has_peers(self) -> bool:
        """Whether another node could take over from this one."""
        return len(self._quorum.connected) > 1 or bool(self._quorum.missing)

    @property
    def awaits_peers(self) -> bool:
        """Whether a peer that may own something is probably about to connect."""
        return bool(self._quorum.awaited)

    @property
    def only_peer(self) -> NodeName | None:
        return self._quorum.only_peer

    def is_listed_pair(self, peer: NodeName) -> bool:
        """Return whether discovery says that the cluster consists of this node and one peer."""
        return self.listings.lists_exactly({self._manager.identity.name, peer})

    def has_gone(self, name: NodeName) -> bool:
        """Return whether a former peer is known to have exited, or was dropped by discovery."""
        return name not in self._peers and name not in self._quorum.lost

    def look_for(self, name: NodeName) -> None:
        """Find out in the background whether a lost peer has exited."""
        if name in self._quorum.lost and not self._phase.is_closed:
            self._search.start(name)

    @contextmanager
    def needed(self) -> Iterator[None]:
        """Enclose code that owns something or wants to. A stop is then logged, and repaired."""
        self._needs += 1
        try:
            if self._needs == 1 and not self.may_take:
                self.check()
            yield
        finally:
            self._needs -= 1

    def record_refusal(self) -> None:
        """Record that the stop of this node has kept a peer from taking a lock."""
        self._last_refusal_at = trio.current_time()

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition on this object. If it holds already, this is not a checkpoint."""
        if not condition():
            self._update()
        while not condition():
            with trio.move_on_at(self._quorum.next_deadline) as scope:
                await self._waiters.park()
            if scope.cancelled_caught:
                self._update()

    # -- Events ------------------------------------------------------------------------------------

    def check(self) -> None:
        """Apply the time limits, and look for the peers that this node needs. Call it regularly."""
        if self.may_take and not self._quorum.missing:
            return
        self._update()
        if self._lacks_peers():
            for name in self._quorum.missing:
                if not (self._joining.is_active and self._quorum.is_only_listed(name)):
                    self.look_for(name)

    def record_peers_of(self, name: NodeName, peers: Iterable[NodeName]) -> None:
        self._quorum.record_peers_of(name, peers)

    def _on_peer_change(self, change: PeerChange) -> None:
        name = change.node
        self._search.stop(name)
        self._disconnected.discard(name)
        if isinstance(change, PeerDown):
            connection = self._connections.pop(name, None)
            if connection is not None and not self._phase.is_disconnecting:
                self._record_disconnect(connection)
        elif (connection := self._peers.get(name)) is not None:
            self._connections[name] = connection
            self._has_met_peer |= _counts(connection)
            self._quorum.record_connection(name, counts=_counts(connection))
        self._update()

    def _record_disconnect(self, connection: Connection) -> None:
        name = connection.peer.name
        now = trio.current_time()
        is_deliberate = connection.reason == "closed_by_us"
        has_exited = connection.peer_said_goodbye or connection.reason == "replaced"
        is_pruned = is_deliberate and self.listings.omits(name)
        is_followed = _counts(connection) or (
            connection.capabilities.runs_library and not is_client_name(name)
        )

        if has_exited or is_pruned or not is_followed:
            self._quorum.record_exit(name)
        else:
            # A tool that visits one node after another must not end up missing all of them. But an
            # owner cannot shrink its cluster by closing connections.
            counts = _counts(connection) and (self._needs > 0 or not is_deliberate)
            was_closed = connection.reason != "silent"
            self._quorum.record_loss(name, now, counts=counts, may_return=was_closed)
            if is_deliberate and counts:
                self._disconnected &= self._quorum.missing.keys()
                self._disconnected.add(name)
            if connection.reason == "lost" and not self._phase.is_closed:
                self._search.start(name, FIRST_DELAYS)

        if not (has_exited or is_deliberate) and self._manager.was_paused(now):
            # A process that resumes finds that healthy peers have disconnected it. Their locks and
            # names look free until they are back.
            self._quorum.wait_for(name, now)
        elif has_exited or (connection.reason != "silent" and not is_followed):
            self._report_exit(name)

    def _report_exit(self, name: NodeName) -> None:
        for callback in tuple(self.exit_callbacks):
            callback(name)

    def _record_failed_dial(self, name: NodeName, error: Exception) -> None:
        if name not in self._quorum.lost:
            return

        # A listed node with another cookie, say, is not part of this cluster. A former peer that
        # refuses the handshake can still be an owner: its certificate may have expired.
        is_stranger = self._quorum.is_only_listed(name) and isinstance(
            error, HandshakeRefused | RemoteProtocolError | InvalidHostError
        )
        if proves_exit(error) or is_stranger:
            self._quorum.record_exit(name)
            self._search.stop(name)
            self._report_exit(name)
            self._update(has_changed=True)
        else:
            self._quorum.record_failed_dial(name)
            self._update()

    def _record_listing(self, names: frozenset[NodeName], is_first: bool) -> None:
        now = trio.current_time()
        if self._can_stop and (is_first or self._joining.is_active):
            # A peer that has refused since an earlier result must not be counted again.
            new_names = names - self._first_listed
            self._first_listed |= new_names
            self._quorum.record_listed((name for name in new_names if name not in self._peers), now)
        else:
            self._first_listed.clear()

        self._quorum.record_listing(names)
        dropped = self._quorum.drop_omitted(self.listings.omits, now, self.listings.prune_after)
        for name in dropped:
            self._search.stop(name)
        self._update(has_changed=bool(dropped))

    def _update(self, *, has_changed: bool = False) -> None:
        """Derive the state of this node from the quorum, and report any change."""
        now = trio.current_time()
        self._quorum.advance(now)

        # A barnacle that a drain has ended will never answer, which does not make the node alone.
        is_unanswered = self.listings.is_unanswered or (
            self._awaits_discovery and self._phase.is_draining
        )
        self._awaits_discovery = self._can_stop and is_unanswered and not self._has_met_peer
        self.may_keep = self._quorum.may_keep
        self.may_take = self._quorum.may_take and not self._awaits_discovery

        # A joining node takes nothing anyway, and may not even have dialled its peers yet.
        lacks_peers = not self.may_keep and not self._joining.is_active
        if not (lacks_peers or (self._awaits_discovery and self._joining.has_ended)):
            self._stopped_at = None
        elif self._stopped_at is None:
            self._stopped_at = now
        self._log_change()

        state = (self.is_stopped, self.may_keep, self.may_take, self.awaits_peers)
        if has_changed or state != self._reported_state:
            self._reported_state = state
            self._waiters.unpark_all()
            for callback in tuple(self.change_callbacks):
                callback()

    def _log_change(self) -> None:
        if self._has_logged_stop and not self.is_stopped:
            self._has_logged_stop = False
            self._record_event("continued", logging.INFO, "locks and singletons can run here again")
        elif not self._has_logged_stop and self.is_needed and (stop := self.stop):
            self._has_logged_stop = True
            text = f"locks and singletons are stopped here, because {stop.reason}: {stop.remedy}"
            self._record_event("stopped", logging.WARNING, text)

    # -- Dials -------------------------------------------------------------------------------------

    def _lacks_peers(self) -> bool:
        """Return whether missing peers hold up an owner, here or on a connected node."""
        return not self.may_take and self.is_needed

    def _should_connect(self, name: NodeName) -> bool:
        """Return whether to connect to a lost peer, which a program without locks would notice."""
        may_dial = self._manager.settings.auto_connect == "always" and not self._phase.is_draining
        is_wanted = name in self._quorum.missing and name not in self._disconnected
        return may_dial and is_wanted and self._lacks_peers()


def _counts(connection: Connection) -> bool:
    """Return whether a peer is a visible Python or BEAM node."""
    return bool(connection.peer.flags & Flag.PUBLISHED) and not connection.capabilities.is_foreign
