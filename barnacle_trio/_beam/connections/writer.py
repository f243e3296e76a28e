"""Writes the outgoing frames of a connection to its stream."""

import logging
import math
from collections.abc import Callable
from contextlib import nullcontext
from time import perf_counter

import trio

from barnacle_trio._base.platform.sockets import Write
from barnacle_trio._beam.protocol.fragments import FRAGMENT_SIZE, Parties
from barnacle_trio._beam.protocol.frames import TICK
from barnacle_trio._beam.protocol.probes import FailureDetector
from barnacle_trio._core.transport import PeerDownReason
from barnacle_trio.etf._encode import EncodedParts
from .network import SocketWriter
from .on_demand import TaskOnDemand
from .send_queue import HIGH_WATER, SendQueue

logger = logging.getLogger("barnacle_trio.node")

# Small frames are deferred up to this size, so that the peer can start on the first batch early.
MAX_DEFERRED_BYTES = 4096
# After this many seconds without a write, the next frame is written directly instead of queued.
DIRECT_WRITE_GAP = 50e-6
# Replies to a burst of incoming frames are deferred for this many seconds after the last write.
BURST_WRITE_GAP = 0.01


class Writer:
    """Decides when the frames for one peer are written, and writes them.

    Most frames are written directly by the task that sends them. The writer task takes over for
    data that the socket does not accept, for large messages, and for frames in quick succession.
    It keeps the queue until that is empty. At other times, the queue holds only *deferred* frames,
    which wait to share a write with a later one.

    The task is started on demand, because most connections in a large cluster never need it.

    The program's own messages are *tracked*, unlike calls and the library's signals: the writer
    knows whether the peer's host has them. See `_node/leaving/delivery.py`.

    Args:
      stream: the stream to the peer.
      socket: writes to the stream's socket, and encrypts if necessary. None for a stream in memory.
      peer: the name of the peer, for log messages.
      detector: is notified of every write.
      nursery: runs the writer task.
      supports_fragments: whether large messages can be sent to the peer in fragments.
      close_connection: is called if too much data is queued, or if the writer task crashes.
      on_write_error: is called when a write fails. The writer is closed by then.
    """

    def __init__(
        self,
        stream: trio.abc.Stream,
        socket: SocketWriter | None,
        peer: str,
        detector: FailureDetector,
        nursery: trio.Nursery,
        *,
        supports_fragments: bool,
        close_connection: Callable[[PeerDownReason], None],
        on_write_error: Callable[[], None],
    ) -> None:
        self._stream = stream
        self._socket = socket
        self._peer = peer
        self._detector = detector
        self._close_connection = close_connection
        self._on_write_error = on_write_error

        self.sent_messages = 0
        self.sent_bytes = 0
        self.in_burst = False  # set by the reader if its last read contained several messages

        self._queue = SendQueue(supports_fragments=supports_fragments)
        self._writing_bytes = 0  # have left the queue, but the stream has not accepted them yet
        self._last_write_at = 0.0
        self._closed = False

        self.is_tracking = True  # If false, no further message is tracked.
        # The value of `delivered_bytes` that covers the tracked messages that have left the queue.
        # It is infinite if one of them was discarded.
        self._tracked_end: float = 0

        self._task = TaskOnDemand(nursery, self._write_queue, f"write to {peer}")
        self._task_has_queue = False
        # The bytes that were deferred while the task has the queue. It leaves them there, or else a
        # deferred frame in each pass of the event loop would keep it writing them one by one.
        self._deferred_bytes = 0
        self._drained = trio.Event()
        self._has_capacity = trio.Event()

        self._tick_lock = nullcontext() if socket is None else socket.lock  # see `tick_from_thread`

    @property
    def waiting_bytes(self) -> int:
        """The number of bytes that are queued or being written."""
        return self._queue.size + self._writing_bytes

    @property
    def is_writing(self) -> bool:
        """Whether a write is unfinished."""
        return self._writing_bytes > 0

    def accepted_bytes(self) -> int:
        """Return how many bytes the stream has accepted. With TLS, these are encrypted bytes."""
        if self._socket is None:
            return self.sent_bytes - self._writing_bytes
        return self._socket.written_bytes

    def delivered_bytes(self) -> int:
        """Return how many bytes the peer's host has, as far as this system can tell."""
        return self.accepted_bytes() if self._socket is None else self._socket.delivered_bytes()

    def tracked_bytes(self) -> float:
        """Return about how many bytes the peer must read to have every tracked message."""
        if self._queue.has_tracked:
            return self.accepted_bytes() + self.waiting_bytes
        return self._tracked_end

    def has_undelivered(self) -> bool:
        """Return whether the peer's host lacks a tracked message. The socket must still be open."""
        if self._queue.has_tracked:
            return True
        return self._tracked_end > 0 and self._tracked_end > self.delivered_bytes()

    # -- sending ----------------------------------------------------------------------------------

    def send(self, frame: bytes) -> None:
        """Send a whole frame, including its length field. Frames are sent in order.

        The first frame after an idle period is written to the socket immediately. Frames that
        follow quickly, and replies to a burst of incoming messages, are joined into one write. If
        the queue becomes overfull, the connection is closed with the reason ``silent``.
        """
        if self._closed:
            return

        if not self._task_has_queue and self._socket is not None:
            now = perf_counter()
            gap = now - self._last_write_at
            if self.in_burst and gap < BURST_WRITE_GAP and self._can_defer(frame):
                self._queue.add_frame(frame)
                self._task.wake()
                return
            if self.in_burst or gap > DIRECT_WRITE_GAP:
                self._last_write_at = now
                self._write_directly(self._socket, frame, messages=1)
                return

        self._queue.add_frame(frame)
        self._hand_over()

    def try_send_frame(self, frame: bytes, is_tracked: bool = False) -> bool:
        """Send a small frame, unless the queue is full or holds a large message.

        This is the fast path. If it returns False, the caller must use `send_body` instead.
        """
        queue = self._queue
        if queue.bulk_bytes or queue.frame_bytes >= HIGH_WATER:
            return False

        if self._task_has_queue:
            queue.add_frame(frame)
            if is_tracked and self.is_tracking:  # This saves a call for each message of a burst.
                queue.tracked_frame_bytes = queue.frame_bytes
        else:
            self.send(frame)
            if is_tracked:
                self._track_last_frame()
        return True

    def defer_frame(self, frame: bytes, is_tracked: bool = False, *, soon: bool = True) -> bool:
        """Like `try_send_frame`, but let the frame share a write with the next one.

        If no other frame follows, the frame is written after other tasks have run. If ``soon`` is
        false, it waits for `send_deferred` instead.
        """
        if self._closed or self._queue.bulk_bytes or not self._can_defer(frame):
            return self.try_send_frame(frame, is_tracked)

        self._queue.add_frame(frame)
        if is_tracked:
            self._track_last_frame()
        if soon:
            self._task.wake()
        elif self._task_has_queue:
            self._deferred_bytes += len(frame)
        return True

    def send_deferred(self) -> None:
        """Send the frames that are still waiting to share a write with a later frame."""
        self._deferred_bytes = 0
        if self._task_has_queue or not self._queue.frame_bytes:
            return

        if self._socket is None:
            self._hand_over()
        else:
            self._write_directly(self._socket, b"", messages=0)

    def send_body(
        self, body: bytes | EncodedParts, parties: Parties, is_tracked: bool = False
    ) -> None:
        """Send an encoded signal of any size. See `SendQueue.add_body` for the order."""
        size = len(body)
        if size <= FRAGMENT_SIZE and not self._queue.bulk_bytes:
            self.send(size.to_bytes(4) + bytes(body))
        elif not self._closed:
            self._queue.add_body(body, parties, is_tracked and self.is_tracking)
            self._hand_over()
            return

        if is_tracked:
            self._track_last_frame()

    def send_tick(self) -> None:
        """Send a tick, unless other data is about to be written anyway."""
        if not self.waiting_bytes and not self._closed:
            self.sent_messages -= 1  # A tick does not count as a message.
            self.send(TICK)

    def tick_from_thread(self, write: Write) -> None:
        """Send a tick from another thread while the event loop is blocked.

        If a write is unfinished, this continues it instead. Queued frames are not sent. Every
        write takes the same lock, because the event loop may resume at any moment.
        """
        if self._socket is not None:
            with self._tick_lock:
                # Once the connection is closed, its descriptor may belong to another socket.
                if not self._closed:
                    self._socket.write_nowait(b"" if self._socket.unsent_size() else TICK, write)

    # -- waiting ----------------------------------------------------------------------------------

    def writable(self, size: int, parties: Parties) -> bool:
        """Return whether the queue has capacity for a signal of ``size`` bytes."""
        return self._queue.has_capacity(size, parties)

    async def wait_writable(self, size: int, parties: Parties) -> None:
        """Wait until `writable` is true for the signal, or the writer is closed."""
        while not self.writable(size, parties):
            await self._has_capacity.wait()
        await trio.lowlevel.checkpoint_if_cancelled()

    async def flush(self) -> None:
        """Wait until the kernel has accepted all queued data, or the writer is closed."""
        while self.waiting_bytes:
            self._hand_over()
            await self._drained.wait()
        await trio.lowlevel.checkpoint()

    # -- closing ----------------------------------------------------------------------------------

    def close(self) -> None:
        """Discard the unsent data, and all that is sent from now on."""
        if self._queue.has_tracked or self._tracked_end > self.accepted_bytes():
            self._tracked_end = math.inf

        with self._tick_lock:  # The descriptor must stay open until a tick has been written.
            self._closed = True
            if self._socket is not None:
                self._socket.unsent = b""

        self._queue.clear()
        self._writing_bytes = 0
        self._task_has_queue = False
        self._task.cancel()
        self._drained.set()
        self._has_capacity.set()

    async def wait_closed(self) -> None:
        """Wait until the writer task has ended after `close`. This cannot be cancelled."""
        await self._task.wait_cancelled()

    # -- tracking ---------------------------------------------------------------------------------

    def _track_last_frame(self) -> None:
        """Track the frame that has just been queued, written or discarded."""
        if not self.is_tracking:
            return

        if self._closed:
            self._tracked_end = math.inf
        elif self._queue.frame_bytes:
            self._queue.tracked_frame_bytes = self._queue.frame_bytes
        else:
            self._tracked_end = self._end_position(0)

    def _end_position(self, ignored_bytes: int) -> int:
        """See `SocketWriter.end_position`."""
        if self._socket is None:
            return self.sent_bytes - ignored_bytes
        return self._socket.end_position(ignored_bytes)

    # -- writing ----------------------------------------------------------------------------------

    def _can_defer(self, frame: bytes) -> bool:
        return self._queue.frame_bytes + len(frame) < MAX_DEFERRED_BYTES

    def _write_directly(self, socket: SocketWriter, data: bytes, *, messages: int) -> None:
        """Write the deferred frames, then ``data``. The task writes what the socket refuses."""
        tracked_end = 0
        if self._queue.frame_bytes:
            deferred = self._queue.take_batch()
            tracked_end = deferred.tracked_end
            data = b"".join((*deferred.chunks, data))
            messages += deferred.messages

        try:
            with socket.lock:
                socket.write_nowait(data)
        except trio.BrokenResourceError:
            if tracked_end:
                self._tracked_end = math.inf
            self._handle_write_error()
            return

        if tracked_end:
            self._tracked_end = self._end_position(len(data) - tracked_end)
        self._detector.record_write()
        self.sent_messages += messages
        self.sent_bytes += len(data)
        if unsent := socket.unsent_size():
            self._writing_bytes = unsent
            self._hand_over()

    def _hand_over(self) -> None:
        """Let the task write the queue, or close the connection if too much is queued."""
        if self._queue.is_overfull:
            logger.warning(
                "[%s] the peer is not reading (%d bytes are queued); closing the connection",
                self._peer,
                self.waiting_bytes,
            )
            self._close_connection("silent")
        else:
            self._task_has_queue = True
            self._deferred_bytes = 0
            self._task.wake()

    async def _write_queue(self) -> None:
        """Write until the queue holds only deferred frames. This runs in the writer task."""
        self._task_has_queue = not self._closed
        try:
            while self.waiting_bytes > self._deferred_bytes:
                await self._write_batch()
        except trio.BrokenResourceError, trio.ClosedResourceError:
            self._handle_write_error()
        except Exception:
            logger.exception("[%s] writing ended because of a bug in barnacle-trio", self._peer)
            self._close_connection("lost")

        self._task_has_queue = False
        self._deferred_bytes = 0
        self._drained.set()
        self._drained = trio.Event()

    async def _write_batch(self) -> None:
        """Finish the direct write if there is one, or else write the next batch."""
        chunks: list[bytes | memoryview] = []
        tracked_end = 0
        if not self._writing_bytes:
            batch = self._queue.take_batch()
            self._deferred_bytes = 0
            chunks, self._writing_bytes, messages, frees_capacity, tracked_end = batch
            self.sent_messages += messages
            self.sent_bytes += self._writing_bytes
            if frees_capacity:
                self._has_capacity.set()
                self._has_capacity = trio.Event()

        if tracked_end:
            self._tracked_end = math.inf  # This remains if the write fails.
        if self._socket is not None:
            with self._socket.lock:
                self._socket.write_chunks_nowait(chunks)
        if tracked_end:  # With TLS, the position is known only after the data has been encrypted.
            self._tracked_end = self._end_position(self._writing_bytes - tracked_end)

        if self._socket is None:
            await self._stream.send_all(b"".join(chunks))
        else:
            await self._socket.flush()

        self._writing_bytes = 0
        self._last_write_at = perf_counter()
        self._detector.record_write()

    def _handle_write_error(self) -> None:
        self.close()
        self._on_write_error()
