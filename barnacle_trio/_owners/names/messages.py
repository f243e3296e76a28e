"""Builds and parses the messages that members of ``global`` exchange (version 8), without I/O.

A *tag* identifies one merge attempt on one node. A *locker* is the process that represents a member
in the requester id of the names lock. *External* names belong to processes on C nodes.
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from barnacle_trio._base.errors import RemoteProtocolError
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.names import NodeName, parse_name
from barnacle_trio._beam.protocol.control import GEN_CAST
from barnacle_trio._owners.keys import GLOBAL
from barnacle_trio.etf import Atom, Export, Fun, Limits, Pid
from barnacle_trio.etf._decode import decode_bare
from barnacle_trio.etf._encode import encode_bare, encode_list_of

VERSION = 8
MAX_NODES_PER_MESSAGE = 10_000

BATCH_SIZE = 50  # The number of names to process between two checkpoints.
# The start of the encoded tuple ``{insert, Entry}``.
_INSERT_PREFIX = b"h\2" + Atom("insert").wire

# The parts of a message are encoded and decoded without size limits, which apply to the whole.
_NO_LIMITS = Limits(max_bytes=2**40, max_elements=2**40)

# OTP's default conflict resolver, which kills one of the two processes.
RANDOM_EXIT = Export(GLOBAL, Atom("random_exit_name"), 3)


class NameEntry(NamedTuple):
    """A global name and its process.

    ``method`` is the function that resolves a conflict over the name. For a process on a C node,
    ``registrar`` is the BEAM node that registered the name.
    """

    name: Any
    pid: Pid
    method: Any = RANDOM_EXIT
    registrar: NodeName | None = None


class NameDeletion(NamedTuple):
    """A change that removes a name."""

    name: Any


# An encoded `NameEntry` without its registrar. The decoder never produces a bytearray, so a peer
# cannot forge one.
PackedEntry = bytearray

type NameChange = NameEntry | NameDeletion | PackedEntry

# The requester id of the names lock during a merge: both lockers, in Erlang's term order.
type Lockers = list[Pid]


class Connect(NamedTuple):
    """Opens a merge: the sender has connected, and does not share names with the receiver yet."""

    tag: int
    locker: Pid
    version: int = VERSION


class Ack(NamedTuple):
    """Acknowledges a `Connect`."""

    tag: int
    peer_tag: int


class InSync(NamedTuple):
    """Tells the receiver that the sender will not merge name tables with it.

    The sender is either a guest, or has already learned about the receiver from another member.
    """


class Cancel(NamedTuple):
    """Aborts the receiver's merge attempt, because the two nodes are out of step."""

    tag: int


class LockSet(NamedTuple):
    """Reports whether the sender holds the names lock for the merge.

    ``tag`` is None if the sender knows of no merge with the receiver.
    """

    locker: Pid
    held: bool
    tag: int | None


class Exchange(NamedTuple):
    """Carries the sender's whole table of global names.

    Build ``names`` with `NameTable.encoded`, and parse it with `read_names`.
    """

    names: Any
    tag: int


class Resolved(NamedTuple):
    """Carries the name changes for the receiver to apply, and the members that the sender knows.

    Parse received ``changes`` with `read_changes`, here and in `NewNodes`.
    """

    changes: Sequence[Any]
    nodes: tuple[NodeName, ...]
    external: tuple[NameEntry, ...]
    tag: int


class NewNodes(NamedTuple):
    """Announces the result of a merge to the other members: changed names and new nodes.

    ``lockers`` is the requester that holds the names lock.
    """

    changes: Sequence[Any]
    external: tuple[NameEntry, ...]
    nodes: tuple[NodeName, ...]
    lockers: Lockers | Pid


class LostConnection(NamedTuple):
    """Reports that ``node`` lost its connection to ``other``.

    ``creation`` and ``number`` identify the report, so that each member forwards it only once.
    """

    node: NodeName
    creation: int
    number: int
    other: NodeName


class RemoveConnection(NamedTuple):
    """Asks the receiver to disconnect from ``node``."""

    node: NodeName


type Message = (
    Connect
    | Ack
    | InSync
    | Cancel
    | LockSet
    | Exchange
    | Resolved
    | NewNodes
    | LostConnection
    | RemoveConnection
)


def merge_requester(one: Pid, other: Pid) -> Lockers:
    """Return the requester id of the names lock for a merge. Both members get the same value."""
    return sorted((one, other), key=lambda pid: (pid.serial, pid.id, pid.node.name, pid.creation))


def to_term(message: Message, local_node: Atom) -> Any:
    """Convert a message to the term for ``global_name_server``.

    A malformed term would crash the BEAM node that receives it.
    """
    cast: Any
    locker_info: Any
    match message:
        case Ack():
            return (Atom("init_connect_ack"), local_node, message.peer_tag, message.tag)
        case LostConnection(node=node, other=other):
            lost = Atom("lost_connection")
            return (lost, Atom(node), message.creation, message.number, Atom(other))
        case RemoveConnection():
            return (Atom("remove_connection"), Atom(message.node))
        case Connect():
            locker_info = (Atom("locker"), Atom("no_longer_a_pid"), {}, message.locker)
            cast = (Atom("init_connect"), (VERSION, message.tag), local_node, locker_info)
        case InSync():
            cast = (Atom("in_sync"), local_node, True)
        case LockSet(tag=tag):
            optional_tag = () if tag is None else (tag,)
            cast = (Atom("lock_set"), message.locker, message.held, [], *optional_tag)
        case Exchange():
            cast = (Atom("exchange"), local_node, message.names, [], message.tag)
        case Resolved() | NewNodes():
            changes = encode_list_of([*map(_encode_change, message.changes)])
            nodes = [(Atom(node), VERSION) for node in message.nodes]
            external = [
                (entry.name, entry.pid, Atom(entry.registrar))
                for entry in message.external
                if entry.registrar
            ]
            if isinstance(message, Resolved):
                unused = Atom("unused")
                cast = (Atom("resolved"), local_node, changes, nodes, unused, external, message.tag)
            else:
                options = [(Atom("vsn"), VERSION), (Atom("lock"), (GLOBAL, message.lockers))]
                cast = (Atom("new_nodes"), local_node, changes, external, nodes, options)
        case Cancel():
            raise ValueError("Cancel is never sent: this node closes the connection instead")
    return (GEN_CAST, cast)


def pack(entry: NameEntry) -> PackedEntry:
    return PackedEntry(bytes(encode_bare(entry[:3], limits=_NO_LIMITS)))


def unpack(packed: PackedEntry) -> NameEntry:
    return NameEntry(*decode_bare(bytes(packed), limits=_NO_LIMITS)[0])


def _encode_change(change: NameChange) -> bytes:
    if isinstance(change, NameDeletion):
        return bytes(encode_bare((Atom("delete"), change.name), limits=_NO_LIMITS))
    packed = pack(change) if isinstance(change, NameEntry) else change
    return _INSERT_PREFIX + packed


# -- parsing --------------------------------------------------------------------------------------

_CAST_KINDS = {"init_connect", "in_sync", "lock_set", "exchange", "resolved", "new_nodes"}
_PLAIN_KINDS = {"init_connect_ack", "cancel_connect", "lost_connection", "remove_connection"}


def from_term(term: Any) -> Message | None:
    """Parse a term, or return None if it is not a message between members.

    Raises `RemoteProtocolError` if it is such a message, but malformed.
    """
    match term:
        case (Atom("$gen_cast"), (Atom(name=kind), *_) as message) if kind in _CAST_KINDS:
            pass
        case (Atom(name=kind), *_) as message if kind in _PLAIN_KINDS:
            pass
        case _:
            return None

    try:
        return _read(message)
    except RemoteProtocolError, ValueError:
        raise RemoteProtocolError(
            f"the {kind} message is malformed: {safe_repr(message)}"
        ) from None


def _read(message: Any) -> Message:
    match message:
        case (
            Atom("init_connect"),
            (int(version), int(tag), *_),
            Atom(),
            (Atom(), _, _, Pid() as locker),
        ):
            return Connect(tag, locker, min(version, VERSION))
        case (Atom("in_sync"), *_):
            return InSync()
        case (Atom("lock_set"), Pid() as locker, bool(held), _):
            return LockSet(locker, held, None)
        case (Atom("lock_set"), Pid() as locker, bool(held), _, int(tag)):
            return LockSet(locker, held, tag)
        case (Atom("exchange"), Atom(), list(names), _, int(tag)):
            return Exchange(names, tag)
        case (Atom("resolved"), Atom(), list(changes), list(nodes), _, list(external), int(tag)):
            return Resolved(changes, read_nodes(nodes), _read_external(external), tag)
        case (Atom("new_nodes"), Atom(), list(changes), list(external), list(nodes), list(options)):
            requester = _read_lockers(options)
            return NewNodes(changes, _read_external(external), read_nodes(nodes), requester)
        case (Atom("init_connect_ack"), Atom(), int(tag), int(peer_tag)):
            return Ack(tag=peer_tag, peer_tag=tag)
        case (Atom("cancel_connect"), Atom(), int(tag)):
            return Cancel(tag)
        case (
            Atom("lost_connection"),
            Atom(name=node),
            int(creation),
            int(number),
            Atom() as other,
        ):
            return LostConnection(NodeName(node), creation, number, NodeName(other.name))
        case (Atom("remove_connection"), Atom(name=node)):
            return RemoveConnection(NodeName(node))
    raise ValueError


def _read_lockers(options: list[Any]) -> Lockers | Pid:
    for option in options:
        match option:
            case (Atom("lock"), (_, ([Pid(), Pid()] | Pid()) as requester)):
                return requester
    raise ValueError


def _read_external(terms: list[Any]) -> tuple[NameEntry, ...]:
    entries = []
    for term in terms:
        match term:
            case (name, Pid() as pid, Atom(name=registrar)):
                entries.append(NameEntry(name, pid, registrar=NodeName(registrar)))
            case _:
                raise ValueError
    return tuple(entries)


def read_nodes(terms: Sequence[Any]) -> tuple[NodeName, ...]:
    """Parse a list of ``Node`` or ``{Node, Version}`` terms. Raises `ValueError` if malformed."""
    nodes = []
    for term in terms:
        has_version = type(term) is tuple and len(term) == 2 and type(term[1]) is int
        node = term[0] if has_version else term
        if type(node) is not Atom or len(terms) > MAX_NODES_PER_MESSAGE:
            raise ValueError
        nodes.append(NodeName(node.name))
    return tuple(nodes)


def read_names(terms: Iterable[Any]) -> list[NameEntry]:
    """Parse the names of an `Exchange`, or a batch of them.

    Entries whose pid has an unusable node name are skipped. Raises `RemoteProtocolError` if an
    entry is malformed.
    """
    entries = []
    for term in terms:
        match term:
            case (name, Pid() as pid, (Export() | Fun()) as method):
                if parse_name(pid.node.name) is not None:
                    entries.append(NameEntry(name, pid, method))
            case _:
                raise RemoteProtocolError(f"a global name is malformed: {safe_repr(term)}")
    return entries


def read_changes(terms: Iterable[Any]) -> list[NameChange]:
    """Parse the name changes of a `Resolved` or `NewNodes` message.

    Invalid entries are treated as in `read_names`. Changes that were created locally are already
    parsed, and are returned as they are.
    """
    changes: list[NameChange] = []
    for term in terms:
        match term:
            case NameEntry() | NameDeletion() | PackedEntry():
                changes.append(term)
            case (Atom("insert"), triple):
                changes += read_names([triple])
            case (Atom("delete"), name):
                changes.append(NameDeletion(name))
            case _:
                raise RemoteProtocolError(
                    f"a change of global names is malformed: {safe_repr(term)}"
                )
    return changes


def read_registration(request: Any) -> NameEntry | None:
    """Parse a ``register`` call, or return None if the request is not a valid one."""
    match request:
        case (Atom("register"), name, Pid() as pid, (Export() | Fun()) as method):
            return None if parse_name(pid.node.name) is None else NameEntry(name, pid, method)
        case (
            Atom("register_ext"),
            name,
            Pid() as pid,
            (Export() | Fun()) as method,
            Atom() as node,
        ):
            registrar = parse_name(node.name)
            return None if registrar is None else NameEntry(name, pid, method, registrar)
    return None
