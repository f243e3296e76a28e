"""The send queue of a connection, in which small messages can overtake large ones.

This module does no I/O. `Writer` takes the data from the queue.
"""

from collections import deque
from typing import NamedTuple

from barnacle_trio._beam.protocol.fragments import FRAGMENT_SIZE, Item, Lanes, Parties, Transfer
from barnacle_trio.etf._encode import EncodedParts

# The approximate number of bytes in one write.
BATCH_SIZE = 256 * 1024
# Senders of user messages wait while this many bytes are queued. Fragmented messages, and the
# signals that wait behind them, are counted separately against the same limit.
HIGH_WATER = 1024 * 1024
# A peer is disconnected if it stops reading and more than this many bytes are queued.
MAX_QUEUED_BYTES = 64 * 1024 * 1024


class Batch(NamedTuple):
    """The data for one write."""

    chunks: list[bytes | memoryview]
    size: int  # bytes
    messages: int  # the number of messages that end in this batch
    frees_capacity: bool  # whether a sender that is waiting for capacity may have it now
    tracked_end: int  # the offset at which the last tracked data ends, or 0 if there is none


class SendQueue:
    """The frames and large messages that wait to be written to one peer."""

    def __init__(self, *, supports_fragments: bool) -> None:
        self._supports_fragments = supports_fragments
        self._sequence = 0  # the number of the last large message

        self.frame_bytes = 0  # whole frames that may be written next
        self.bulk_bytes = 0  # large messages, and the signals that wait behind them
        self._largest_item_bytes = 0  # since the queue was last empty

        # The outbox holds whole frames, and large messages that have not been started. Once they
        # are started, large messages move to `_transfers`, where they are served round-robin.
        self._outbox: deque[Item] = deque()
        self._transfers: deque[Transfer] = deque()
        self._lanes = Lanes()

        # Tracked messages (see `Writer`) are among this many of the first `frame_bytes`, or among
        # the items that count as `bulk_bytes`. Those are known by `id`, since frames can be equal.
        self.tracked_frame_bytes = 0
        self._tracked_bulk: set[int] = set()

    @property
    def has_tracked(self) -> bool:
        """Whether any part of a tracked message is queued."""
        return bool(self.tracked_frame_bytes or self._tracked_bulk)

    @property
    def size(self) -> int:
        """The number of queued bytes."""
        return self.frame_bytes + self.bulk_bytes

    @property
    def is_overfull(self) -> bool:
        """Whether the queue holds more than `MAX_QUEUED_BYTES`, besides its largest message."""
        return self.frame_bytes + self.bulk_bytes > MAX_QUEUED_BYTES + self._largest_item_bytes

    def has_capacity(self, size: int, parties: Parties) -> bool:
        """Return whether a user's signal of ``size`` bytes may be added."""
        if self.frame_bytes >= HIGH_WATER:
            return False
        if self.bulk_bytes < HIGH_WATER:
            return True

        is_single_frame = size <= FRAGMENT_SIZE or not self._supports_fragments
        return is_single_frame and not self._lanes.would_block(parties)

    def add_frame(self, frame: bytes) -> None:
        """Add a whole frame. It follows all earlier frames, but may overtake large messages."""
        size = len(frame)
        self._outbox.append(frame)
        self.frame_bytes += size
        if size > self._largest_item_bytes:
            self._largest_item_bytes = size

    def add_body(
        self, body: bytes | EncodedParts, parties: Parties, is_tracked: bool = False
    ) -> None:
        """Add an encoded signal of any size.

        Signals with the same sender and receiver (``parties``) stay in order. Other signals may
        overtake a large one.
        """
        size = len(body)
        parts = body.parts if isinstance(body, EncodedParts) else (body,)
        self._largest_item_bytes = max(self._largest_item_bytes, size)

        item: Item
        if size > FRAGMENT_SIZE and self._supports_fragments:
            self._sequence += 1
            item = Transfer(self._sequence, parts)
            self.bulk_bytes += item.remaining_bytes
        else:
            item = b"".join((size.to_bytes(4), *parts))
            self.bulk_bytes += len(item)

        if is_tracked:
            self._tracked_bulk.add(id(item))
        if not self._lanes.add(parties, item):
            self._release(item)

    def take_batch(self) -> Batch:
        """Remove the data for the next write: whole frames, then fragments of large messages."""
        was_full = self.frame_bytes >= HIGH_WATER
        frames = self._take_frames()
        data = b"".join(frames)
        size = len(data)
        self.frame_bytes -= size
        tracked_end = min(size, self.tracked_frame_bytes)
        self.tracked_frame_bytes -= tracked_end

        chunks: list[bytes | memoryview] = [data] if data else []
        finished = 0
        while self._transfers:
            transfer = self._transfers.popleft()
            size += len(transfer)
            self.bulk_bytes -= transfer.remaining_bytes
            chunks += transfer.next_chunks()
            self.bulk_bytes += transfer.remaining_bytes

            if transfer.remaining_bytes:
                self._transfers.append(transfer)
            else:
                finished += 1
                if self._untrack(transfer):
                    tracked_end = size
                for item in self._lanes.finish(transfer):
                    self._release(item)
            if size >= BATCH_SIZE:
                break

        if not self._outbox and not self._transfers:
            self._largest_item_bytes = 0
        frees_capacity = self.frame_bytes < HIGH_WATER and (
            was_full or finished > 0 or self.bulk_bytes < HIGH_WATER
        )
        return Batch(chunks, size, len(frames) + finished, frees_capacity, tracked_end)

    def clear(self) -> None:
        self._outbox.clear()
        self._transfers.clear()
        self._lanes = Lanes()
        self.frame_bytes = 0
        self.bulk_bytes = 0
        self.tracked_frame_bytes = 0
        self._tracked_bulk.clear()

    def _take_frames(self) -> list[bytes]:
        """Remove the whole frames for a batch, and start the large messages among them."""
        outbox = self._outbox
        frames: list[bytes] = []
        if not self.bulk_bytes and self.frame_bytes <= BATCH_SIZE:
            frames += outbox  # type: ignore[arg-type]  # no large message is queued
            outbox.clear()
            return frames

        size = 0
        while outbox and not (frames and size + len(outbox[0]) > BATCH_SIZE):
            item = outbox.popleft()
            if isinstance(item, Transfer):
                # Later frames in the outbox have another sender or receiver, so they may overtake
                # this large message.
                self._transfers.append(item)
            else:
                frames.append(item)
                size += len(item)
        return frames

    def _release(self, item: Item) -> None:
        """Move an item that need not wait behind a large message to the outbox."""
        self._outbox.append(item)
        if not isinstance(item, Transfer):
            self.bulk_bytes -= len(item)
            self.frame_bytes += len(item)
            if self._untrack(item):
                self.tracked_frame_bytes = self.frame_bytes

    def _untrack(self, item: Item) -> bool:
        """Forget an item that no longer counts as `bulk_bytes`. Return whether it was tracked."""
        was_tracked = id(item) in self._tracked_bulk
        self._tracked_bulk.discard(id(item))
        return was_tracked
