"""The capability flags that nodes exchange in the handshake, and the frames that follow it.

A frame is a four-byte length followed by a body of that length. `FrameDecoder` only receives data
from authenticated peers. This module does no I/O.

Sources: OTP's "Distribution Protocol", sections "Distribution Flags" and "Protocol between
Connected Nodes", except for `Flag.MANDATORY_25_DIGEST`: the document gives bit 36, but every
runtime uses bit 26.
"""

import struct
from enum import IntFlag
from functools import lru_cache

from barnacle_trio._base.errors import RemoteProtocolError


class Flag(IntFlag):
    """The capability flags. They are named as in OTP, but without the ``DFLAG_`` prefix."""

    PUBLISHED = 1 << 0
    ATOM_CACHE = 1 << 1
    EXTENDED_REFERENCES = 1 << 2
    DIST_MONITOR = 1 << 3
    FUN_TAGS = 1 << 4
    DIST_MONITOR_NAME = 1 << 5
    HIDDEN_ATOM_CACHE = 1 << 6
    NEW_FUN_TAGS = 1 << 7
    EXTENDED_PIDS_PORTS = 1 << 8
    EXPORT_PTR_TAG = 1 << 9
    BIT_BINARIES = 1 << 10
    NEW_FLOATS = 1 << 11
    UNICODE_IO = 1 << 12
    DIST_HDR_ATOM_CACHE = 1 << 13
    SMALL_ATOM_TAGS = 1 << 14
    UTF8_ATOMS = 1 << 16
    MAP_TAG = 1 << 17
    BIG_CREATION = 1 << 18
    SEND_SENDER = 1 << 19
    BIG_SEQTRACE_LABELS = 1 << 20
    EXIT_PAYLOAD = 1 << 22
    FRAGMENTS = 1 << 23
    HANDSHAKE_23 = 1 << 24
    UNLINK_ID = 1 << 25
    MANDATORY_25_DIGEST = 1 << 26
    SPAWN = 1 << 32
    NAME_ME = 1 << 33
    V4_NC = 1 << 34
    ALIAS = 1 << 35
    LOCAL_EXT = 1 << 36
    ALTACT_SIG = 1 << 37
    # OTP 29 sends native records even to peers that do not offer this flag
    NATIVE_RECORDS = 1 << 38


MANDATORY_FLAGS = (
    Flag.EXTENDED_REFERENCES | Flag.FUN_TAGS | Flag.NEW_FUN_TAGS | Flag.EXTENDED_PIDS_PORTS
    | Flag.EXPORT_PTR_TAG | Flag.BIT_BINARIES | Flag.NEW_FLOATS | Flag.UTF8_ATOMS | Flag.MAP_TAG
    | Flag.BIG_CREATION | Flag.HANDSHAKE_23
)  # fmt: skip
"""The flags that every peer must have, as in OTP 25. `Flag.MANDATORY_25_DIGEST` implies them."""

# The flags that this node offers. A visible node adds `PUBLISHED`. The atom cache is not offered:
# it would cost more time than the smaller messages save, because the decoder already caches atoms
# by their bytes.
OUR_FLAGS = (
    MANDATORY_FLAGS | Flag.DIST_MONITOR | Flag.DIST_MONITOR_NAME | Flag.UNICODE_IO
    | Flag.SMALL_ATOM_TAGS | Flag.SEND_SENDER | Flag.BIG_SEQTRACE_LABELS | Flag.EXIT_PAYLOAD
    | Flag.FRAGMENTS | Flag.UNLINK_ID | Flag.MANDATORY_25_DIGEST | Flag.SPAWN | Flag.V4_NC
    | Flag.ALIAS | Flag.ALTACT_SIG
)  # fmt: skip

# The flags for a peer that does not support fragments, and so gets no distribution headers.
UNFRAGMENTED_FLAGS = OUR_FLAGS & ~Flag.FRAGMENTS

_ALIAS_FLAGS = Flag.ALIAS | Flag.ALTACT_SIG
_MONITOR_FLAGS = Flag.DIST_MONITOR | Flag.DIST_MONITOR_NAME

# BEAM nodes and this library have both `_STANDARD_FLAGS`, and at least one of `_MODERN_FLAGS`.
_STANDARD_FLAGS = Flag.DIST_MONITOR_NAME | Flag.EXIT_PAYLOAD
_MODERN_FLAGS = Flag.MANDATORY_25_DIGEST | Flag.DIST_HDR_ATOM_CACHE
_KNOWN_BITS = sum(Flag)
_ALL_MANDATORY = int(Flag.MANDATORY_25_DIGEST)


def known_flags(flags: int) -> Flag:
    """Convert a peer's 64-bit word to flags, dropping the unknown bits."""
    return Flag(flags & _KNOWN_BITS)


@lru_cache(256)
def agreed_flags(ours: int, theirs: int) -> Flag:
    """Return the flags that both nodes have."""
    return known_flags(ours & theirs)


def is_foreign(theirs: int) -> bool:
    """Return whether a peer is neither a BEAM node nor a node of this library.

    Foreign nodes (C, Java, Go, AtomVM) lack the standard processes. A message to such a process may
    close the connection or be misinterpreted, so these nodes only get user messages and ticks.
    """
    return theirs & _STANDARD_FLAGS != _STANDARD_FLAGS or not theirs & _MODERN_FLAGS


def is_beam(theirs: int) -> bool:
    """Return whether a peer's flags are those of a BEAM node.

    BEAM nodes offer the atom cache, and nodes of this library do not.
    """
    return bool(theirs & Flag.DIST_HDR_ATOM_CACHE) and not is_foreign(theirs)


def describe_node_kind(theirs: int) -> str:
    """Return a human-readable label for the implementation that a peer runs."""
    if not is_foreign(theirs):
        return "BEAM node" if is_beam(theirs) else "Python node"
    monitors_names = theirs & Flag.DIST_MONITOR_NAME
    return "node of Go, AtomVM or the like" if monitors_names else "C or Java node"


def supports_monitors(agreed: Flag) -> bool:
    """Return whether a peer accepts monitor signals.

    C and Java nodes do not, so OTP monitors the connection to them instead. Those nodes also
    mistake any unsolicited message for the reply to their own request, or close the connection.
    """
    return _MONITOR_FLAGS in agreed


def supports_aliases(agreed: Flag) -> bool:
    """Return whether a peer can send to aliases, by the ``ALIAS`` flag or by its successor."""
    return bool(agreed & _ALIAS_FLAGS)


def missing_flags(theirs: int) -> list[str]:
    """Return the names of the mandatory flags that a peer lacks."""
    if theirs & _ALL_MANDATORY:
        return []
    return [flag.name or hex(flag) for flag in MANDATORY_FLAGS & ~theirs]


MAX_FRAME_BYTES = 64 * 1024 * 1024

TICK = bytes(4)  # an empty frame, which only shows that the sender is alive


_LENGTH = struct.Struct(">I")
_SMALL_READ_BYTES = 4096  # Smaller reads are merged into a shared buffer.
_MAX_TAIL_BYTES = 65_536  # A new buffer is started at this size.


def frame(*body: bytes) -> bytes:
    """Build a frame: join the parts of its body, and prefix them with their total length."""
    return b"".join((_LENGTH.pack(sum(map(len, body))), *body))


class FrameDecoder:
    """Splits a byte stream into frames.

    ``max_frame`` (bytes) limits the body of a frame, and so the memory that a peer can occupy.
    """

    __slots__ = ("_failed", "_header", "_max_frame", "_missing", "_parts", "_tail")

    def __init__(self, max_frame: int = MAX_FRAME_BYTES) -> None:
        self._max_frame = max_frame
        self._header = bytearray()  # the length field of the next frame, while it is incomplete
        self._missing = 0  # bytes of the unfinished body that are still to come
        # The received part of that body. Large reads are kept as they are, small ones merged in
        # `_tail`. So no read takes much more memory than its size, and each byte is copied once.
        # Only the first part can be a view that keeps a larger read in memory.
        self._parts: list[bytes | bytearray | memoryview] = []
        self._tail = bytearray()
        self._failed = False

    def feed[Data: (bytes, memoryview)](self, data: Data) -> list[Data | bytes]:
        """Add data, and return the bodies of all frames that it completes. A tick is ``b""``.

        If ``data`` is a view, the bodies that lie wholly within it are views too.
        """
        if self._failed:
            raise RuntimeError("the decoder has already failed; close the connection")

        frames: list[Data | bytes] = []
        end = len(data)
        offset = self._finish_header(data, frames) if self._header else 0
        if self._missing:
            offset = self._finish_body(data, offset, frames)

        # Slice whole frames directly out of the received data.
        while end - offset >= 4:
            size = self._read_length(data, offset)
            offset += 4
            if offset + size > end:
                self._missing = size
                offset = self._finish_body(data, offset, frames)
                break
            frames.append(data[offset : offset + size])
            offset += size

        self._header += data[offset:]
        return frames

    @property
    def partial(self) -> int:
        """The number of bytes known to be missing from the current frame, or 0 between frames."""
        if self._missing:
            return self._missing
        return 4 - len(self._header) if self._header else 0

    def clear(self) -> None:
        """Discard the unfinished frame."""
        self._header = bytearray()
        self._missing = 0
        self._parts = []
        self._tail = bytearray()

    def take_partial(self) -> bytes:
        """Remove and return the bytes received so far of the incomplete frame, if it is small.

        The caller prepends these bytes to the next read, which then starts at a frame boundary.
        A large frame stays in the decoder, and ``b""`` is returned.
        """
        if self._header:
            buffered = bytes(self._header)
            self._header = bytearray()
            return buffered

        size = self._missing + len(self._tail)
        if self._parts or size > _MAX_TAIL_BYTES or len(self._tail) > _SMALL_READ_BYTES:
            return b""

        buffered = _LENGTH.pack(size) + self._tail
        self._missing = 0
        self._tail = bytearray()
        return buffered

    def _finish_header[Data: (bytes, memoryview)](
        self, data: Data, frames: list[Data | bytes]
    ) -> int:
        """Add data to an incomplete length field, and return the number of bytes consumed."""
        header = self._header
        offset = min(4 - len(header), len(data))
        header += data[:offset]
        if len(header) == 4:
            self._missing = self._read_length(header, 0)
            self._header = bytearray()
            if not self._missing:
                frames.append(b"")
        return offset

    def _finish_body[Data: (bytes, memoryview)](
        self, data: Data, offset: int, frames: list[Data | bytes]
    ) -> int:
        """Add data to the incomplete body, and return the offset after the bytes consumed."""
        part = data[offset : offset + self._missing]
        self._missing -= len(part)

        if len(part) < _SMALL_READ_BYTES:
            self._tail += part
        if len(part) >= _SMALL_READ_BYTES or len(self._tail) >= _MAX_TAIL_BYTES:
            if self._tail:
                self._parts.append(self._tail)
                self._tail = bytearray()
            if len(part) >= _SMALL_READ_BYTES:
                self._parts.append(part)

        if not self._missing:
            frames.append(b"".join((*self._parts, self._tail)))
            self._parts = []
            self._tail = bytearray()
        return offset + len(part)

    def _read_length(self, data: bytes | bytearray | memoryview, offset: int) -> int:
        size: int = _LENGTH.unpack_from(data, offset)[0]
        if size > self._max_frame:
            self._failed = True
            self._parts = []
            self._tail = bytearray()
            raise RemoteProtocolError(
                f"a frame of {size} bytes was announced, but the limit is {self._max_frame}"
            )
        return size
