"""Dials missing members, and prevents overlapping partitions.

When a BEAM node loses its connection to another node, it reports this to all members, and they
disconnect from the lost node too. A Python member forwards and obeys such reports. It never reports
a loss itself, because that would remove a healthy BEAM node from the cluster.

If this member cannot connect to a node that the others know, it would join the cluster and be
removed again in an endless loop. To avoid that, it *isolates* itself: it disconnects from all
members, and shares no names until it can connect to that node.
"""

import logging
import math
import random
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple

import trio

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.errors import PeerUnreachable
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.rates import backoff
from barnacle_trio._beam.connections.dial import proves_exit
from barnacle_trio._owners.context import NodeContext
from barnacle_trio.etf import Atom
from .merging import MergeCoordinator
from .messages import LostConnection, RemoveConnection

logger = logging.getLogger("barnacle_trio.node")

# Seconds that a peer has to report whether it can connect to another node.
REMOTE_CONNECT_TIMEOUT = 5.0
# Seconds for which no member is dialled after this node has disconnected from one. The members are
# still forwarding the report of the lost connection, and would disconnect this node again.
DIAL_COOLDOWN = 0.5
# Seconds after which an isolated member tries to rejoin.
ISOLATION_DURATION = 300.0

# Bounds, in seconds, of the exponential backoff between two dials of a member.
INITIAL_DIAL_DELAY = 0.25
MAX_DIAL_DELAY = 30.0
# Seconds after which dialling stops. A barnacle or the other node must then reconnect.
DIAL_GIVE_UP_TIME = 600.0
# Seconds without a disconnect after which a member's backoff is reset.
BACKOFF_RESET_TIME = 300.0
# Failed dials after which an introduced member is logged as unreachable. They take about 12 s,
# which is longer than the default grace period of a draining node.
FAILURES_BEFORE_WARNING = 7
# Seconds of failed dials after which a member counts as unreachable from this node.
UNREACHABLE_TIMEOUT = 10.0
MAX_CONCURRENT_DIALS = 1000

# Seconds for which a report of a lost connection is remembered.
LOSS_RETENTION = 3600.0
# The limit on remembered reports. The oldest is evicted first.
MAX_LOSS_REPORTS = 10_000
# For this many seconds after two other nodes lose their connection to each other, this node dials
# the one with the smaller name first.
DIAL_ORDER_WINDOW = 10.0

PONG = Atom("pong")


class _Disconnects(NamedTuple):
    """How often a member has disconnected recently, and when it last did."""

    times: int = 0
    last_at: float = 0.0


class PartitionGuard:
    """Decides which members this node may be connected to, and dials them."""

    def __init__(
        self,
        context: NodeContext,
        local_name: NodeName,
        merges: MergeCoordinator,
        send: Callable[[NodeName, LostConnection | RemoveConnection], None],
    ) -> None:
        self._local_name = local_name
        self._merges = merges
        self._send = send
        self._peers = context.peers
        self._call = context.call
        self._connect = context.connect
        self._nursery = context.nursery
        self._record_event = partial(context.record_event, level=logging.WARNING)

        self._losses = LossHistory(local_name)
        self._disconnects: BoundedDict[NodeName, _Disconnects] = BoundedDict(MAX_CONCURRENT_DIALS)
        # The members that are being dialled. Setting the event resets the backoff.
        self._dialling: dict[NodeName, trio.Event] = {}
        self._last_dial_failed: set[NodeName] = set()
        self.exited: set[NodeName] = set()  # those that a dial has shown to be gone
        self._cooldown_until = -math.inf

        # The unreachable member because of which this node is isolated, if any.
        self._isolated_by: NodeName | None = None
        # The members that offered to merge, and were told that this node is a guest.
        self.declined_merges: set[NodeName] = set()
        # The time at which `on_timer` must be called.
        self.next_deadline = math.inf

    def isolation_reason(self) -> str | None:
        """Return why this node is isolated, or None if it is not."""
        if self._isolated_by is None:
            return None
        return (
            f"{self._isolated_by} cannot be reached from here, although the other nodes with "
            "global names are connected to it. This node does not share the names until that is "
            "fixed: check its cookie, allow= and the firewall"
        )

    @property
    def is_isolated(self) -> bool:
        return self._isolated_by is not None

    def peer_up(self, peer: NodeName) -> None:
        self._last_dial_failed.discard(peer)
        if peer == self._isolated_by:
            self._rejoin()

    def on_timer(self) -> None:
        if trio.current_time() >= self.next_deadline:
            self._rejoin()

    def _rejoin(self) -> None:
        """End this node's isolation, and reconnect to the members to share names again."""
        self._isolated_by = None
        self.next_deadline = math.inf

        # Only a new connection starts a merge, so reconnect to all nodes that take us for a guest.
        # That includes BEAM nodes that already knew us, and therefore never offered to merge.
        beam_nodes = {
            conn.peer.name for conn in self._peers if conn.capabilities.is_beam and not conn.hidden
        }
        self.reconnect(self.declined_merges | beam_nodes)
        self.declined_merges.clear()

        # Two isolated members have offered each other no merge, so make up for that now.
        for connection in tuple(self._peers):
            if connection.capabilities.runs_library and not connection.hidden:
                peer = connection.peer.name
                if peer in self._merges.absent():
                    self._merges.forget(peer)  # It may have isolated itself since its introduction.
                self._merges.peer_up(peer, is_beam=False)

    # -- messages from other members --------------------------------------------------------------

    def on_lost_connection(self, loss: LostConnection) -> None:
        """Forward a report of a lost connection, and ask the lost node to disconnect from us.

        If this node is itself the lost node, the node that reported the loss is asked instead.
        """
        if not self._losses.record(loss, trio.current_time()):
            return

        for peer in self._merges.members():
            if peer != loss.node:
                self._send(peer, loss)

        target = loss.node if loss.other == self._local_name else loss.other
        if self._merges.is_member(target):
            self._send(target, RemoveConnection(self._local_name))
            self._merges.expect_disconnect(target)
            reason = _describe_loss(loss.node, loss.other)
            text = f"asked {target} to disconnect from this node: {reason}"
            self._record_event("removed", text=text, peer=target)

    def on_remove_connection(self, peer: NodeName, request: RemoveConnection) -> None:
        """Disconnect from a member at its request."""
        connection = self._peers.get(peer)
        if connection is None or connection.sent_goodbye or request.node != peer:
            return

        reporter = self._losses.last_to_lose_us()
        text = f"{peer} asked this node to disconnect"
        if reporter is not None:
            text += f": {_describe_loss(reporter, self._local_name)}"
        self._record_event("expelled", text=text, peer=peer)

        unreachable = self._merges.absent() & self._last_dial_failed
        if reporter is not None and reporter in unreachable:
            self._isolate(reporter)
        else:
            self.reconnect([peer])

    # -- unreachable members ----------------------------------------------------------------------

    async def _on_unreachable(self, node: NodeName) -> None:
        """Stop sharing names if ``node`` is unreachable from here but not from a BEAM member.

        Of two members that cannot reach each other, only the one with the greater name isolates
        itself in this way.
        """
        await trio.lowlevel.checkpoint()
        beam_nodes = [conn.peer.name for conn in self._peers if conn.capabilities.is_beam]
        beam_members = [name for name in beam_nodes if name in self._merges.known]
        if node >= self._local_name or self.is_isolated or not beam_members:
            return

        reply = await self._try_call(beam_members[0], "net_adm", "ping", node)
        if reply is not PONG:
            return

        # A ping waits for a frozen node, so the node may have returned since our last dial failed.
        try:
            await self._connect(node)
        except Exception:
            if self._peers.get(node) is None and not self.is_isolated:
                self._isolate(node)

    def _isolate(self, unreachable: NodeName) -> None:
        self._isolated_by = unreachable
        self.next_deadline = trio.current_time() + ISOLATION_DURATION

        text = self.isolation_reason() or ""
        self._record_event("apart", level=logging.ERROR, text=text, peer=unreachable)
        self.reconnect(self._merges.members())

    def reconnect(self, nodes: Iterable[NodeName]) -> None:
        """Close the connections to these members simultaneously, and dial them again."""
        self._cooldown_until = trio.current_time() + DIAL_COOLDOWN
        for node in nodes:
            connection = self._peers.get(node)
            self._merges.forget(node)
            if connection is not None:
                connection.close("lost")
                self.redial(node)

    async def check_dial(self, node: NodeName) -> None:
        """Raise `PeerUnreachable` if ``node`` must not be dialled at the moment.

        If this node connected to two members that cannot reach each other, no name could be
        registered in the cluster.
        """
        await trio.sleep_until(self._cooldown_until)

        for other, dial_other_first in self._losses.separated_from(node, trio.current_time()):
            connection = self._peers.get(other)
            if connection is None:
                if dial_other_first:
                    raise PeerUnreachable(
                        f"{node} lost its connection to {other}, which must be dialled first"
                    )
            elif connection.capabilities.is_beam:
                if await self._try_call(other, "net_kernel", "connect_node", node) is not True:
                    raise PeerUnreachable(
                        f"not dialling {node}, because {other} cannot connect to it, and this "
                        f"node shares global names with {other}"
                    )
                self._losses.forget(node, other)

    async def _try_call(self, peer: NodeName, module: str, function: str, node: NodeName) -> Any:
        """Call ``module:function(node)`` on a peer. Returns None on an error or a timeout."""
        try:
            with trio.move_on_after(REMOTE_CONNECT_TIMEOUT):
                return await self._call(peer, module, function, (Atom(node),))
        except Exception as error:  # A bad reply from a peer must not crash this node.
            logger.debug("[%s] could not check its connection to %s: %r", peer, node, error)
            await trio.lowlevel.checkpoint()
        return None

    # -- dialling ---------------------------------------------------------------------------------

    def redial(self, node: NodeName) -> None:
        """Dial a member after an unintended disconnect."""
        now = trio.current_time()
        previous = self._disconnects.get(node, _Disconnects())
        is_recent = now - previous.last_at < BACKOFF_RESET_TIME
        times = previous.times + 1 if is_recent else 1
        self._disconnects[node] = _Disconnects(times, now)

        # Back off, because repeated disconnects may be deliberate.
        self.dial(node, backoff_level=times)

    def dial(
        self, node: NodeName, introduced_by: NodeName | None = None, *, backoff_level: int = 0
    ) -> None:
        """Dial a member in the background, until it connects or `DIAL_GIVE_UP_TIME` has passed."""
        if node in self._dialling:
            self._dialling[node].set()
            self.exited.discard(node)  # It may have restarted.
            return

        is_connected = self._peers.get(node) is not None
        is_closing = self._nursery.cancel_scope.cancel_called
        if is_connected or is_closing or len(self._dialling) >= MAX_CONCURRENT_DIALS:
            return

        self._dialling[node] = trio.Event()
        self._nursery.start_soon(
            self._dial_loop, node, backoff_level, introduced_by, name=f"connect member {node}"
        )

    async def _dial_loop(
        self, node: NodeName, backoff_level: int, introduced_by: NodeName | None
    ) -> None:
        await trio.lowlevel.checkpoint()
        started_at = trio.current_time()
        failures = 0
        try:
            while trio.current_time() < started_at + DIAL_GIVE_UP_TIME:
                with trio.move_on_after(_dial_delay(backoff_level + failures)):
                    await self._dialling[node].wait()

                    # `dial` was called again, so start over with a short delay.
                    self._dialling[node] = trio.Event()
                    backoff_level = 1
                    failures = 0
                    started_at = trio.current_time()
                    await trio.sleep(_dial_delay(backoff_level))

                if self._peers.get(node) is not None:
                    return

                try:
                    await self._connect(node)
                    return
                except trio.ClosedResourceError:
                    return  # This node was closed.
                except Exception as error:
                    # An error from the user's `allow=` function must not crash the node. Even a
                    # refusal is retried, as the peer may not have noticed the disconnect yet.
                    failures += 1
                    self._last_dial_failed.add(node)
                    if proves_exit(error):
                        self.exited.add(node)
                    should_warn = failures == FAILURES_BEFORE_WARNING and not self.is_isolated
                    if introduced_by and should_warn:
                        logger.warning(
                            "[%s] cannot be reached, although %s is connected to it: until "
                            "that is fixed, the two may know different global names. %s",
                            node,
                            introduced_by,
                            error,
                        )
                    if trio.current_time() >= started_at + UNREACHABLE_TIMEOUT:
                        await self._on_unreachable(node)
        finally:
            del self._dialling[node]
            self.exited.discard(node)
            if trio.current_time() >= started_at + DIAL_GIVE_UP_TIME:
                self._last_dial_failed.discard(node)


def _dial_delay(backoff_level: int) -> float:
    """Return the seconds to wait before a dial, with jitter. Level 0 means no delay."""
    limit = backoff(backoff_level, INITIAL_DIAL_DELAY, MAX_DIAL_DELAY) if backoff_level else 0.0
    return limit * random.uniform(0.5, 1)


def _describe_loss(node: NodeName, other: NodeName) -> str:
    return f"{node} has lost the connection to {other}"


class _LossReport(NamedTuple):
    loss: LostConnection
    received_at: float


class LossHistory:
    """Remembers which pairs of nodes have recently lost their connection."""

    def __init__(self, local_name: NodeName) -> None:
        self._local_name = local_name
        # The latest report for each (reporting node, lost node).
        self._reports: BoundedDict[tuple[NodeName, NodeName], _LossReport] = BoundedDict(
            MAX_LOSS_REPORTS
        )
        # The time of the latest report for each pair that may still be disconnected.
        self._separated: BoundedDict[frozenset[NodeName], float] = BoundedDict(MAX_LOSS_REPORTS)

    def record(self, loss: LostConnection, now: float) -> bool:
        """Record a report, and return False if it is a duplicate or outdated."""
        pair = (loss.node, loss.other)
        report = self._reports.get(pair)
        if report is not None:
            same_incarnation = report.loss.creation == loss.creation
            if same_incarnation and report.loss.number >= loss.number:
                return False

        self._reports[pair] = _LossReport(loss, now)
        self._separated[frozenset(pair)] = now

        while now - next(iter(self._reports.values())).received_at > LOSS_RETENTION:
            self._reports.popitem(last=False)
        while now - next(iter(self._separated.values())) > LOSS_RETENTION:
            self._separated.popitem(last=False)
        return True

    def last_to_lose_us(self) -> NodeName | None:
        """Return the node that most recently reported losing its connection to this node."""
        for reporter, lost_node in reversed(self._reports):
            if lost_node == self._local_name:
                return reporter
        return None

    def separated_from(self, node: NodeName, now: float) -> Iterator[tuple[NodeName, bool]]:
        """Yield ``(other, dial_first)`` for each node that may be unable to reach ``node``.

        ``dial_first`` is true if this node must connect to ``other`` before it dials ``node``.
        """
        for pair, lost_at in tuple(self._separated.items()):
            if node in pair and self._local_name not in pair and len(pair) == 2:
                [other] = pair - {node}
                yield other, other < node and now - lost_at < DIAL_ORDER_WINDOW

    def forget(self, node: NodeName, other: NodeName) -> None:
        """Record that two nodes are connected again."""
        self._separated.pop(frozenset((node, other)), None)
