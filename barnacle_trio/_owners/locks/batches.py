"""Sends the lock requests for a Python peer in batches, and defines their format.

OTP's protocol takes nine messages for each lock and peer, which is too many for a thousand shards.
A batch is the call ``{locks, [{Operation, Key}, ...]}``, and its reply answers each item.
Nothing is monitored: a node releases its own locks, and its peer notices if the connection ends.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.soon import current_soon
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.control import GEN_CALL
from barnacle_trio._owners.keys import GLOBAL_NAME_SERVER, MAX_KEY_BYTES, Key
from barnacle_trio._owners.rules.effects import Send
from barnacle_trio._owners.rules.inputs import Answer, Operation
from barnacle_trio._owners.rules.limits import MAX_HELD_LOCKS
from barnacle_trio.etf import Atom, Reference

LOCKS = Atom("locks")
CONFLICT = Atom("conflict")
# The limit on the items of a batch. Every node accepts a message of this size.
MAX_BATCH_SIZE = 500
# While this many batches for a peer are unanswered, further items wait and form a larger one. A
# program that uses few locks never reaches this, so its messages are not delayed.
MAX_BATCHES_IN_FLIGHT = 4

_ATOMS = {
    Operation.REQUEST: Atom("request"),
    Operation.RELEASE: Atom("release"),
    Operation.HOLD: Atom("hold"),
    Operation.LISTED: Atom("listed"),
}
_OPERATIONS = {atom: operation for operation, atom in _ATOMS.items()}

type OnAnswers = Callable[[NodeName, list[tuple[Send, Answer]]], None]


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


def write_reply(answers: list[Answer]) -> Any:
    return LOCKS, [CONFLICT if a is Answer.CONFLICT else a is Answer.GRANTED for a in answers]


def _read_answer(term: Any) -> Answer:
    if term is True:
        return Answer.GRANTED
    return Answer.CONFLICT if term is CONFLICT else Answer.REFUSED


class _Item(NamedTuple):
    operation: Operation
    key: Key
    request: Send | None  # if the machine waits for the answer


@dataclass(slots=True, eq=False)
class _Link:
    """The batches on one connection."""

    peer: NodeName
    is_voter: bool
    queue: deque[_Item] = field(default_factory=deque)
    in_flight: dict[Reference, list[_Item]] = field(default_factory=dict)


class LockBatches:
    """The batches that this node sends. All of its locks share one pid in them.

    That is enough because only one local claim at a time requests each lock. If a peer disconnects,
    ``on_answers`` does not hear of its unanswered requests.
    """

    def __init__(self, processes: Processes, log: RateLimitedLogger, on_answers: OnAnswers) -> None:
        self._processes = processes
        self._log = log
        self._on_answers = on_answers
        self._pid = processes.identifiers.make_pid()
        self._soon = current_soon()
        self._links: dict[NodeName, _Link] = {}  # one for each connected Python peer
        self._unflushed: dict[_Link, None] = {}
        self._is_flush_scheduled = False
        processes.serve(self._pid, self._on_reply)

    def peer_up(self, connection: Connection, *, is_voter: bool) -> None:
        if connection.capabilities.runs_library:
            self._links[connection.peer.name] = _Link(connection.peer.name, is_voter)

    def peer_gone(self, node: NodeName) -> None:
        self._links.pop(node, None)

    def add(self, send: Send) -> bool:
        """Queue an operation for `flush_soon`. Return False if the peer takes no batches."""
        link = self._links.get(send.peer)
        if link is None:
            return False

        # Other peers only get notices of releases. They also poll, so a slow one needs no more.
        if link.is_voter or len(link.queue) < MAX_HELD_LOCKS:
            request = None if send.operation is Operation.RELEASE else send
            link.queue.append(_Item(send.operation, send.claim.key, request))
            self._unflushed[link] = None
        return True

    def add_listed(self, node: NodeName) -> None:
        if (link := self._links.get(node)) is not None:
            link.queue.append(_Item(Operation.LISTED, b"", None))
            self._unflushed[link] = None

    def flush_soon(self) -> None:
        # The messages of one read can cause many requests, and those belong in one batch.
        if self._unflushed and not self._is_flush_scheduled:
            self._is_flush_scheduled = self._soon.try_call(self._flush)
            if not self._is_flush_scheduled:
                self._flush()

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        links, self._unflushed = self._unflushed, {}
        for link in links:
            while (
                link.queue and len(link.in_flight) < MAX_BATCHES_IN_FLIGHT and self._is_open(link)
            ):
                count = min(len(link.queue), MAX_BATCH_SIZE)
                self._send(link, [link.queue.popleft() for _ in range(count)])

    def _is_open(self, link: _Link) -> bool:
        return self._links.get(link.peer) is link

    def _send(self, link: _Link, items: list[_Item]) -> None:
        processes = self._processes
        ref = processes.identifiers.make_reference()
        link.in_flight[ref] = items
        request = (LOCKS, [(_ATOMS[item.operation], item.key) for item in items])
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
                pass
            case _:
                self._log.warning(
                    "[%s] an invalid reply to a lock request counts as a refusal", link.peer
                )
                terms = [False] * len(items)

        pairs = zip(items, terms, strict=True)
        if answers := [(item.request, _read_answer(term)) for item, term in pairs if item.request]:
            self._on_answers(link.peer, answers)
        if link.queue:
            self._unflushed[link] = None
            self.flush_soon()
