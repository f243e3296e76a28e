"""The messages between submitters and workers. See "Jobs" in docs/internals/protocol.md."""

import math
from dataclasses import replace
from enum import IntEnum
from typing import Any, NamedTuple

from barnacle_trio.etf import Atom, Limits, Pid, decode
from barnacle_trio.etf._decode import decode_with_layout
from barnacle_trio.etf._encode import VERSION as ETF_VERSION
from barnacle_trio.etf._encode import EncodedParts, as_binary, encode_bare
from barnacle_trio.etf._speed import Layout
from barnacle_trio.etf._split import decode_split, split
from barnacle_trio.etf._terms import Encoded

VERSION = 1
SCOPE = "pg"
ENVELOPE = Atom("$barnacle_jobs")

# Commands of a submitter.
OPEN = Atom("open")
RESERVE = Atom("reserve")
RUN = Atom("run")
CANCEL = Atom("cancel")
BACKLOG = Atom("backlog")
TIMEOUTS = Atom("timeouts")
AHEAD = Atom("ahead")

# Events of a worker.
OPENED = Atom("opened")
GRANT = Atom("grant")
ADVANCE = Atom("advance")
RESULTS = Atom("results")
RETURNED = Atom("returned")
CLOSING = Atom("closing")
CLOSED = Atom("closed")

# The status of a result.
OK = Atom("ok")
ERROR = Atom("error")
LOST = Atom("lost")
TOO_LARGE = Atom("too_large")

# Keys of the options of `open`, and of the metadata of a job or a result.
LEVEL = Atom("level")
MAX_BYTES = Atom("max_bytes")
TIME_LEFT = Atom("time_left")
DECLARATION = Atom("declaration")
ABANDONED = Atom("abandoned")
SPLIT = Atom("split")
PINNED = Atom("pinned")
ALONE = Atom("alone")
WAITED = Atom("waited")
REPEATED = Atom("repeated")
CONVOY = Atom("convoy")  # It is also an event.
FAILURE = Atom("failure")
OUT_OF_MEMORY = Atom("out_of_memory")

BUSY = Atom("busy")
INFINITY = Atom("infinity")

# The maximum size of a message that combines several jobs or results, unless a grant allows more.
# Every node accepts this size.
SHARED_MESSAGE_BYTES = 32 * 1024
# Upper bounds for the overhead besides the payloads: per message, and per job or result in it.
ENVELOPE_BYTES = 1024
ENTRY_BYTES = 48

# An encoded argument or result. See `pack_payload` for its form in a message.
Payload = bytes | EncodedParts
# If the parts of a payload are smaller than this on average, joining them is cheaper.
MIN_PART_BYTES = 4096
# Larger counts and durations from a peer are reduced to this, which still fits into a float.
MAX_NUMBER = 2**53


class Level(IntEnum):
    """A job's nesting level: whether another job, or one that holds a lock, is waiting for it.

    Workers use the level to prevent deadlocks between nested jobs.
    """

    TOP = 0
    NESTED = 1  # Another job waits for it.
    LOCKED = 2  # A job that holds a lock waits for it, directly or through other jobs.


class BacklogReport(NamedTuple):
    """What a submitter tells its workers about its waiting jobs. Times are on the local clock."""

    length: int
    waiting_since: float  # When the oldest job was queued.
    deadline: float  # Of the freshest job.
    abandoned: int  # How many jobs were ever given up before a worker took them.

    def to_command(self, now: float) -> tuple[Any, ...]:
        """Return the report as a ``backlog`` message.

        Times are sent relative to ``now``, because nodes do not share a clock.
        """
        time_left = INFINITY if self.deadline == math.inf else milliseconds(self.deadline - now)
        age = milliseconds(now - self.waiting_since)
        return BACKLOG, self.length, age, time_left, self.abandoned

    @staticmethod
    def from_command(command: tuple[Any, ...], now: float) -> BacklogReport | None:
        """Parse a ``backlog`` message. Return None if it is malformed."""
        match command:
            case (_, int(length), int(age), time_left, int(abandoned)):
                return BacklogReport(
                    bounded(length),
                    now - seconds(age),
                    deadline(time_left, now),
                    bounded(abandoned),
                )
        return None


# What a worker assumes until it gets a report.
NO_BACKLOG = BacklogReport(length=0, waiting_since=0.0, deadline=math.inf, abandoned=0)


def bounded(number: int) -> int:
    """Limit a peer's count to the range from 0 to `MAX_NUMBER`."""
    return max(0, min(number, MAX_NUMBER))


def milliseconds(duration: float) -> int:
    """Convert seconds to the whole, non-negative milliseconds that messages use."""
    return round(max(0.0, min(duration * 1000, MAX_NUMBER)))


def seconds(duration: int) -> float:
    """Convert the milliseconds in a peer's message to seconds."""
    return bounded(duration) / 1000


def deadline(time_left: Any, now: float) -> float:
    """Convert a message's remaining milliseconds, or ``infinity``, to a time on the local clock."""
    return now + seconds(time_left) if type(time_left) is int else math.inf


def plain_group(name: str) -> Atom:
    """Return the ``pg`` group of all workers for the job name ``name``.

    It includes workers that lack the job protocol, and only answer ordinary gen_server calls.
    """
    return Atom(name)


def queue_group(name: str) -> tuple[Atom, int, Atom]:
    """Return the ``pg`` group of the workers for ``name`` that speak this job protocol version."""
    return Atom("barnacle_jobs"), VERSION, Atom(name)


def cordoned_group(name: str) -> tuple[Atom, Atom, Atom]:
    """Return the ``pg`` group that replaces the two above while a worker's node is cordoned."""
    return Atom("barnacle_jobs"), Atom("cordoned"), Atom(name)


def envelope(sender: Pid, body: tuple[Any, ...]) -> tuple[Any, ...]:
    """Wrap a submitter's command or a worker's event in a message of the job protocol."""
    return ENVELOPE, VERSION, sender, body


def open_envelope(message: Any) -> tuple[Pid, tuple[Any, ...]] | None:
    """Return the sender and body of a job protocol message, or None for any other message."""
    if type(message) is not tuple or len(message) != 4:
        return None

    tag, version, sender, body = message
    if tag is ENVELOPE and version == VERSION and type(sender) is Pid and type(body) is tuple:
        return sender, body
    return None


def encode_payload(term: Any, limits: Limits) -> Payload:
    """Encode a job's argument or result. Large `bytes` in it are referenced, not copied."""
    payload = encode_bare(term, limits=limits, head=ETF_VERSION)
    if type(payload) is EncodedParts and len(payload) < MIN_PART_BYTES * len(payload.parts):
        return bytes(payload)
    return payload


def pack_payload(payload: Payload, *, may_split: bool) -> Any:
    """Return the Erlang term that carries an encoded argument or result in a message.

    That is usually one binary. With ``may_split``, a payload that contains a large binary becomes
    ``[before, binary, after]``, so that the receiver can use that binary without copying it.
    """
    if isinstance(payload, bytes):
        return payload
    if may_split and (parts := split(payload)):
        return parts
    return as_binary(payload)


def packed_size(packed: Any) -> int | None:
    """Return the size of the payload in a term from `pack_payload`, or None if it is malformed."""
    if type(packed) is bytes:
        return len(packed)
    match packed:
        case list([bytes(), bytes(), bytes()]):
            return sum(map(len, packed))
    return None


def decode_payload(packed: Any, limits: Limits, layout: Layout = None) -> Any:
    """Decode the argument or result in a term from `pack_payload`, or raise `DecodeError`.

    The term must have passed `packed_size`. Lists at the positions in ``layout`` may stay encoded.
    """
    if type(packed) is bytes:
        if layout:
            return decode_with_layout(packed, limits, layout)
        return decode(packed, limits=limits)
    before, binary, after = packed
    return decode_split(before, binary, after, limits)


def payload_term(payload: Payload) -> Encoded:
    """Wrap an encoded argument or result so that it is embedded in a message as a term.

    A gen_server call or reply carries the value itself, not a binary with its encoding.
    """
    return Encoded(bytes(payload)[1:])


def payload_limits(limits: Limits) -> Limits:
    """Return the limits for an argument or a result, given a node's limits for a message."""
    return replace(limits, max_bytes=limits.max_bytes - ENVELOPE_BYTES)
