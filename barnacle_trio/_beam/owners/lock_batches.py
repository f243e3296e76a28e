"""Sends the lock requests for a Python peer in batches, and defines their format.

OTP's protocol takes nine messages for each lock and peer, which is too many for a thousand shards.
A batch is the call ``{locks, [{Operation, Key}, ...]}``, and its reply answers each item.
Nothing is monitored: a node releases its own locks, and its peer notices if the connection ends.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import Any, NamedTuple

from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.soon import current_soon
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.control import GEN_CALL
from barnacle_trio.etf import Atom, Reference
from .lock_protocol import GLOBAL_NAME_SERVER, MAX_KEY_BYTES, MAX_LOCKS_PER_NODE, Key

LOCKS = Atom("locks")
# The limit on the items of a batch. Every node accepts a message of this size.
MAX_BATCH_SIZE = 500
# While this many batches for a peer are unanswered, further items wait and form a larger one. A
# program that uses few locks never reaches this, so its messages are not delayed.
MAX_BATCHES_IN_FLIGHT = 4


class Operation(Enum):
    REQUEST = Atom("request")
    RELEASE = Atom("release")
    # On a new connection, a node first sends `HOLD` for each lock under which code is running, and
    # then `LISTED`, whose key is empty. The peer can then free the other grants that it has kept.
    HOLD = Atom("hold")
    LISTED = Atom("listed")


class Answer(Enum):
    GRANTED = True
    REFUSED = False
    CONFLICT = Atom("conflict")  # Only for `HOLD`: code is running under that lock there too.


type OnAnswer = Callable[[NodeName, Answer], None]

_OPERATIONS = {operation.value: operation for operation in Operation}


def read_batch(items: Any) -> list[tuple[Operation, Key]] | None:
    """Return the items of a peer's batch, or None if it is invalid."""
    if not isinstance(items, list) or len(items) > MAX_BATCH_SIZE:
        return None

    batch = []
    for item in items:
        match item:
            case (Atom() as name, bytes(key)) if name in _OPERATIONS and len(key) <= MAX_KEY_BYTES:
                batch.append((_OPERATIONS[name], key))
            case _:
                return None
    return batch


def _read_answer(term: Any) -> Answer:
    if term is True:
        return Answer.GRANTED
    return Answer.CONFLICT if term is Answer.CONFLICT.value else Answer.REFUSED


class _Item(NamedTuple):
    operation: Operation
    key: Key
    on_answer: OnAnswer | None


@dataclass(slots=True, eq=False)
class _Link:
    """The batches on one connection."""

    peer: NodeName
    queue: deque[_Item] = field(default_factory=deque)
    in_flight: dict[Reference, list[_Item]] = field(default_factory=dict)
    is_flush_scheduled: bool = False


class LockBatches:
    """The batches that this node sends. All of its locks share one pid in them.

    That is enough because only one local task at a time requests each lock.
    """

    def __init__(self, processes: Processes, log: RateLimitedLogger) -> None:
        self._processes = processes
        self._log = log
        self._pid = processes.identifiers.make_pid()
        self._soon = current_soon()
        self._links: dict[NodeName, _Link] = {}  # one for each connected Python peer
        processes.serve(self._pid, self._on_reply)

    def peer_up(self, connection: Connection) -> None:
        if connection.capabilities.runs_library:
            self._links[connection.peer.name] = _Link(connection.peer.name)

    def peer_gone(self, node: NodeName) -> None:
        self._links.pop(node, None)

    def is_congested(self, node: NodeName) -> bool:
        link = self._links.get(node)
        return link is not None and len(link.queue) >= MAX_LOCKS_PER_NODE

    def add(
        self, node: NodeName, operation: Operation, key: Key, on_answer: OnAnswer | None = None
    ) -> bool:
        """Send an item soon, after the earlier ones. Return False if the peer takes no batches.

        If the peer disconnects, ``on_answer`` is not called.
        """
        link = self._links.get(node)
        if link is None:
            return False

        link.queue.append(_Item(operation, key, on_answer))
        if not link.is_flush_scheduled and len(link.in_flight) < MAX_BATCHES_IN_FLIGHT:
            self._flush_soon(link)
        return True

    def _flush_soon(self, link: _Link) -> None:
        # One reply can cause a request for each of its items, and those belong in one batch.
        link.is_flush_scheduled = self._soon.try_call(partial(self._flush, link))
        if not link.is_flush_scheduled:
            self._flush(link)

    def _flush(self, link: _Link) -> None:
        link.is_flush_scheduled = False
        while link.queue and len(link.in_flight) < MAX_BATCHES_IN_FLIGHT and self._is_open(link):
            count = min(len(link.queue), MAX_BATCH_SIZE)
            self._send(link, [link.queue.popleft() for _ in range(count)])

    def _is_open(self, link: _Link) -> bool:
        return self._links.get(link.peer) is link

    def _send(self, link: _Link, items: list[_Item]) -> None:
        processes = self._processes
        ref = processes.identifiers.make_reference()
        link.in_flight[ref] = items
        request = (LOCKS, [(item.operation.value, item.key) for item in items])
        message = (GEN_CALL, (self._pid, ref), request)
        processes.emit(link.peer, control.RegSend(self._pid, GLOBAL_NAME_SERVER, message))

    def _on_reply(self, peer: NodeName, message: Any) -> None:
        link = self._links.get(peer)
        match message:
            case (Reference() as ref, reply) if link is not None and ref in link.in_flight:
                self._handle_reply(link, link.in_flight.pop(ref), reply)

    def _handle_reply(self, link: _Link, items: list[_Item], reply: Any) -> None:
        match reply:
            case (Atom("locks"), list(terms)) if len(terms) == len(items):
                answers = [_read_answer(term) for term in terms]
            case _:
                self._log.warning(
                    "[%s] an invalid reply to a lock request counts as a refusal", link.peer
                )
                answers = [Answer.REFUSED] * len(items)

        for item, answer in zip(items, answers, strict=True):
            if item.on_answer is not None and self._is_open(link):
                item.on_answer(link.peer, answer)
        if link.queue and not link.is_flush_scheduled:
            self._flush_soon(link)
