"""The table of connected peers, and the task that monitors their connections."""

import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Literal, NamedTuple

import trio

from barnacle_trio._base.anonymous_names import is_client_name
from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.phase import Phase
from barnacle_trio._base.values import SettableValue
from barnacle_trio._beam.protocol.control import Identifiers
from barnacle_trio._beam.protocol.frames import (
    OUR_FLAGS,
    Flag,
    describe_node_kind,
    frame,
    is_beam,
    is_foreign,
)
from barnacle_trio._beam.protocol.probes import (
    PROBE_AFTER,
    DetectorClock,
    Due,
    FailureDetector,
    NetKernel,
    Timeouts,
)
from barnacle_trio._core.transport import (
    PeerChange,
    PeerDown,
    PeerDownReason,
    PeerUp,
    call_subscriber,
)
from barnacle_trio.etf import Limits
from barnacle_trio.etf._errors import DEFAULT_LIMITS
from .challenges import ChallengeRegistry
from .connection import Connection, Receiver
from .cookie import Cookies
from .drops import DropNotices
from .handshake import HandshakeResult, Identity
from .network import has_peer_closed, seconds_since_packet

logger = logging.getLogger("barnacle_trio.node")

# Seconds for a dial. This is the default of OTP's ``net_setuptime``.
DEFAULT_CONNECT_TIMEOUT = 7.0
# Seconds that a leaving node spends on sending its queued data and its goodbye message.
GOODBYE_TIMEOUT = 0.5
# Seconds that a leaving node then waits for its peers to close their side.
LINGER_TIMEOUT = 0.3
# Seconds between the probes that measure the round-trip time. Even active peers get these probes.
PROBE_INTERVAL = 15.0
# In a large cluster, the interval grows so that these probes stay below this rate.
MAX_PROBES_PER_SECOND = 4
# If the periodic check is this many seconds late, the process or its event loop was paused.
PAUSE_THRESHOLD = 1.0
# The size of the caches of facts about former peers. The most recent ones are kept.
MAX_REMEMBERED_PEERS = 10_000

# Whether sending a message connects to its destination. With ``once``, a lost connection is not
# established again.
type AutoConnect = Literal["always", "once", "never"]


class PeerTable:
    """The open connections, at most one per node name.

    Subscribers are notified of every change immediately, in order, and exactly once. Each
    connection causes a `PeerUp`, and later a `PeerDown`. For every change, ``after_change`` is
    called once all subscribers have been notified.
    """

    def __init__(self, *, after_change: Callable[[PeerChange], None]) -> None:
        self._connections: dict[NodeName, Connection] = {}
        self._remote: dict[NodeName, Connection] = {}
        self.get: Callable[[NodeName], Connection | None] = self._connections.get
        self.drops = DropNotices(self.get)

        self._after_change = after_change
        self._subscribers: dict[object, Callable[[PeerChange], None]] = {}
        self._pending_changes: deque[PeerChange] = deque()
        self._notifying = False
        self._change_events: dict[NodeName, trio.Event] = {}
        # Why the last connection to each peer ended.
        self.down_reasons = BoundedDict[NodeName, PeerDownReason](MAX_REMEMBERED_PEERS)

        # The names of the visible peers and of the hidden peers, as observable values.
        self._visible: SettableValue[frozenset[NodeName]] = SettableValue(frozenset())
        self._hidden: SettableValue[frozenset[NodeName]] = SettableValue(frozenset())
        self.visible = self._visible.view
        self.hidden = self._hidden.view
        # The names of all peers except clients and commands.
        self._non_clients: SettableValue[frozenset[NodeName]] = SettableValue(frozenset())
        self.non_clients = self._non_clients.view

    def __iter__(self) -> Iterator[Connection]:
        return iter(tuple(self._connections.values()))

    def __len__(self) -> int:
        return len(self._connections)

    def __contains__(self, name: object) -> bool:
        return name in self._connections

    def is_draining(self, name: NodeName) -> bool:
        """Return whether a connected peer has announced that it is draining."""
        connection = self.get(name)
        return connection is not None and connection.peer_is_draining

    def remote(self) -> list[Connection]:
        """Return the connections to peers outside this event loop. Only those can fail."""
        for name, connection in [*self._remote.items()]:
            # A connection that was marked slow before it turned out to be local is kept until the
            # next health update clears the mark.
            if connection.is_local and not connection.health.is_slow:
                del self._remote[name]
        return [*self._remote.values()]

    def describe_foreign_kind(self, name: NodeName) -> str | None:
        """Return a label such as "C or Java node" that describes a peer's implementation.

        Returns None if the peer is a BEAM node or a node of this library, or is not connected.
        """
        connection = self.get(name)
        if connection is None or not connection.capabilities.is_foreign:
            return None
        return describe_node_kind(connection.peer.flags)

    def subscribe(self, callback: Callable[[PeerChange], None]) -> Callable[[], None]:
        """Call ``callback`` whenever a peer connects or disconnects.

        Returns an idempotent function that unsubscribes.
        """
        token = object()
        self._subscribers[token] = callback

        def unsubscribe() -> None:
            self._subscribers.pop(token, None)

        return unsubscribe

    async def wait_change(self, name: NodeName) -> None:
        """Wait until the peer connects or disconnects, or until `wake` is called."""
        event = self._change_events.setdefault(name, trio.Event())
        try:
            await event.wait()
        finally:
            if not event.statistics().tasks_waiting and self._change_events.get(name) is event:
                del self._change_events[name]

    def wake(self) -> None:
        """Wake all tasks that are in `wait_change`."""
        for event in tuple(self._change_events.values()):
            event.set()

    def add(self, connection: Connection) -> None:
        """Add a connection, after closing any older connection to a node of the same name."""
        name = connection.peer.name
        old = self._connections.get(name)
        if old is not None:
            old.close("lost" if old.peer.creation == connection.peer.creation else "replaced")

        self._connections[name] = connection
        self._remote[name] = connection
        self._name_set_for(connection).value |= {name}
        if not is_client_name(name):
            self._non_clients.value |= {name}

        logger.debug("[%s] up%s", name, " (hidden)" if connection.hidden else "")
        self._notify(PeerUp(node=name, creation=connection.peer.creation, hidden=connection.hidden))

    def remove(self, connection: Connection) -> None:
        """Remove a closed connection, if it is still in the table."""
        name = connection.peer.name
        reason = connection.reason
        if self._connections.get(name) is not connection or reason is None:
            return

        del self._connections[name]
        self._remote.pop(name, None)
        self.down_reasons[name] = reason
        self._name_set_for(connection).value -= {name}
        self._non_clients.value -= {name}

        logger.debug("[%s] down: %s", name, reason)
        change = PeerDown(
            node=name, reason=reason, creation=connection.peer.creation, hidden=connection.hidden
        )
        self._notify(change)

    def _name_set_for(self, connection: Connection) -> SettableValue[frozenset[NodeName]]:
        return self._hidden if connection.hidden else self._visible

    def _notify(self, change: PeerChange) -> None:
        event = self._change_events.pop(change.node, None)
        if event is not None:
            event.set()

        self._pending_changes.append(change)
        if self._notifying:
            # A subscriber caused this change. All subscribers must see the earlier change first.
            return

        self._notifying = True
        try:
            while self._pending_changes:
                change = self._pending_changes.popleft()
                for callback in (*self._subscribers.values(), self._after_change):
                    try:
                        call_subscriber(callback, change)
                    except Exception:
                        logger.exception("a subscriber failed on %r", change)
        finally:
            self._notifying = False


class Settings(NamedTuple):
    """The validated arguments of `open_node`."""

    cookies: Cookies
    hidden: bool = False
    timeouts: Timeouts = Timeouts()
    connect_timeout: float = DEFAULT_CONNECT_TIMEOUT
    allowed: Callable[[NodeName], bool] = lambda _name: True
    limits: Limits = DEFAULT_LIMITS
    auto_connect: AutoConnect = "always"
    answer_status: bool = True
    allow_cordon: bool = False
    allow_minority: bool = False
    member: bool = False
    listens: bool = True

    @property
    def extra_connect_seconds(self) -> float:
        """How far ``connect_timeout`` exceeds its default. The limits of single steps grow too."""
        return max(0.0, self.connect_timeout - DEFAULT_CONNECT_TIMEOUT)


class ConnectionManager:
    """Creates and runs the connections of a node, and closes them if their peers go silent.

    Args:
      name: the name of this node.
      identifiers: the allocator for this node's pids and references.
      settings: the settings of this node.
      nursery: runs the tasks of the connections.
      phase: the life cycle of this node.
      get_receiver: returns the handler for incoming data. It is called once per connection.
      after_peer_change: is called for every change of ``peers``, after all its subscribers.
      after_check: is called after every periodic check of the connections, with the current time
        and the number of seconds by which the check was late.
      on_probe_reply: is called with the round-trip time of every answered probe, in seconds.
    """

    def __init__(
        self,
        name: NodeName,
        identifiers: Identifiers,
        settings: Settings,
        nursery: trio.Nursery,
        phase: Phase,
        *,
        get_receiver: Callable[[], Receiver],
        after_peer_change: Callable[[PeerChange], None],
        after_check: Callable[[float, float], None],
        on_probe_reply: Callable[[float], None],
    ) -> None:
        flags = OUR_FLAGS if settings.hidden else OUR_FLAGS | Flag.PUBLISHED
        self.identity = Identity(name, int(flags), identifiers.creation)
        self.settings = settings
        self.nursery = nursery
        self.phase = phase
        self.kernel = NetKernel(identifiers, self._handle_incoming_probe)
        self.peers = PeerTable(after_change=after_peer_change)
        self.challenges = ChallengeRegistry(trio.current_time)
        # When each peer last turned out to have closed its socket before the program sent to it.
        self.late_sends = BoundedDict[NodeName, float](MAX_REMEMBERED_PEERS)

        self._identifiers = identifiers
        self._get_receiver = get_receiver
        self._after_check = after_check
        self._on_probe_reply = on_probe_reply

        self._clock = DetectorClock(settings.timeouts.interval)
        self._default_timeouts = settings.timeouts
        self._python_timeouts = settings.timeouts._replace(python=True)
        self._beam_timeouts = settings.timeouts
        if settings.member:
            # This node is a cluster member. If it dropped a BEAM node before the other members did,
            # they would disconnect this node.
            self._beam_timeouts = settings.timeouts._replace(failure_timeout=math.inf)

        # Maps each peer that is known to answer probes to its creation.
        self._responsive_peers: BoundedDict[NodeName, int] = BoundedDict(MAX_REMEMBERED_PEERS)
        self._newly_accepted: list[Connection] = []  # since the last periodic check
        self.check_due_at = math.inf
        self._last_check_lag = 0.0
        self._last_late_check_at = -math.inf
        self.has_crashed = False  # If so, the goodbye makes peers report this node as lost.

    def add_connection(
        self,
        stream: trio.abc.Stream,
        handshake: HandshakeResult,
        *,
        dialled: bool,
        may_be_simultaneous: bool,
    ) -> Connection | None:
        """Create a connection from a completed handshake, and add it to the peer table.

        ``may_be_simultaneous`` says that the two nodes may have dialled each other at the same
        time. Returns None if they did and the connection that we dialled is kept instead, or if
        this node has left the cluster.
        """
        if self.phase.has_left:
            return None

        peer = handshake.peer
        old = self.peers.get(peer.name)
        already_dialled = old is not None and old.dialled and old.peer.creation == peer.creation
        if may_be_simultaneous and already_dialled and not dialled:
            # Both nodes dialled, and the peer has only confirmed the connection that we dialled.
            return None

        connection = Connection(
            stream,
            peer,
            agreed=handshake.agreed,
            hidden=Flag.PUBLISHED not in handshake.agreed,
            dialled=dialled,
            detector=FailureDetector(self._timeouts_for(peer.flags), self._clock),
            limits=self.settings.limits,
            nursery=self.nursery,
            on_close=self._handle_close,
        )
        if peer.name.host == self.identity.name.host:
            connection.detect_local_peer()
        connection.probe = self._identifiers.make_reference()
        if self._responsive_peers.get(peer.name) == peer.creation:
            # On a network that drops large packets, the handshake succeeds but the reply to our
            # probe may never arrive. Rely on the reply from an earlier connection.
            connection.detector.answers_probes = True

        self.peers.add(connection)
        if self.phase.handing_over.is_set():
            self._send_drain_notice(connection)
        if dialled:
            self._probe(connection)
        else:
            # The peer will probe us, which shows that it answers probes too; see
            # `_handle_incoming_probe`.
            self._newly_accepted.append(connection)
        return connection

    def _handle_close(self, connection: Connection) -> None:
        if connection.sent_after_peer_closed and not connection.peer_is_draining:
            self.late_sends[connection.peer.name] = trio.current_time()
        self.peers.remove(connection)

    def _timeouts_for(self, peer_flags: int) -> Timeouts:
        if is_beam(peer_flags):
            return self._beam_timeouts
        if is_foreign(peer_flags):
            return self._default_timeouts
        return self._python_timeouts

    async def run(self, connection: Connection, leftover: bytes) -> None:
        """Run a connection until it ends. Unexpected exceptions are logged, not raised."""
        # Do not await anything first: only `Connection.run` closes the stream on cancellation.
        try:
            await connection.run(leftover, self._get_receiver())
        except Exception:
            logger.exception(
                "[%s] the connection ended because of a bug in barnacle-trio", connection.peer.name
            )
        finally:
            if connection.probe is not None:
                self.kernel.forget(connection.probe)

    def announce_drain(self) -> None:
        """Notify the peers that this node will leave, so that they neither prune nor list it."""
        for connection in self.peers:
            self._send_drain_notice(connection)

    def _send_drain_notice(self, connection: Connection) -> None:
        if connection.capabilities.runs_library:
            notice = self.kernel.make_drain_notice(connection.capabilities.agreed)
            connection.writer.send(frame(notice))

    async def say_goodbye(
        self, wait_longer: Callable[[list[Connection]], Awaitable[None]] | None = None
    ) -> None:
        """Notify all peers that this node is leaving or has crashed, then close all connections.

        If some peers have not closed their side after `LINGER_TIMEOUT`, ``wait_longer`` is awaited
        with their connections. Everything else is shielded from cancellation.
        """
        try:
            with trio.CancelScope(shield=True):
                async with trio.open_nursery() as nursery:
                    for connection in self.peers:
                        nursery.start_soon(self._send_goodbye, connection)

            # Shut down all connections together. Otherwise a BEAM node that is still connected
            # would hear from the others that this node was lost.
            half_closed = [connection for connection in self.peers if _send_eof(connection.stream)]
            for connection in half_closed:
                connection.writer.close()  # Even a tick would fail now, and end the wait early.

            # Keep reading until the peers close. If a socket is closed with unread data, the kernel
            # discards the outgoing data that it has not delivered yet.
            with trio.move_on_after(LINGER_TIMEOUT, shield=True):  # noqa: ASYNC912 - may be empty
                for connection in half_closed:
                    await connection.closed.wait()

            still_open = [connection for connection in half_closed if connection.reason is None]
            if still_open and wait_longer is not None:
                await wait_longer(still_open)
        finally:
            for connection in self.peers:
                connection.close("closed_by_us")

    async def _send_goodbye(self, connection: Connection) -> None:
        deadline = trio.current_time() + GOODBYE_TIMEOUT

        # Try to send the queued data first, because the peer ignores anything after the goodbye.
        with trio.move_on_after(GOODBYE_TIMEOUT / 2) as flushing:
            await connection.writer.flush()

        seems_down = connection.health.is_slow and connection.silence_s > PROBE_AFTER
        has_unsent = flushing.cancelled_caught and connection.writer.waiting_bytes
        if self.phase.is_draining and has_unsent and not seems_down:
            logger.warning(
                "[%s] this node is closing with %d bytes unsent, so the peer may miss results: "
                "end streams and stop sending sooner, or allow a longer grace period",
                connection.peer.name,
                connection.writer.waiting_bytes,
            )

        connection.sent_goodbye = True
        if not connection.capabilities.is_foreign:
            flags = connection.capabilities.agreed
            goodbye = self.kernel.make_goodbye(flags, crashed=self.has_crashed)
            connection.writer.send(frame(goodbye))
            # If this process was delayed past the deadline, the goodbye still gets its share.
            with trio.move_on_at(max(deadline, trio.current_time() + GOODBYE_TIMEOUT / 2)):
                await connection.writer.flush()

    @trio.lowlevel.enable_ki_protection  # Ctrl-C must not end the node before its goodbye.
    async def watch(self) -> None:
        """Check all connections periodically: send ticks and probes, and drop silent peers."""
        interval = self._default_timeouts.interval
        last_check_at = trio.current_time()
        while True:
            self.check_due_at = round(trio.current_time() / interval + 1) * interval
            await _sleep_on_shared_timer(self.check_due_at)

            now = trio.current_time()
            self._clock.advance(now - last_check_at)
            last_check_at = now

            self._check_connections(now)
            self._probe_newly_accepted()
            self._last_check_lag = now - self.check_due_at
            if self._last_check_lag > interval:
                self._last_late_check_at = now
            self._after_check(now, self._last_check_lag)

    def was_paused(self, now: float) -> bool:
        """Return whether this process or its event loop has just been paused."""
        return max(self._last_check_lag, now - self.check_due_at) >= PAUSE_THRESHOLD

    def unread_for(self, now: float) -> float:
        """Return for how many seconds an event that is read now may have waited in its socket."""
        lag = max(0.0, now - self.check_due_at)
        return self._default_timeouts.interval + self._last_check_lag + lag

    def drop_unreachable_peers(
        self, seconds_since_thaw: float, freeze: tuple[float, float]
    ) -> None:
        """Disconnect the peers whose hosts have sent nothing for too long, counting pauses too.

        The failure detector leaves pauses out, and takes the data that has waited in a socket for
        new. Only the kernel knows when that data has arrived.

        ``freeze`` is when this process was last unable to send. A peer counts from its start, so a
        packet that has arrived during it shows no more than one that arrived before it.
        """
        now = trio.current_time()
        frozen_at, resumed_at = freeze
        since_pause = 0.0 if self.was_paused(now) else now - self._last_late_check_at
        for connection in self.peers.remote():
            limit = connection.detector.contact_limit
            if since_pause < limit <= seconds_since_thaw:
                seconds = seconds_since_packet(connection.stream)
                if seconds is None:
                    continue
                if frozen_at < now - seconds < resumed_at:
                    seconds = now - frozen_at
                if seconds >= limit:
                    self._drop_silent(connection, seconds)

    def _drop_silent(self, connection: Connection, seconds: float) -> None:
        logger.warning("[%s] has been silent for %.1f s", connection.peer.name, seconds)
        connection.close("silent")

    def has_unnoticed_loss(self, name: NodeName) -> bool:
        """Return whether a peer has disconnected, but is still in the table."""
        connection = self.peers.get(name)
        return connection is not None and has_peer_closed(connection.stream)

    def _check_connections(self, now: float) -> None:
        min_interval = len(self.peers) / MAX_PROBES_PER_SECOND
        for connection in self.peers.remote():
            connection.health.record_own_delay(now, self.check_due_at)
            due = connection.check()
            if due is not Due.NOTHING:
                self._handle_due(connection, due)
                continue

            if connection.health.is_slow:
                probe_interval = PROBE_INTERVAL
            elif connection.needs_confirmation:
                probe_interval = min_interval
            else:
                probe_interval = max(PROBE_INTERVAL, min_interval)
            if now - connection.health.last_probe_at >= probe_interval:
                self._probe(connection)

    def _probe_newly_accepted(self) -> None:
        """Probe the peers that connected to this node and have not probed it since."""
        accepted = self._newly_accepted
        self._newly_accepted = []
        for connection in accepted:
            if connection.reason is None and not connection.detector.answers_probes:
                self._probe(connection)

    def _handle_due(self, connection: Connection, due: Due) -> None:
        name = connection.peer.name
        if Due.SILENT in due:
            self._drop_silent(connection, connection.detector.silence)
        elif Due.STALLED in due:
            logger.warning("[%s] stalled in the middle of a frame", name)
            connection.close("lost")
        elif Due.PROBE in due:
            has_unanswered_probe = connection.health.probed_at is not None
            self._probe(connection)
            # A BEAM node's `net_kernel` does not reply while it resolves another node's host name.
            if has_unanswered_probe and connection.capabilities.is_beam:
                connection.writer.send(
                    frame(self.kernel.make_runtime_probe(connection.capabilities.agreed))
                )

    def probe(self, node: NodeName) -> None:
        """Ask a connected node for a reply, unless an earlier probe is unanswered."""
        connection = self.peers.get(node)
        if connection is not None and connection.health.probed_at is None:
            self._probe(connection)

    async def ping(self, connection: Connection) -> None:
        """Send a probe, and wait for its reply. Some peers never reply, so this needs a timeout."""
        answered = trio.Event()
        reference = self._identifiers.make_reference()
        try:
            if not connection.capabilities.is_foreign:
                flags = connection.capabilities.agreed
                connection.writer.send(
                    frame(self.kernel.make_probe(reference, answered.set, flags))
                )
            await answered.wait()
        finally:
            self.kernel.forget(reference)

    def unanswered_since(self, node: NodeName) -> float | None:
        """Return when the oldest unanswered probe was sent to a node, if there is one."""
        connection = self.peers.get(node)
        return None if connection is None else connection.health.probed_at

    def was_closed_by_us(self, node: NodeName) -> bool:
        """Return whether this node, rather than the peer or the network, ended their connection."""
        if self.peers.get(node) is not None:
            return False  # The recorded reason is that of an earlier connection.
        return self.peers.down_reasons.get(node) == "closed_by_us"

    def _probe(self, connection: Connection) -> None:
        if connection.probe is None or connection.capabilities.is_foreign:
            return

        on_reply = partial(self._handle_probe_reply, connection)
        request = self.kernel.make_probe(connection.probe, on_reply, connection.capabilities.agreed)
        # The probe can overtake a queued message, and the replies to two probes look the same.
        if not connection.waiting_bytes and connection.health.probed_at is None:
            connection.has_probed_messages = connection.has_unprobed_messages
            connection.has_unprobed_messages = False
            connection.probed_bytes = connection.writer.accepted_bytes()
        connection.health.record_probe_sent(trio.current_time())
        connection.writer.send(frame(request))
        connection.detector.record_probe()

    def _handle_probe_reply(self, connection: Connection) -> None:
        now = trio.current_time()
        connection.health.record_own_delay(now, self.check_due_at)
        connection.has_probed_messages = False
        connection.confirmed_bytes = connection.probed_bytes
        round_trip_time = connection.health.record_probe_reply(now)
        if round_trip_time is not None:
            self._on_probe_reply(round_trip_time)
        self._mark_responsive(connection)

    def _handle_incoming_probe(self, peer: NodeName) -> None:
        """Mark the peer as responsive, because every node that sends probes also answers them."""
        connection = self.peers.get(peer)
        # Foreign nodes are never probed.
        if connection is not None and not connection.capabilities.is_foreign:
            self._mark_responsive(connection)

    def _mark_responsive(self, connection: Connection) -> None:
        """Record that the peer answers probes.

        This is remembered for later connections to the same incarnation of the peer.
        """
        connection.detector.answers_probes = True
        self._responsive_peers[connection.peer.name] = connection.peer.creation


_shared_timers: dict[tuple[trio.lowlevel.TrioToken, float], trio.Event] = {}


async def _sleep_on_shared_timer(deadline: float) -> None:
    """Sleep until ``deadline``, sharing one timer with the other nodes of this event loop.

    Timers are shared because a timer usually costs more than checking a node's connections.
    """
    key = (trio.lowlevel.current_trio_token(), deadline)
    while key in _shared_timers:
        await _shared_timers[key].wait()
        if trio.current_time() >= deadline:
            return
        # The node that owned the timer was closed, so another node must take it over.

    _shared_timers[key] = trio.Event()
    try:
        await trio.sleep_until(deadline)
    finally:
        _shared_timers.pop(key).set()


def _send_eof(stream: trio.abc.Stream) -> bool:
    """Shut down the sending half of the stream's socket. Return False if that is not possible."""
    stream = getattr(stream, "transport_stream", stream)  # Unwrap TLS.
    if isinstance(stream, trio.SocketStream):
        with suppress(OSError):
            stream.socket.shutdown(trio.socket.SHUT_WR)
            return True
    return False
