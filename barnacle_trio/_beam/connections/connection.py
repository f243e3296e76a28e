"""An established connection to a peer: reading frames, tracking its health, and closing it."""

import logging
import math
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

import trio

from barnacle_trio._base.errors import RemoteProtocolError
from barnacle_trio._base.net.host_loop import host_loop, read_via_host_loop, socket_watcher
from barnacle_trio._base.soon import Soon, current_soon
from barnacle_trio._beam.protocol.fragments import FRAGMENT_FRAME_SIZE, Reassembly
from barnacle_trio._beam.protocol.frames import TICK, Flag, FrameDecoder
from barnacle_trio._beam.protocol.probes import Due, FailureDetector
from barnacle_trio._core.transport import PeerDownReason
from barnacle_trio.etf import Atom, Limits, Reference
from .capabilities import Capabilities
from .handshake import Identity
from .health import Health
from .network import (
    SocketWriter,
    acked_bytes,
    endpoints,
    receive,
    retransmit_count,
    seconds_since_ack,
)
from .retransmission import RetransmissionCap
from .tls_records import TlsRecords
from .tls_stream import TlsStream
from .writer import Writer

logger = logging.getLogger("barnacle_trio.node")

RECEIVE_SIZE = 64 * 1024  # bytes requested by a normal read
FRAGMENTS_PER_READ = 8  # in the middle of a large message
MAX_RECEIVE_SIZE = 1024 * 1024  # bytes requested by a read in the middle of a large frame
MAX_CONTROL_BYTES = 64 * 1024  # the size by which a frame may exceed the limit for its payload

# After a write fails, the connection is still read for this many seconds.
READ_GRACE_PERIOD = 1.0
# The same for a socket, whose reads end by themselves. A busy program needs long to reach that end,
# and the peer counts the data as delivered.
SOCKET_READ_GRACE_PERIOD = 60.0

# A read with at least this many messages is a burst, whose replies are batched. A single caller
# causes up to three messages per read: the end of its previous call, and the monitor signal and the
# request of its next call.
MIN_BURST_MESSAGES = 4

# TCP transmits this many bytes without waiting for an acknowledgement: its initial window is ten
# segments (RFC 6928).
INITIAL_WINDOW_BYTES = 14_000

# Every fragment of a message except the first starts with these bytes.
CONTINUATION_PREFIX = b"\x83F"

# The same-host connections of all nodes in this process, by event loop, local and remote address.
_connections_by_endpoints: dict[tuple[trio.lowlevel.TrioToken, Any, Any], Connection] = {}


class Receiver(Protocol):
    """Handles the data from a peer. Raising `RemoteProtocolError` closes the connection."""

    def on_data(self, connection: Connection, data: bytes, /) -> int:
        """Handle any number of frames at the start of ``data``, and return the bytes consumed."""

    def on_frame(self, connection: Connection, frame: bytes | memoryview, /) -> None:
        """Handle one frame that `on_data` did not consume. Ticks are not passed on."""


class Connection:
    """A connection whose handshake is complete. `ConnectionManager` creates and runs it."""

    def __init__(
        self,
        stream: trio.abc.Stream,
        peer: Identity,
        *,
        agreed: Flag,
        hidden: bool,
        dialled: bool,
        detector: FailureDetector,
        limits: Limits,
        nursery: trio.Nursery,
        on_close: Callable[[Connection], None],
    ) -> None:
        self.stream = stream
        self.peer = peer
        self.hidden = hidden
        self.dialled = dialled
        self.detector = detector
        self.up_since = trio.current_time()
        self.pid_prefix = b"X" + Atom(peer.name).wire  # the start of the peer's encoded pids
        self.capabilities = Capabilities(offered=peer.flags, agreed=agreed)

        self._socket: SocketWriter | None = None
        if isinstance(stream, TlsStream):
            self._socket = stream.detach_records()
        elif isinstance(stream, trio.SocketStream):
            self._socket = SocketWriter(stream)

        self._retransmission_cap: RetransmissionCap | None = None
        if self._socket is not None:
            sock = self._socket.stream.socket
            self._retransmission_cap = RetransmissionCap(sock, detector.outage_limit)

        self.writer = Writer(
            stream,
            self._socket,
            peer.name,
            detector,
            nursery,
            supports_fragments=self.capabilities.supports_fragments,
            close_connection=self.close,
            on_write_error=self._close_after_grace_period,
        )

        # Receiving.
        self.fragments = Reassembly(limits)
        self.received_messages = 0
        self.received_bytes = 0
        self._frames = FrameDecoder(max_frame=limits.max_bytes + MAX_CONTROL_BYTES)
        self._read_size = RECEIVE_SIZE
        self.next_drop_notice_at = -math.inf  # see `DropNotices`

        # Health.
        self.probe: Reference | None = None  # the reference that identifies our probes
        self.health = Health(self.up_since)
        # Whether the program has sent a message, other than a reply, since the last probe, and
        # whether it did so before a probe that is unanswered. Otherwise the peer has read them all.
        self.has_unprobed_messages = False
        self.has_probed_messages = False
        # `Writer.accepted_bytes` at the last probe, and at the last one that the peer has answered.
        self.probed_bytes = 0
        self.confirmed_bytes = 0
        self.is_local = False  # see `detect_local_peer`
        self._endpoints_key = (trio.lowlevel.current_trio_token(), *endpoints(stream))

        # Closing.
        self.reason: PeerDownReason | None = None  # None while the connection is open
        self.closed = trio.Event()
        self.peer_is_draining = False
        self.peer_said_goodbye = False
        self.peer_has_left = False  # whether it said goodbye, and not because of a crash
        self.has_lost_messages = False  # whether it closed while `Writer.has_undelivered` was true
        self.sent_goodbye = False
        self.had_protocol_error = False
        self._on_close = on_close
        self._cancel_scope = trio.CancelScope()

    @property
    def sent_messages(self) -> int:
        return self.writer.sent_messages

    @property
    def sent_bytes(self) -> int:
        return self.writer.sent_bytes

    @property
    def waiting_bytes(self) -> int:
        """The number of bytes in the send queue."""
        return self.writer.waiting_bytes

    @property
    def silence_s(self) -> float:
        """The number of seconds since the peer last showed activity."""
        return 0.0 if self.is_local else self.detector.silence

    @property
    def has_unconfirmed_messages(self) -> bool:
        """Whether the program has sent a message, other than a reply, since an answered probe."""
        return self.has_unprobed_messages or self.has_probed_messages

    @property
    def has_unconfirmed_burst(self) -> bool:
        """Whether the unconfirmed messages reach beyond the data that TCP transmits immediately."""
        if not self.has_unconfirmed_messages:
            return False
        return self.writer.tracked_bytes() - self.confirmed_bytes > INITIAL_WINDOW_BYTES

    @property
    def needs_confirmation(self) -> bool:
        """Whether a probe now could spare `Delivery` from waiting for a peer that is busy later."""
        if not self.has_unprobed_messages or self.capabilities.is_foreign:
            return False
        is_idle = self.health.probed_at is None and not self.waiting_bytes
        return is_idle and (self.capabilities.is_beam or self.has_unconfirmed_burst)

    @property
    def reports_acknowledgements(self) -> bool:
        """Whether this system can tell which of the written data the peer's host has."""
        # The peer has acknowledged the handshake, so 0 means that the counter is not implemented.
        return self._socket is None or bool(acked_bytes(self.stream))

    @property
    def sent_after_peer_closed(self) -> bool:
        """Whether the peer closed its socket before it had all the program's messages."""
        if self.reason != "lost" or self._socket is None:
            return False
        return self.has_lost_messages and self.has_unconfirmed_messages

    def detect_local_peer(self) -> None:
        """Set ``is_local`` on both ends of the connection if they run in the same event loop.

        Two such nodes cannot fail separately, so they need no ticks. In a program with a hundred
        idle nodes, ticks would be most of the work.
        """
        _connections_by_endpoints[self._endpoints_key] = self

        loop, local_address, remote_address = self._endpoints_key
        other_end = _connections_by_endpoints.get((loop, remote_address, local_address))
        if local_address and other_end is not None:
            self.is_local = True
            other_end.is_local = True

    def update_health(self, now: float) -> bool:
        """Update ``health``, and return whether the peer has become slow or has recovered."""
        retransmits = retransmit_count(self.stream)
        self.health.record_retransmits(now, retransmits, self.received_bytes, self.silence_s)
        return self.health.update(now, self.waiting_bytes, is_local=self.is_local)

    def close(self, reason: PeerDownReason) -> None:
        """Close the connection, and call ``on_close`` immediately. Later calls do nothing."""
        if self.reason is not None:
            return

        # Losing the connection is expected if this node has announced that it is leaving.
        if reason == "lost" and self.sent_goodbye:
            reason = "closed_by_us"

        self.writer.close()
        self.has_lost_messages = self.writer.has_undelivered()
        if self._retransmission_cap is not None:
            self._retransmission_cap.prepare_close()
        self.reason = reason
        self._cancel_scope.cancel(f"connection closed: {reason}")
        self._on_close(self)

    def _close_after_grace_period(self) -> None:
        """Close the connection some time after a failed write.

        Reading continues until then, because replies may still be in the socket.
        """
        period = READ_GRACE_PERIOD if self._socket is None else SOCKET_READ_GRACE_PERIOD
        self._cancel_scope.deadline = trio.current_time() + period

    def check(self) -> Due:
        """Run the periodic check of this connection, and return the actions that are due.

        This sends any deferred frames and a tick if one is due, and reacts to packet loss. The
        caller must handle the other actions: probing the peer, or closing the connection.
        """
        self.fragments.last_binary = None
        writer = self.writer
        writer.send_deferred()
        if self._retransmission_cap is not None:
            self._retransmission_cap.update(writer.sent_bytes)

        in_frame = self._frames.partial > 0
        if not in_frame and not writer.waiting_bytes and self.detector.can_skip_check():
            return Due.NOTHING

        if writer.is_writing:
            # While the peer is not reading, the kernel sends it window probes less and less often,
            # so the time since the last acknowledgement means nothing.
            due = self.detector.due(acked_bytes=acked_bytes(self.stream), in_frame=in_frame)
        else:
            since_ack = partial(seconds_since_ack, self.stream)
            due = self.detector.due(seconds_since_ack=since_ack, in_frame=in_frame)

        if due is not Due.NOTHING and Due.TICK in due:
            writer.send_tick()
        return due

    async def run(self, leftover: bytes, receiver: Receiver) -> None:
        """Read until the connection ends, then close the stream.

        ``leftover`` is the data that arrived together with the last handshake message. Afterwards,
        ``reason`` says why the connection ended.
        """
        try:
            with self._cancel_scope:
                try:
                    await self._read_loop(leftover, receiver)
                except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
                    if self._socket is not None:
                        self._socket.record_error(error.__cause__)
                except RemoteProtocolError as error:
                    self.had_protocol_error = True
                    logger.warning("[%s] %s; closing", self.peer.name, error)
        finally:
            _connections_by_endpoints.pop(self._endpoints_key, None)
            self.close("lost")
            try:
                await self.writer.wait_closed()  # noqa: ASYNC102 - shielded inside
                await trio.aclose_forcefully(self.stream)
            finally:
                self._free_buffers()
                self.closed.set()

    def _free_buffers(self) -> None:
        """Drop incomplete data, since references to a closed connection may remain."""
        self.fragments.clear()
        self._frames.clear()

    async def _read_loop(self, leftover: bytes, receiver: Receiver) -> None:
        handle_data = partial(self._handle_data, receiver, current_soon())
        handle_data(leftover)

        stream = self.stream if self._socket is None else self._socket.stream
        if isinstance(self._socket, TlsRecords):
            handle_data = partial(self._handle_records, self._socket, handle_data)
            handle_data(b"")  # Records may have arrived together with the handshake.

        host = host_loop.get() or socket_watcher.get()
        if host is not None and isinstance(stream, trio.SocketStream):
            fd = stream.socket.fileno()
            await read_via_host_loop(host, fd, lambda: self._read_size, handle_data)
            return

        while data := await receive(stream, self._read_size):
            handle_data(data)

    def _handle_records(
        self, records: TlsRecords, handle_data: Callable[[bytes], None], data: bytes
    ) -> None:
        # On a lossy link, a record can take longer than ``failure_timeout`` to arrive completely.
        self.detector.record_read(0)
        records.decrypt(handle_data, data)

    def _handle_data(self, receiver: Receiver, soon: Soon, data: bytes) -> None:
        decoder = self._frames
        messages_before = self.received_messages
        self.detector.record_read(len(data))
        self.received_bytes += len(data)

        in_frame = decoder.partial
        if data == TICK and not in_frame:
            return  # An idle connection receives little else.
        if in_frame:
            data = decoder.take_partial() + data
            in_frame = decoder.partial

        with soon:
            # The receiver's fast path can only start at a frame boundary.
            if data and not in_frame and self.reason is None:
                consumed = receiver.on_data(self, data)
                data = data[consumed:]
            if data:
                self._handle_frames(receiver, data)

            received = self.received_messages - messages_before
            self.writer.in_burst = received >= MIN_BURST_MESSAGES

    def _handle_frames(self, receiver: Receiver, data: bytes) -> None:
        # With a view, a fragment is copied only once: from ``data`` into its message.
        frames = self._frames.feed(memoryview(data)) if self.fragments else self._frames.feed(data)
        for frame in frames:
            if frame and self.reason is None:
                if frame[:2] != CONTINUATION_PREFIX:
                    self.received_messages += 1
                receiver.on_frame(self, frame)

        if self.is_local:
            self.fragments.last_binary = None  # No `check` would release it.

        missing = self._frames.partial
        if self.fragments:
            # If a read ends with a fragment, that fragment need not be joined from two reads.
            size = missing + FRAGMENTS_PER_READ * FRAGMENT_FRAME_SIZE
        else:
            size = max(missing, RECEIVE_SIZE)
        self._read_size = min(size, MAX_RECEIVE_SIZE)
