"""The messages between the scope processes of OTP's ``pg``, and the table of group members.

Source: the exchange protocol described at the top of OTP's ``pg`` module. An OTP scope process
crashes on any other message, so send only those that `discover`, `sync`, `join` and `leave` build.
"""

from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from itertools import groupby
from typing import Any, NamedTuple

from barnacle_trio.etf import Atom, EncodeError, Pid, decode, encode
from barnacle_trio.etf._encode import canonical

# These limits apply to each node within each scope.
MAX_MEMBERSHIPS = 100_000
MAX_NAME_BYTES = 16 * 1024 * 1024  # the total size of the group names

MAX_BATCH_BYTES = 64 * 1024  # approximate limit for the group names in one message, in bytes
MAX_BATCH_PIDS = 100  # limit for the pids in one join or leave message

GEN_CAST = Atom("$gen_cast")
DISCOVER = Atom("discover")
SYNC = Atom("sync")
JOIN = Atom("join")
LEAVE = Atom("leave")

# A group name can be any term. Its key is a canonical encoding, so equal terms have equal keys.
type Key = bytes
# How often each process is a member. A worker joins once for each of its slots, so the cost of a
# group must depend on its processes, and not on its memberships.
type Counts = Mapping[Pid, int]


class Discover(NamedTuple):
    """The process ``scope`` asks for this node's group members. The reply must be a `Sync`."""

    scope: Pid


class Sync(NamedTuple):
    """All groups and their members on the node where the process ``scope`` runs."""

    scope: Pid
    groups: list[tuple[Key, Counts]]


class Join(NamedTuple):
    """Processes on the node of ``scope`` have joined a group."""

    scope: Pid
    group: Key
    pids: Counts


class Leave(NamedTuple):
    """Every listed process leaves every listed group. A group may be listed repeatedly."""

    scope: Pid
    pids: Counts
    groups: list[Key]


type Message = Discover | Sync | Join | Leave
_PLACEHOLDER_PID = Pid(node=Atom("nobody@nowhere"), id=0, serial=0, creation=0)


def parse(message: Any) -> Message | None:
    """Parse a message from another node's scope process. Return None if it is invalid."""
    try:
        match message:
            # A third element is a version, which nodes accept since OTP 26.
            case (Atom("discover"), Pid() as scope, *rest) if len(rest) < 2:
                return Discover(scope)
            case (Atom("$gen_cast"), (Atom("sync"), Pid() as scope, list() as groups)):
                members = [(canonical(name), _parse_pids(scope, pids)) for name, pids in groups]
                return Sync(scope, members)
            case (Atom("join"), Pid() as scope, group, pids):
                return Join(scope, canonical(group), _parse_pids(scope, pids))
            case (Atom("leave"), Pid() as scope, pids, list() as groups):
                return Leave(
                    scope, _parse_pids(scope, pids), [canonical(group) for group in groups]
                )
    except EncodeError, TypeError, ValueError:
        pass
    return None


def _parse_pids(scope: Pid, pid_or_pids: Any) -> Counts:
    counts: dict[Pid, int] = {}
    for pid, repeats in groupby(pid_or_pids if type(pid_or_pids) is list else [pid_or_pids]):
        if type(pid) is not Pid or pid.node is not scope.node:
            raise ValueError("a scope may only report processes of its own node")
        counts[pid] = counts.get(pid, 0) + len(list(repeats))
    return counts


def expand(counts: Counts) -> list[Pid]:
    """Return a list in which each process appears as often as it is a member."""
    pids = []
    for pid, count in counts.items():
        pids += [pid] * count
    return pids


def key_and_copy(group: Any) -> tuple[Key, Any]:
    """Return the canonical key of a group name, and a copy of the name.

    Raises `EncodeError` if the name cannot be sent to other nodes.
    """
    parts = group if type(group) is tuple else (group,)
    if len(parts) <= _MAX_CACHED_ATOMS and all(type(part) is Atom for part in parts):
        return _cached_round_trip(group)
    return _round_trip(group)


def _round_trip(group: Any) -> tuple[Key, Any]:
    # Wrap the name in a sync message, so that the nesting limit applies as it does when sending.
    message = decode(encode(sync(_PLACEHOLDER_PID, [(group, [_PLACEHOLDER_PID])])))
    _gen_cast, (_sync, _scope, [(term, _members)]) = message
    return canonical(term), term


# Streams and `Node.run_all` look up their groups in each call. These names have only atoms. Other
# names may be mutable, or equal in Python but not in Erlang, like 1 and 1.0.
_MAX_CACHED_ATOMS = 3
_cached_round_trip = lru_cache(maxsize=256)(_round_trip)


def name_of(key: Key) -> Any:
    """Return the group name that a key encodes."""
    return decode(b"\x83" + key)


def discover(scope: Pid) -> Any:
    return (DISCOVER, scope)


def sync(scope: Pid, groups: Iterable[tuple[Any, list[Pid]]]) -> Any:
    """Build a `Sync` message. Each group must be listed once, by its name, and have members."""
    return (GEN_CAST, (SYNC, scope, list(groups)))


def join(scope: Pid, group: Any, pids: Pid | list[Pid]) -> Any:
    return (JOIN, scope, group, pids)


def leave(scope: Pid, pids: Pid | list[Pid], groups: list[Any]) -> Any:
    """Build a `Leave` message. The receiver must know the groups from an earlier sync or join."""
    return (LEAVE, scope, pids, groups)


def repeated(pid: Pid, count: int) -> Iterator[Pid | list[Pid]]:
    """Yield ``count`` memberships of a process in batches, each for one `join` or `leave`."""
    for sent in range(0, count, MAX_BATCH_PIDS):
        size = min(count - sent, MAX_BATCH_PIDS)
        yield pid if size == 1 else [pid] * size


def batches(groups: Iterable[Key]) -> Iterator[list[Key]]:
    """Yield the group keys in batches, each small enough for one `leave` message."""
    batch: list[Key] = []
    size = 0
    for key in groups:
        if batch and size + len(key) > MAX_BATCH_BYTES:
            yield batch
            batch = []
            size = 0
        batch.append(key)
        size += len(key)
    if batch:
        yield batch


class MembershipTable:
    """The members of each group on one node."""

    def __init__(self) -> None:
        self._groups: dict[Key, dict[Pid, int]] = {}
        self.memberships = 0
        self._name_bytes = 0

    def join(self, group: Key, pid: Pid, count: int = 1) -> int:
        """Add ``pid`` to the group up to ``count`` times, and return how many joins fit."""
        name_bytes = self._name_bytes
        if group not in self._groups:
            name_bytes += len(group)
        count = min(count, MAX_MEMBERSHIPS - self.memberships)
        if not count or name_bytes > MAX_NAME_BYTES:
            return 0

        members = self._groups.setdefault(group, {})
        members[pid] = members.get(pid, 0) + count
        self.memberships += count
        self._name_bytes = name_bytes
        return count

    def leave(self, group: Key, pid: Pid, count: int = 1) -> int:
        """Undo up to ``count`` joins of ``pid`` to the group, and return how many there were."""
        members = self._groups.get(group)
        if members is None or pid not in members:
            return 0

        count = min(count, members[pid])
        members[pid] -= count
        if not members[pid]:
            del members[pid]
        if not members:
            del self._groups[group]
            self._name_bytes -= len(group)
        self.memberships -= count
        return count

    def counts(self, group: Key) -> Counts:
        return self._groups.get(group, {})

    def groups(self) -> Iterable[Key]:
        return self._groups.keys()
