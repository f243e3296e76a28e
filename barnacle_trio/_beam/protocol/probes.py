"""Failure detection: when to send ticks and probes, and when a peer counts as failed.

This module does no I/O. The caller reports events to a `FailureDetector`, advances its
`DetectorClock`, and asks which actions are due. Only the time during which this process was running
counts as silence. So an event loop that was delayed (stopped, starved of CPU, or suspended with the
machine) reads the data in its sockets before it declares any peer failed.

A tick is an empty keepalive frame. A probe is a ping request, to which the peer replies.
"""

import enum
import math
from collections.abc import Callable
from enum import auto
from typing import Any, NamedTuple

from barnacle_trio._base.names import NodeName
from barnacle_trio.etf import Atom, Pid, Reference
from . import control
from .control import GEN_CALL, NOTSUP, Identifiers, reply_to
from .frames import UNFRAGMENTED_FLAGS

# Seconds without a write after which a tick is sent. Tick times are not negotiated ("Distribution
# Protocol", kernel's ``net_ticktime``), so ticks must be frequent enough for every peer. A peer
# whose ``net_ticktime`` is 8 s disconnects after 6 to 10 s without data.
TICK_AFTER = 2.0
# Nodes of this library need fewer ticks, because they send a probe before they disconnect a peer.
TICK_PYTHON_AFTER = 3.0
# Seconds of silence after which a peer is probed. This is also the time between further probes.
PROBE_AFTER = 4.0
# In the middle of a frame, a peer must send `STALL_BYTES` in every `STALL_WINDOW` seconds.
# Otherwise it could occupy memory indefinitely.
STALL_WINDOW = 60.0
STALL_BYTES = 64 * 1024


class Due(enum.Flag):
    """The actions that are due for a connection. On ``SILENT`` or ``STALLED``, it is closed."""

    NOTHING = 0
    TICK = auto()
    PROBE = auto()
    SILENT = auto()
    STALLED = auto()


class Timeouts(NamedTuple):
    """How long a peer may be silent, in seconds.

    ``failure_timeout`` applies to a peer whose current incarnation has answered a probe, and to a
    peer whose host has stopped acknowledging TCP data. For other peers, such as C nodes, which are
    not probed, only ``net_ticktime`` applies, as in Erlang/OTP. If ``failure_timeout`` is infinite,
    ``net_ticktime`` applies to all peers.
    """

    failure_timeout: float = 10.0
    net_ticktime: float = 60.0
    python: bool = False  # whether the peer is a node of this library

    @property
    def interval(self) -> float:
        """The seconds between two periodic checks of the connections."""
        return min(0.5, self.failure_timeout / 10, self.net_ticktime / 16)

    @property
    def tick_after(self) -> float:
        """How many seconds may pass without a write before a keepalive tick is sent."""
        default = TICK_PYTHON_AFTER if self.python else TICK_AFTER
        # The host of a peer that is not probed must acknowledge a tick within `failure_timeout`.
        return min(default, self.net_ticktime / 4, self.probe_after)

    @property
    def probe_after(self) -> float:
        """How many seconds a peer may be silent before it is probed."""
        if math.isinf(self.failure_timeout):
            # Without probes, an idle peer with a longer tick time would be silent for too long.
            return self.net_ticktime / 4
        return min(PROBE_AFTER, self.failure_timeout * 0.4)

    @property
    def shortest(self) -> float:
        """The shortest silence, in seconds, after which a peer may be probed or disconnected."""
        return min(self.probe_after, self.failure_timeout, self.net_ticktime)


class DetectorClock:
    """The time source that the failure detectors of a node share.

    ``now`` counts all elapsed seconds. ``running_time`` leaves out the time during which this
    process was stopped or blocked.
    """

    def __init__(self, interval: float) -> None:
        self.now = 0.0
        self.running_time = 0.0
        self._interval = interval

    def advance(self, elapsed: float) -> None:
        """Advance the clock by ``elapsed``, the seconds since the connections were last checked."""
        self.now += elapsed
        # Any time beyond two check intervals means that this process was delayed.
        self.running_time += min(elapsed, 2 * self._interval)


class FailureDetector:
    """Tracks the activity on one connection, and decides when to tick, probe or disconnect."""

    def __init__(self, timeouts: Timeouts, clock: DetectorClock) -> None:
        self._timeouts = timeouts
        self._clock = clock
        # Whether the peer is known to answer probes, so that ``failure_timeout`` applies.
        self.answers_probes = False

        # These times are based on `clock.running_time`.
        self._last_heard_at = clock.running_time
        self._last_probe_at = clock.running_time
        self._window_started_at = clock.running_time
        # These times are based on `clock.now`.
        self._last_write_at = clock.now
        self._nothing_due_until = 0.0

        self._window_bytes = 0  # received in the current `STALL_WINDOW`
        self._last_acked_bytes: int | None = None

    @property
    def silence(self) -> float:
        """Seconds since the peer last showed activity, counted while this process was running."""
        return self._clock.running_time - self._last_heard_at

    @property
    def outage_limit(self) -> float:
        """The seconds after which the peer counts as failed if its host is unreachable."""
        timeout = self._timeouts.failure_timeout
        return timeout if math.isfinite(timeout) else self._timeouts.net_ticktime

    @property
    def contact_limit(self) -> float:
        """The seconds without any packet that neither an idle link nor a short freeze explains."""
        return self.outage_limit + self._timeouts.tick_after + 2 * self._timeouts.interval

    def record_read(self, size: int) -> None:
        self._last_heard_at = self._clock.running_time
        self._window_bytes += size

    def record_write(self) -> None:
        self._last_write_at = self._clock.now

    def record_probe(self) -> None:
        self._last_probe_at = self._clock.running_time

    def can_skip_check(self) -> bool:
        """Return whether it is too early for any tick, probe or timeout to be due.

        Call this only while no frame is being sent or received on the connection.
        """
        # Bytes acknowledged up to now must not count as activity during a later write.
        self._last_acked_bytes = None
        return self._clock.now < self._nothing_due_until

    def due(
        self,
        *,
        acked_bytes: int | None = None,
        seconds_since_ack: Callable[[], float | None] = lambda: None,
        in_frame: bool = False,
    ) -> Due:
        """Return the actions that are due now: a tick, a probe, or closing the connection.

        Args:
          acked_bytes: the total bytes that the peer's kernel has acknowledged. Pass it only while a
            write is blocked, because the kernel of a frozen process keeps acknowledging data until
            its buffers are full.
          seconds_since_ack: returns the time since the peer's kernel last acknowledged anything.
            Ticks always give a reachable kernel something to acknowledge, so a long time means that
            the host or the network has failed, whether or not the peer answers probes.
          in_frame: whether the peer has started a frame and not yet completed it.
        """
        timeouts = self._timeouts
        clock = self._clock

        if acked_bytes is not None and self._last_acked_bytes not in (None, acked_bytes):
            self._last_heard_at = clock.running_time
        self._last_acked_bytes = acked_bytes

        silence = self.silence
        until_tick = self._last_write_at + timeouts.tick_after - clock.now
        due = Due.TICK if until_tick <= 0 else Due.NOTHING
        is_stalled = self._check_stalled(in_frame)
        if silence < timeouts.shortest and not is_stalled:  # This is the common case.
            self._nothing_due_until = clock.now + min(timeouts.shortest - silence, until_tick)
            return due

        if silence >= self._silence_limit() or self._is_host_unreachable(seconds_since_ack):
            due |= Due.SILENT
        elif is_stalled:
            due |= Due.STALLED

        since_probe = clock.running_time - self._last_probe_at
        if min(silence, since_probe) >= timeouts.probe_after:
            due |= Due.PROBE
        return due

    def _is_host_unreachable(self, seconds_since_ack: Callable[[], float | None]) -> bool:
        timeout = self._timeouts.failure_timeout
        return self.silence >= timeout and (seconds_since_ack() or 0.0) >= timeout

    def _check_stalled(self, in_frame: bool) -> bool:
        """Return whether the peer, in mid-frame, sent less than `STALL_BYTES` in `STALL_WINDOW`.

        A new window starts when the current one has ended, or when no frame is incomplete.
        """
        now = self._clock.running_time
        if in_frame and now - self._window_started_at < STALL_WINDOW:
            return False

        is_stalled = in_frame and self._window_bytes < STALL_BYTES
        self._window_started_at = now
        self._window_bytes = 0
        return is_stalled

    def _silence_limit(self) -> float:
        if self.answers_probes and math.isfinite(self._timeouts.failure_timeout):
            return self._timeouts.failure_timeout
        return self._timeouts.net_ticktime


NET_KERNEL = Atom("net_kernel")
# The registered name that receives goodbyes and status requests. BEAM nodes drop such messages.
SERVICE_NAME = Atom("barnacle_trio")
DRAINING = Atom("draining")
LEAVING = Atom("leaving")
CRASHED = Atom("crashed")
IS_AUTH = Atom("is_auth")
_UNDEFINED = Atom("undefined")

_MAX_PENDING_PROBES = 100_000


class NetKernel:
    """Builds liveness probes and answers them, as Erlang's ``net_kernel`` process does.

    A visible node must answer, or ``net_adm:ping`` would hang on other nodes. ``on_probe`` is
    called with the name of every peer that probes this node.
    """

    def __init__(self, identifiers: Identifiers, on_probe: Callable[[NodeName], None]) -> None:
        self.node = identifiers.node
        self.pid = identifiers.make_pid()
        self._make_reference = identifiers.make_reference
        self._on_probe = on_probe
        self._reply_callbacks: dict[Reference, Callable[[], None]] = {}

    def make_probe(
        self, reference: Reference, on_reply: Callable[[], None], agreed: int = UNFRAGMENTED_FLAGS
    ) -> bytes:
        """Encode a liveness probe, which is the same request that ``net_adm:ping`` sends.

        ``on_reply`` is called for every reply with this reference, until `forget` is called.
        """
        if len(self._reply_callbacks) < _MAX_PENDING_PROBES:
            self._reply_callbacks[reference] = on_reply

        request = (GEN_CALL, (self.pid, reference), (IS_AUTH, self.node))
        return bytes(control.encode(control.RegSend(self.pid, NET_KERNEL, request), agreed))

    def make_runtime_probe(self, agreed: int = UNFRAGMENTED_FLAGS) -> bytes:
        """Encode a signal that the BEAM runtime answers even while its ``net_kernel`` is busy."""
        # No process can be registered as `undefined`, so this monitor fires immediately. The reply
        # counts as activity, and is otherwise ignored.
        reference = self._make_reference()
        return bytes(control.encode(control.Monitor(self.pid, _UNDEFINED, reference), agreed))

    def forget(self, reference: Reference) -> None:
        """Stop waiting for replies to the probes with this reference."""
        self._reply_callbacks.pop(reference, None)

    def make_drain_notice(self, agreed: int) -> bytes:
        """Encode the message which announces that this node finishes its calls, and then leaves."""
        notice = control.RegSend(self.pid, SERVICE_NAME, (DRAINING, self.node))
        return bytes(control.encode(notice, agreed))

    def make_goodbye(self, agreed: int = UNFRAGMENTED_FLAGS, *, crashed: bool = False) -> bytes:
        """Encode the message which announces that this node is leaving."""
        detail = CRASHED if crashed else self.node
        goodbye = control.RegSend(self.pid, SERVICE_NAME, (LEAVING, detail))
        return bytes(control.encode(goodbye, agreed))

    def handle_reply(self, payload: Any) -> None:
        """Handle a message sent to `pid`. If it answers a probe, call that probe's callback."""
        match payload:
            case (Reference() as reference, Atom("yes")) if reference in self._reply_callbacks:
                self._reply_callbacks[reference]()

    def handle_request(self, peer: NodeName, payload: Any) -> control.Message | None:
        """Return the reply to a message for `NET_KERNEL`, or None if it needs no reply."""
        match payload:
            case (Atom("$gen_call"), (Pid() as caller, tag), (Atom("is_auth"), _)):
                self._on_probe(peer)
                return reply_to(self.pid, caller, tag, Atom("yes"))
            case (Atom("$gen_call"), (Pid() as caller, tag), _):
                return reply_to(self.pid, caller, tag, (Atom("error"), NOTSUP))
        return None
