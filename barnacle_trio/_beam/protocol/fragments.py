"""Fragments and reassembles large messages, so that small messages can overtake large ones.

Source: OTP's "Distribution Protocol", section "Distribution Header for Fragmented Messages". This
module does no I/O.

Erlang guarantees that signals from one process to another arrive in the order in which they were
sent ("Processes", section "Signals", of OTP's reference manual). While a large message is sent,
later signals from the same sender to the same receiver wait in a queue called a lane.
"""

import io
from collections import Counter, deque
from collections.abc import Iterable
from struct import Struct
from typing import Any

from barnacle_trio._base.errors import RemoteProtocolError
from barnacle_trio.etf import Atom, DecodeError, Limits, Pid, Reference
from barnacle_trio.etf._decode import decode_bare
from barnacle_trio.etf._errors import LimitExceeded, TruncatedBinary
from barnacle_trio.etf._split import decode_around_binary
from .control import Message, OversizedPayload, build_message, oversized_payload, parse_control

# Larger messages are split into fragments of this many bytes, as in OTP.
FRAGMENT_SIZE = 64 * 1024
# The number of messages from one peer that may be incomplete at the same time.
MAX_UNFINISHED = 10_000
# The total size of the incomplete messages from one peer. A BEAM node can have one large message
# in flight for each of its processes.
MAX_UNFINISHED_BYTES = 256 * 1024 * 1024
# The same limit as a multiple of the maximum message size. The greater of the two limits applies.
MAX_UNFINISHED_SHARE = 4
# The limit for `Reassembly.last_binary`. glibc never keeps a larger block for reuse.
MAX_HELD_BYTES = 32 * 1024 * 1024

_VERSION = 131
_FIRST_FRAGMENT = 0x45
_NEXT_FRAGMENT = 0x46
_FRAME_HEADER = Struct(">IBBQQ")  # frame length, version, tag, sequence, fragments remaining
_BODY_HEADER_SIZE = _FRAME_HEADER.size - 4  # without the frame length
FRAGMENT_FRAME_SIZE = _FRAME_HEADER.size + FRAGMENT_SIZE
_SEQUENCE_AND_COUNT = Struct(">QQ")
# These limits keep the search for a large binary in the first fragment cheap.
_SCAN_LIMITS = Limits(max_elements=1000, max_bignum_bytes=FRAGMENT_SIZE)


def is_fragment(body: bytes | memoryview) -> bool:
    return body[1:2] in (b"E", b"F") and body[0] == _VERSION


class Transfer:
    """A large outgoing message that is sent in fragments. ``len()`` is the size of its next frame.

    The first of ``parts`` must begin with a distribution header that has no atom cache references.
    The control term must end within the first `FRAGMENT_SIZE` bytes.
    """

    __slots__ = ("_parts", "_remaining_fragments", "_sequence", "_tag", "remaining_bytes")

    def __init__(self, sequence: int, parts: Iterable[bytes]) -> None:
        self._sequence = sequence
        self._parts = deque(memoryview(part) for part in parts)
        self._parts[0] = self._parts[0][2:]  # Each fragment gets its own version and tag.
        self.remaining_bytes = sum(map(len, self._parts))  # without the frame headers
        self._remaining_fragments = (self.remaining_bytes + FRAGMENT_SIZE - 1) // FRAGMENT_SIZE
        self._tag = _FIRST_FRAGMENT

    def __len__(self) -> int:
        return _FRAME_HEADER.size + min(self.remaining_bytes, FRAGMENT_SIZE)

    def next_chunks(self) -> list[bytes | memoryview]:
        """Return the next fragment as a frame, in chunks that refer to the message's own parts."""
        size = min(self.remaining_bytes, FRAGMENT_SIZE)
        header = _FRAME_HEADER.pack(
            _BODY_HEADER_SIZE + size, _VERSION, self._tag, self._sequence, self._remaining_fragments
        )

        chunks: list[bytes | memoryview] = [header]
        missing = size
        while missing:
            part = self._parts.popleft()
            if len(part) > missing:
                self._parts.appendleft(part[missing:])
                part = part[:missing]
            chunks.append(part)
            missing -= len(part)

        self.remaining_bytes -= size
        self._remaining_fragments -= 1
        self._tag = _NEXT_FRAGMENT
        return chunks


class Reassembly:
    """Reassembles the fragmented messages of one peer.

    If a fragment makes its message too large, or makes all incomplete messages together too large,
    that message is dropped. The connection stays open, because all processes of the peer share it.

    ``last_binary`` keeps the large binary of the last message alive, until the next message starts
    or the owner clears it. Otherwise, a caller frees its argument and its result together, glibc
    returns so much free memory to the kernel, and the next call pays a fault for each page.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._capacity = max(MAX_UNFINISHED_BYTES, MAX_UNFINISHED_SHARE * limits.max_bytes)
        self._unfinished: dict[int, _PartialMessage] = {}
        self._buffered_bytes = 0
        self.last_binary: bytes | None = None

    def __len__(self) -> int:
        return len(self._unfinished)

    def clear(self) -> None:
        """Discard all incomplete messages."""
        self._unfinished.clear()
        self.last_binary = None
        self._buffered_bytes = 0

    def feed(self, body: bytes | memoryview) -> tuple[Message, int] | None:
        """Add a fragment. If it completes a message, return the message and its size in bytes."""
        if len(body) < _BODY_HEADER_SIZE:
            raise RemoteProtocolError("a fragment ends within its header")

        sequence, remaining = _SEQUENCE_AND_COUNT.unpack_from(body, 2)
        if body[1] == _FIRST_FRAGMENT:
            message = self._start_message(bytes(body), sequence, remaining)
            self._buffered_bytes += message.size
        else:
            existing = self._unfinished.get(sequence)
            if existing is None:
                raise RemoteProtocolError("a fragment continues an unknown message")
            if remaining != existing.missing_fragments:
                raise RemoteProtocolError("a fragment is out of order")
            message = existing
            self._buffered_bytes += message.add(body, _BODY_HEADER_SIZE)

        if message.payload_size > self._limits.max_bytes:
            reason = f"a message of more than {self._limits.max_bytes} bytes (max_message)"
            self._buffered_bytes -= message.drop_payload(reason)
        if self._buffered_bytes > self._capacity:
            self._buffered_bytes -= message.drop_payload("too many large messages in flight")
            if self._buffered_bytes > self._capacity:
                raise RemoteProtocolError("too many unfinished messages")

        message.missing_fragments = remaining - 1
        if message.missing_fragments:
            self._unfinished[sequence] = message
            return None

        self._unfinished.pop(sequence, None)
        self._buffered_bytes -= message.size
        if message.size <= MAX_HELD_BYTES:
            self.last_binary = message.binary
        return message.decode(self._limits), message.size

    def _start_message(self, body: bytes, sequence: int, fragment_count: int) -> _PartialMessage:
        if sequence in self._unfinished:
            raise RemoteProtocolError("a fragment starts a message that has already started")
        if not fragment_count:
            raise RemoteProtocolError("a fragment announces a message of zero fragments")
        if len(self._unfinished) >= MAX_UNFINISHED:
            raise RemoteProtocolError(f"more than {MAX_UNFINISHED} messages are in fragments")
        if body[_BODY_HEADER_SIZE : _BODY_HEADER_SIZE + 1] != b"\0":
            raise RemoteProtocolError("a fragment refers to an atom cache that was not agreed on")

        control = parse_control(body, _BODY_HEADER_SIZE + 1, self._limits)
        control_size = control.end - _BODY_HEADER_SIZE
        if control_size > FRAGMENT_SIZE:
            raise RemoteProtocolError(f"a control message of {control_size} bytes is too large")

        # Only one message at a time may occupy memory for data that the peer has merely announced.
        max_preallocated = 0 if self._unfinished else self._limits.max_bytes
        self.last_binary = None  # The new buffer can take its place.
        message = _PartialMessage(body, control.end, max_preallocated)
        if control.form is None:
            message.drop_payload("unknown control message")
        elif not control.form.has_payload:
            raise RemoteProtocolError("a fragment belongs to a control message without payload")
        return message


class _PartialMessage:
    """An incoming message whose fragments have not all arrived.

    Most large messages are large because of one binary. If the first fragment ends inside a binary,
    the binary's contents are collected in their own buffer, which becomes the decoded value. That
    saves a copy, which would block all tasks. The control term is kept as bytes, so that its size
    is known.
    """

    __slots__ = (
        "_binary",
        "_binary_missing",
        "_control",
        "_placeholder",
        "_prefix",
        "_rest",
        "missing_fragments",
        "size",
    )

    def __init__(self, body: bytes, payload_start: int, max_preallocated: int) -> None:
        self._control = body[_BODY_HEADER_SIZE + 1 : payload_start]
        self.missing_fragments = 0
        self._placeholder: OversizedPayload | None = None  # replaces a dropped payload

        # The payload is stored in three parts: before, inside and after the contents of the large
        # binary. Without such a binary, the whole payload is in `_rest`.
        binary_start, binary_end = _find_truncated_binary(body, payload_start)
        self._prefix = body[payload_start:binary_start]
        self._binary: io.BytesIO | None = None
        self._binary_missing = 0  # bytes
        self._rest = io.BytesIO()
        if binary_end:
            size = self._binary_missing = binary_end - binary_start
            # A buffer that grows is moved repeatedly, often to pages that the kernel must supply.
            self._binary = io.BytesIO(bytes(size if size <= max_preallocated else 0))

        self.size = len(self._control) + len(self._prefix)  # bytes
        self.add(body, binary_start)

    @property
    def payload_size(self) -> int:
        return self.size - len(self._control)

    @property
    def binary(self) -> bytes | None:
        """The contents of the large binary, if there is one. This makes no copy."""
        return None if self._binary is None else self._binary.getvalue()

    def add(self, body: bytes | memoryview, offset: int) -> int:
        """Append ``body[offset:]`` to the payload, and return the number of bytes stored."""
        if self._placeholder is not None:
            return 0

        data = memoryview(body)[offset:]
        size = len(data)
        self.size += size

        if self._binary_missing and self._binary is not None:
            written = self._binary.write(data[: self._binary_missing])
            self._binary_missing -= written
            data = data[written:]
        self._rest.write(data)
        return size

    def drop_payload(self, reason: str) -> int:
        """Discard the payload but keep the control term. Return the number of bytes freed."""
        if self._placeholder is None:
            self._placeholder = self._make_placeholder(reason)

        freed = self.payload_size
        self.size = len(self._control)
        self._prefix = b""
        self._binary = None
        self._rest = io.BytesIO()
        return freed

    def decode(self, limits: Limits) -> Message:
        return build_message(parse_control(self._control, 0, limits), self._decode_payload(limits))

    def _decode_payload(self, limits: Limits) -> Any:
        if self._placeholder is not None:
            return self._placeholder

        try:
            if self._binary is None:
                return decode_bare(self._rest.getvalue(), limits=limits)[0]
            if self._binary_missing:
                raise DecodeError(
                    f"a message ends inside a binary: {self._binary_missing} bytes are missing"
                )
            binary = self._binary.getvalue()
            return decode_around_binary(self._prefix, binary, self._rest.getvalue(), limits)[0]
        except LimitExceeded as error:
            return self._make_placeholder(str(error))

    def _make_placeholder(self, reason: str) -> OversizedPayload:
        beginning = self._prefix or bytes(self._rest.getbuffer()[:FRAGMENT_SIZE])
        return oversized_payload(reason, beginning)


def _find_truncated_binary(body: bytes, offset: int) -> tuple[int, int]:
    """Return the start and end offsets of a large binary that continues beyond this fragment.

    If there is no such binary, return ``(offset, 0)``.
    """
    try:
        decode_bare(body, offset, limits=_SCAN_LIMITS)
    except TruncatedBinary as binary:
        if binary.end - binary.begin >= FRAGMENT_SIZE:
            return binary.begin, binary.end
    except DecodeError:
        pass
    return offset, 0


# -- ordering signals behind large messages --------------------------------------------------------

# A sender or receiver: a process, given by pid, name or alias. None stands for any process.
type Party = Pid | Atom | Reference | None
type Parties = tuple[Party, Party]  # the sender and the receiver of a signal
type Item = bytes | Transfer  # a whole frame, or a large message that is sent in fragments

# If a lane holds more (sender, receiver) pairs than this limit, all new signals must wait in it.
MAX_PAIRS_PER_LANE = 64
# The number of large messages that are sent concurrently. Further ones wait in a lane. A receiving
# node of this library can buffer this many, even if each has the maximum size.
MAX_ACTIVE_TRANSFERS = 4


class Lanes:
    """Tracks the large messages that are being sent, and the signals that must wait for them.

    A lane is the queue of signals that wait behind one or more of these messages.
    """

    def __init__(self) -> None:
        self._lanes: list[_Lane] = []
        self._lane_by_transfer: dict[Transfer, _Lane] = {}  # active transfers only

    def __len__(self) -> int:
        return len(self._lanes)

    def would_block(self, parties: Parties) -> bool:
        """Return whether a signal between ``parties`` would have to wait behind a large message."""
        return any(lane.blocks(parties) for lane in self._lanes)

    def add(self, parties: Parties, item: Item) -> bool:
        """Queue the item if it must wait behind a large message, and return whether it was queued.

        A `Transfer` that does not have to wait is recorded as being sent. It gets a new lane, in
        which later signals can wait for it.
        """
        blocking = [lane for lane in self._lanes if lane.blocks(parties)]
        if not blocking:
            if not isinstance(item, Transfer):
                return False
            if len(self._lane_by_transfer) < MAX_ACTIVE_TRANSFERS:
                lane = _Lane(item, parties)
                self._lanes.append(lane)
                self._lane_by_transfer[item] = lane
                return False
            blocking = [min(self._lanes, key=len)]

        # The item must wait for all of these lanes, so merge them into one.
        first, *others = blocking
        for other in others:
            self._lanes.remove(other)
            first.merge(other)
            self._lane_by_transfer.update(dict.fromkeys(other.active, first))

        first.append(parties, item)
        return True

    def finish(self, transfer: Transfer) -> list[Item]:
        """Record that a large message has been sent completely.

        Returns the items that waited behind it and may now be sent, in order.
        """
        lane = self._lane_by_transfer.pop(transfer)
        released = lane.finish(transfer)
        if not lane.active:
            self._lanes.remove(lane)
        elif released:
            self._lane_by_transfer.update(dict.fromkeys(lane.active, lane))
        return released


class _Lane:
    """Large messages that are being sent, and the signals that must wait behind them."""

    __slots__ = ("_pairs", "_waiting", "active")

    def __init__(self, transfer: Transfer, parties: Parties) -> None:
        self.active = {transfer: parties}
        self._pairs = Counter((parties,))  # counts the active and the waiting signals
        self._waiting: deque[tuple[Parties, Item]] = deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def blocks(self, parties: Parties) -> bool:
        """Return whether a signal between this sender and receiver must wait in this lane."""
        pairs = self._pairs
        if parties in pairs or len(pairs) > MAX_PAIRS_PER_LANE:
            return True

        sender, receiver = parties
        return any(
            _may_be_same(sender, lane_sender) and _may_be_same(receiver, lane_receiver)
            for lane_sender, lane_receiver in pairs
        )

    def append(self, parties: Parties, item: Item) -> None:
        self._pairs[parties] += 1
        self._waiting.append((parties, item))

    def merge(self, other: _Lane) -> None:
        self.active |= other.active
        self._pairs += other._pairs
        self._waiting += other._waiting

    def finish(self, transfer: Transfer) -> list[Item]:
        """Remove a large message that has been sent, and return the items that may now follow.

        Nothing is released while the lane has another active `Transfer`. Otherwise, the waiting
        items are released up to and including the next `Transfer`, which becomes active.
        """
        self._release_pair(self.active.pop(transfer))

        released: list[Item] = []
        while self._waiting and not self.active:
            parties, item = self._waiting.popleft()
            released.append(item)
            if isinstance(item, Transfer):
                self.active[item] = parties
            else:
                self._release_pair(parties)
        return released

    def _release_pair(self, parties: Parties) -> None:
        self._pairs[parties] -= 1
        if not self._pairs[parties]:
            # If unused pairs were kept, a busy lane would eventually exceed `MAX_PAIRS_PER_LANE`.
            del self._pairs[parties]


def _may_be_same(first: Party, second: Party) -> bool:
    """Return whether two addresses may refer to the same process.

    A registered name or an alias may belong to any pid.
    """
    are_comparable = type(first) is type(second) and type(first) in (Pid, Atom)
    return first == second or not are_comparable
