"""A member's table of global names, bulk updates to it, and conflict resolution."""

import logging
from collections.abc import Container, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

import trio

from barnacle_trio._base.errors import RemoteError
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName, parse_name
from barnacle_trio._beam.processes.inbox import KILL
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._beam.protocol import control
from barnacle_trio._owners.context import RemoteCall
from barnacle_trio._owners.keys import GLOBAL, GLOBAL_NAME_SERVER, Key, encoded_key
from barnacle_trio.etf import Atom, EncodeError, Export, Pid, Reference
from barnacle_trio.etf._decode import decode_bare
from barnacle_trio.etf._encode import canonical, encode_list_of
from barnacle_trio.etf._terms import Encoded
from .messages import (
    BATCH_SIZE,
    RANDOM_EXIT,
    NameChange,
    NameDeletion,
    NameEntry,
    PackedEntry,
    pack,
    read_changes,
    read_names,
    unpack,
)

logger = logging.getLogger("barnacle_trio.node")

# Any member can add to the tables of the others, so the table and its entries are bounded.
MAX_NAMES = 20_000
MAX_NAME_BYTES = 1024
MAX_RESOLVER_BYTES = 4096

# Seconds that other nodes have to resolve all conflicts of a merge. No name can be registered
# while a merge waits for them.
RESOLVE_TIMEOUT = 5.0

NONE = Atom("none")
NAME_CONFLICT = Atom("global_name_conflict")

# A `NameEntry` whose name, pid and method are encoded. A table can have tens of thousands of rows,
# and garbage collection pauses all tasks. The collector skips plain tuples of bytes, but it would
# visit named tuples.
type _Row = tuple[bytes, bytes, bytes, NodeName | None]
_PID: Final = 1
_REGISTRAR: Final = 3


def name_key(name: Any) -> Key:
    """Return a global name's table key. Raises `EncodeError` if it is invalid or too large."""
    return encoded_key(_encode_name(name))


def _encode_name(name: Any) -> bytes:
    encoded = canonical(name)
    if len(encoded) > MAX_NAME_BYTES:
        raise EncodeError(
            f"a global name must encode to at most {MAX_NAME_BYTES} bytes, got {len(encoded)}"
        )
    return encoded


class NameTable:
    """The global names that this member knows.

    Each named process is monitored. Its name is removed when it exits or its node disconnects.
    """

    def __init__(self, processes: Processes) -> None:
        self._processes = processes
        self._pid = processes.identifiers.make_pid()
        self._monitors: WeakValueDictionary[NodeName, _NameMonitors] = WeakValueDictionary()
        self._rows: dict[Key, _Row] = {}
        self._monitor_refs: dict[Key, Reference] = {}
        self._key_by_pid: dict[bytes, Key] = {}
        self._last_method = RANDOM_EXIT.wire

    def __len__(self) -> int:
        return len(self._rows)

    def __contains__(self, key: object) -> bool:
        return key in self._rows

    def entries(self, exclude: Container[Key] = ()) -> list[NameEntry]:
        return [_decode_row(row) for key, row in self._rows.items() if key not in exclude]

    def encoded(self) -> Encoded:
        """Return the table as an encoded list of ``{Name, Pid, Method}`` tuples."""
        return encode_list_of([b"h\3%b%b%b" % row[:_REGISTRAR] for row in self._rows.values()])

    def get_pid(self, name: Any) -> Pid | None:
        return self.get_pid_by_key(name_key(name))

    def get_pid_by_key(self, key: Key) -> Pid | None:
        row = self._rows.get(key)
        return None if row is None else decode_bare(row[_PID])[0]

    def get_entry(self, name: Any) -> NameEntry | None:
        row = self._rows.get(name_key(name))
        return None if row is None else _decode_row(row)

    def external(self) -> tuple[NameEntry, ...]:
        """Return the entries of processes on C nodes."""
        return tuple(_decode_row(row) for row in self._rows.values() if row[_REGISTRAR] is not None)

    def has_other_name(self, pid: Pid, name: Any) -> bool:
        """Return whether ``pid`` is registered under a name other than ``name``."""
        key = name_key(name)
        return self._key_by_pid.get(pid.wire, key) != key

    def put(self, entry: NameEntry) -> bool:
        """Add or replace an entry, and return False if the table is full.

        Raises `EncodeError` if the name or its conflict resolver (``method``) is too large.
        """
        name = _encode_name(entry.name)
        pid = entry.pid.wire
        method = entry.method.wire
        if len(method) > MAX_RESOLVER_BYTES:
            raise EncodeError(
                "the conflict resolver of a global name must encode to at most "
                f"{MAX_RESOLVER_BYTES} bytes, got {len(method)}"
            )

        key = encoded_key(name)
        old_row = self._rows.get(key)
        if old_row is not None and old_row[_PID] == pid:
            return True
        self._remove_key(key)
        if len(self._rows) >= MAX_NAMES:
            return False

        # Nearly all names have the same method, so let them share one bytes object.
        if method == self._last_method:
            method = self._last_method
        self._last_method = method

        self._rows[key] = name, pid, method, entry.registrar
        self._key_by_pid[pid] = key
        ref = self._processes.identifiers.make_reference()
        self._monitor_refs[key] = ref
        self._monitor(ref, key, entry)
        return True

    def on_process_down(self, key: Key, ref: Reference) -> None:
        if self._monitor_refs.get(key) == ref:
            self._pop_row(key)

    def remove(self, name: Any) -> None:
        self._remove_key(name_key(name))

    def _remove_key(self, key: Key) -> None:
        if key in self._rows:
            self._processes.monitors.demonitor(self._pop_row(key))

    def _pop_row(self, key: Key) -> Reference:
        """Delete a row, and return the reference of its monitor."""
        pid = self._rows.pop(key)[_PID]
        if self._key_by_pid.get(pid) == key:
            del self._key_by_pid[pid]
        return self._monitor_refs.pop(key)

    def _monitor(self, ref: Reference, key: Key, entry: NameEntry) -> None:
        """Arrange for `on_process_down` to run when the process exits or its node disconnects."""
        node = entry.registrar or parse_name(entry.pid.node.name)
        target = entry.pid if entry.registrar is None else GLOBAL_NAME_SERVER
        if node is None:
            self.on_process_down(key, ref)
        else:
            add_monitor = partial(self._add_monitor, ref, key, node, target)
            self._processes.signals.call_when_connected(node, add_monitor)

    def _add_monitor(self, ref: Reference, key: Key, node: NodeName, target: Pid | Atom) -> None:
        if self._monitor_refs.get(key) != ref:
            return  # The name was removed or reassigned while we were connecting to the node.

        monitors = self._monitors.get(node)
        if monitors is None:
            monitors = _NameMonitors(node, self._pid, self)
            self._monitors[node] = monitors
        monitors.targets[ref] = key, target.wire
        self._processes.monitors.add_with_handler(ref, target, monitors)


def _decode_row(row: _Row) -> NameEntry:
    name, pid, method = (decode_bare(encoded)[0] for encoded in row[:_REGISTRAR])
    return NameEntry(name, pid, method, row[_REGISTRAR])


class _NameMonitors:
    """This node's monitors on the processes of one node that have global names."""

    def __init__(self, peer: NodeName, owner: Pid, names: NameTable) -> None:
        self.peer = peer
        self.owner = owner
        # The key of the name and the encoded target, for each monitor.
        self.targets: dict[Reference, tuple[Key, bytes]] = {}
        self._names = names

    def down(self, ref: Reference, _reason: Any) -> None:
        key, _ = self.targets.pop(ref)
        self._names.on_process_down(key, ref)

    def remove(self, ref: Reference) -> Pid | Atom:
        _, encoded_target = self.targets.pop(ref)
        target: Pid | Atom = decode_bare(encoded_target)[0]
        return target


class NameComparison(NamedTuple):
    """The result of comparing a peer's names with ours."""

    local_changes: list[NameChange]  # For this node and the members that it knows.
    peer_changes: list[NameChange]
    equal: bool  # Whether all of the peer's names were already in our table.


class NameUpdater:
    """Compares and applies the names that other members send, in batches."""

    def __init__(self, names: NameTable, resolver: ConflictResolver) -> None:
        self._names = names
        self._resolver = resolver
        self._log = RateLimitedLogger(logger)

    async def compare(self, terms: Sequence[Any], *, resolve: bool) -> NameComparison:
        """Compare a peer's global names with ours, and return the changes that each side needs.

        If ``resolve`` is true, this node resolves name conflicts. Otherwise the peer does.
        """
        local_changes: list[NameChange] = []
        peer_changes: list[NameChange] = []
        equal = True
        deadline = trio.current_time() + RESOLVE_TIMEOUT
        await trio.lowlevel.checkpoint()

        for batch in _batches(terms):
            for theirs in read_names(batch):
                ours = self._local_entry(theirs)
                if ours is None or ours.pid != theirs.pid:
                    equal = False

                if ours is None or ours.pid == theirs.pid:
                    # Include names that we already have, since other members may have lost them.
                    local_changes.append(pack(theirs))
                elif resolve:
                    winner = await self._resolver.pick_winner(ours, theirs, deadline)
                    if winner is None:
                        local_changes.append(NameDeletion(ours.name))
                        peer_changes.append(NameDeletion(ours.name))
                    elif winner is ours:
                        peer_changes.append(winner)
                    else:
                        local_changes.append(winner)
            await trio.lowlevel.checkpoint()

        return NameComparison(local_changes, peer_changes, equal)

    async def apply(self, terms: Sequence[Any], external: Iterable[NameEntry]) -> list[NameChange]:
        """Parse name changes, apply them to our table, and return the parsed changes.

        ``external`` lists the names that belong to processes on C nodes.
        """
        await trio.lowlevel.checkpoint()

        # Parse everything first, so that a malformed change raises before any is applied.
        changes: list[NameChange] = []
        for batch in _batches(terms):
            changes += read_changes(batch)
            await trio.lowlevel.checkpoint()

        external_by_key = _index_by_key(external)
        for batch in _batches(changes):
            for change in batch:
                try:
                    self._apply_change(change, external_by_key)
                except EncodeError as error:
                    self._log.warning("ignoring a global name from another node: %s", error)
            await trio.lowlevel.checkpoint()
        return changes

    def _local_entry(self, entry: NameEntry) -> NameEntry | None:
        """Return our entry for the same name, or ``entry`` itself if the pids match."""
        try:
            is_same = self._names.get_pid(entry.name) == entry.pid
            return entry if is_same else self._names.get_entry(entry.name)
        except EncodeError:
            return None  # `apply` logs the error later.

    def _apply_change(self, change: NameChange, external_by_key: dict[Key, NameEntry]) -> None:
        if isinstance(change, NameDeletion):
            self._names.remove(change.name)
            return

        entry = unpack(change) if isinstance(change, PackedEntry) else change
        external = external_by_key.get(name_key(entry.name)) if external_by_key else None
        if external is not None and external.pid == entry.pid:
            entry = entry._replace(registrar=external.registrar)

        if not self._names.put(entry):
            self._log.warning(
                "the cluster has more than %d global names: this node ignores the rest", MAX_NAMES
            )


def _index_by_key(entries: Iterable[NameEntry]) -> dict[Key, NameEntry]:
    """Index entries by the key of their name, skipping invalid names."""
    index = {}
    for entry in entries:
        try:
            index[name_key(entry.name)] = entry
        except EncodeError:
            continue
    return index


def _batches(items: Sequence[Any]) -> Iterator[Sequence[Any]]:
    return (items[start : start + BATCH_SIZE] for start in range(0, len(items), BATCH_SIZE))


class ConflictResolver:
    """Decides which of two processes keeps a name, and kills or notifies the loser."""

    def __init__(self, processes: Processes, call: RemoteCall) -> None:
        self._processes = processes
        self._call = call
        self._pid = processes.identifiers.make_pid()

    async def resolve(self, method: Any, name: Any, other_pid: Any, local_pid: Any) -> Any:
        """Implement ``global:resolve_it``, and return the pid that keeps the name, or ``none``.

        A member that finds a name conflict calls this on the node of ``local_pid``. As in OTP, the
        losing process is killed unless ``method`` asks for a notification instead.
        """
        await trio.lowlevel.checkpoint()
        if not (isinstance(other_pid, Pid) and isinstance(local_pid, Pid)):
            raise RemoteError("error", Atom("badarg"))
        if not self._processes.identifiers.is_ours(local_pid):
            raise RemoteError("error", Atom("badarg"))
        if not self._processes.exists(local_pid):
            return other_pid

        match method:
            case Export(function=Atom("notify_all_name")):
                self._notify(other_pid, (NAME_CONFLICT, name, local_pid))
                self._notify(local_pid, (NAME_CONFLICT, name, other_pid))
                return NONE
            case Export(function=Atom("random_notify_name")):
                winner, loser = _winner_and_loser(local_pid, other_pid)
                self._notify(loser, (NAME_CONFLICT, name))
                return winner
        return self._kill_loser(name, local_pid, other_pid)

    async def pick_winner(
        self, ours: NameEntry, theirs: NameEntry, deadline: float
    ) -> NameEntry | None:
        """Resolve a conflict found in a merge, and return the winner, or None if both lose.

        The conflict resolver ``ours.method`` decides, on the node of ``ours.pid``. If that node
        does not reply before ``deadline``, one of the two processes is killed.
        """
        await trio.lowlevel.checkpoint()
        identifiers = self._processes.identifiers
        if identifiers.is_ours(theirs.pid) and not self._processes.exists(theirs.pid):
            return ours

        args = (ours.method, ours.name, theirs.pid, ours.pid)
        winner: Any = None
        if identifiers.is_ours(ours.pid):
            winner = await self.resolve(*args)
        else:
            try:
                with trio.move_on_at(deadline):
                    winner = await self._call(ours.pid.node.name, GLOBAL, "resolve_it", args)
            except Exception as error:  # A bad reply from a peer must not crash this node.
                logger.debug(
                    "could not resolve the conflict over %s: %r", safe_repr(ours.name), error
                )
        if winner is None:
            winner = self._kill_loser(ours.name, ours.pid, theirs.pid)

        if winner == ours.pid:
            return ours
        if winner == theirs.pid:
            return theirs
        return None

    def _kill_loser(self, name: Any, our_pid: Pid, their_pid: Pid) -> Pid:
        """Kill one of two processes that have the same global name, and return the survivor."""
        winner, loser = _winner_and_loser(our_pid, their_pid)
        logger.warning(
            "two processes had the global name %s: killing the one on %s",
            safe_repr(name),
            loser.node.name,
        )
        self._emit(loser, control.Exit2(self._pid, loser, KILL))
        return winner

    def _notify(self, pid: Pid, message: Any) -> None:
        self._emit(pid, control.Send(self._pid, pid, message))

    def _emit(self, pid: Pid, message: control.Message) -> None:
        """Send a signal to a process, connecting to its node first if necessary.

        Name conflicts are found as a network partition heals, when some nodes are not connected.
        """
        peer = NodeName(pid.node.name)
        self._processes.signals.call_when_connected(
            peer, lambda: self._processes.emit(peer, message)
        )


def _winner_and_loser(first: Pid, second: Pid) -> tuple[Pid, Pid]:
    """Return the winner and the loser of a name conflict. The smaller node name wins."""
    winner, loser = sorted((first, second), key=lambda pid: pid.node.name)
    return winner, loser
