"""Process groups, compatible with OTP's ``pg``.

A scope is a process that is registered under the scope's name. It exchanges members with the scopes
of the same name on other nodes. Its messages are handled synchronously as they arrive, in order
with other signals, so it needs neither a task nor a queue.

Changes are merged instead of being queued for their subscribers. A slow subscriber therefore costs
little memory, and does not see a process that joined and left between two reads.
"""

import logging
import math
import weakref
from collections import Counter, defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from typing import Any
from weakref import WeakSet, WeakValueDictionary

import trio

from barnacle_trio._base.dataclasses import pickle_by_name
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.home_thread import HomeThread
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.protocol import control, pg
from barnacle_trio.etf import Atom, EncodeError, Pid, Reference
from .inbox import Inbox
from .router import Processes

logger = logging.getLogger("barnacle_trio.messages")


# After a node is first asked for its members, queries wait this many seconds for its reply.
DISCOVERY_TIMEOUT = 1.0

# Takes a peer, and a group in which that peer no longer has a member.
type DepartureCallback = Callable[[NodeName, pg.Key], None]


@dataclass(slots=True)
class _LocalMember:
    """A local process that is in at least one group. ``groups`` counts its joins."""

    monitor: Reference
    groups: dict[pg.Key, int] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class _RemoteScope:
    """The ``pg`` scope of the same name on another node. ``table`` holds that node's members."""

    node: NodeName
    pid: Pid
    monitor: Reference
    table: pg.MembershipTable = field(default_factory=pg.MembershipTable)


class Scope:
    """A ``pg`` scope on this node. It exists from its first use until the node is closed."""

    def __init__(
        self,
        name: str,
        processes: Processes,
        connected: Collection[NodeName],
        on_departure: DepartureCallback | None,
    ) -> None:
        processes.check_name_is_free(name)
        self.name = name
        self.pid = processes.identifiers.make_pid()
        self.subscribers = GroupSubscribers()
        self._registered_name = Atom(name)
        self._processes = processes
        self._local_node = NodeName(processes.identifiers.node.name)
        self._on_departure = on_departure
        self._log = RateLimitedLogger(logger)

        self._members: dict[Pid, _LocalMember] = {}
        self._table = pg.MembershipTable()
        self._remotes: dict[NodeName, _RemoteScope] = {}

        # The nodes that have yet to send their members. The value is a monitor on the scope's name
        # on that node, which fires immediately if the node has no such scope.
        self._pending_discoveries: dict[NodeName, Reference] = {}
        # The pending nodes that have not replied since they connected. A node that lacks this
        # scope is asked again and again, and must not count as silent each time.
        self._silent_nodes: set[NodeName] = set()
        self._discovery_waiters = trio.lowlevel.ParkingLot()
        self._discovery_deadline = -math.inf

        processes.serve(self.pid, self._on_message)
        processes.serve(self._registered_name, self._on_message)
        for node in tuple(connected):
            self.discover(node)

    # -- local members ----------------------------------------------------------------------------

    def join(self, pid: Pid, group: Any, count: int = 1) -> None:
        """Add a local process to a group ``count`` times. `Mailbox.join_group` has the errors."""
        key, name = pg.key_and_copy(group)
        count = self._table.join(key, pid, count)
        if not count:
            raise ConfigurationError(
                f"this node has reached the limit on memberships in scope {self.name}"
            )

        member = self._members.get(pid)
        if member is None:
            member = _LocalMember(self._processes.identifiers.make_reference())
            self._members[pid] = member
            self._processes.monitors.add(
                member.monitor, self._local_node, pid, self.pid, partial(self._on_member_exit, pid)
            )
        _add_count(member.groups, key, count)

        self.subscribers.record(key, pid, count)
        for pids in pg.repeated(pid, count):
            self._broadcast(pg.join(self.pid, name, pids))

    def leave(self, pid: Pid, group: Any, count: int = 1) -> bool:
        """Remove up to ``count`` memberships of a local process. Returns False if it has none."""
        key, name = pg.key_and_copy(group)
        count = self._table.leave(key, pid, count)
        if not count:
            return False
        self.subscribers.record(key, pid, -count)

        member = self._members[pid]
        _add_count(member.groups, key, -count)
        if not member.groups:
            del self._members[pid]
            self._processes.monitors.demonitor(member.monitor)

        for pids in pg.repeated(pid, count):
            self._broadcast(pg.leave(self.pid, pids, [name]))
        return True

    def _on_member_exit(self, pid: Pid, _reason: Any) -> None:
        keys_by_count = defaultdict(list)
        for key, count in self._members.pop(pid).groups.items():
            self._table.leave(key, pid, count)
            self.subscribers.record(key, pid, -count)
            keys_by_count[count].append(key)

        for count, keys in keys_by_count.items():
            for pids, batch in product(pg.repeated(pid, count), pg.batches(keys)):
                self._broadcast(pg.leave(self.pid, pids, [pg.name_of(key) for key in batch]))

    # -- queries ----------------------------------------------------------------------------------

    @property
    def local_memberships(self) -> int:
        """How often the processes of this node have joined a group, and not left it."""
        return self._table.memberships

    @property
    def node_count(self) -> int:
        """How many nodes share this scope, including this one."""
        return len(self._remotes) + 1

    def local_members(self, group: Any) -> list[Pid]:
        return pg.expand(self._table.counts(pg.key_and_copy(group)[0]))

    def members(self, group: Any) -> list[Pid]:
        """Return the members of a group on all nodes, starting with the local ones."""
        return pg.expand(self.counts(group))

    def counts(self, group: Any) -> dict[Pid, int]:
        """Like `members`, but return each process once, with the number of its memberships."""
        return self.counts_by_key(pg.key_and_copy(group)[0])

    def counts_by_key(self, key: pg.Key) -> dict[Pid, int]:
        counts = dict(self._table.counts(key))
        for remote in self._remotes.values():
            counts.update(remote.table.counts(key))
        return counts

    def changes(self, group: Any, *, max_wait: float = math.inf) -> GroupChanges:
        """Follow a group. The first change waits for discovery, for up to ``max_wait`` seconds."""
        key = pg.key_and_copy(group)[0]
        return GroupChanges(self, key, max_wait, self._processes.thread)

    def names(self) -> list[Any]:
        """Return the names of all groups that have a member on any node."""
        keys = dict.fromkeys(self._table.groups())
        for remote in self._remotes.values():
            keys.update(dict.fromkeys(remote.table.groups()))
        return [pg.name_of(key) for key in keys]

    def keys_on(self, node: NodeName) -> list[pg.Key]:
        """Return the keys of the groups that have a member on a peer, or on this node."""
        if node == self._local_node:
            return list(self._table.groups())
        remote = self._remotes.get(node)
        return [] if remote is None else list(remote.table.groups())

    def is_discovering(self) -> bool:
        """Return whether `wait_for_discovery` would wait."""
        return bool(self._pending_discoveries) and trio.current_time() < self._discovery_deadline

    def is_waiting_for(self, node: str) -> bool:
        """Return whether a peer has yet to reply to the first request for its group members."""
        return node in self._silent_nodes

    async def wait_for_discovery(self) -> None:
        """Wait until all peers have sent their group members, for at most `DISCOVERY_TIMEOUT`."""
        await trio.lowlevel.checkpoint()
        if self.is_discovering():
            with trio.move_on_at(self._discovery_deadline):  # noqa: ASYNC912 - the loop is entered
                while self._pending_discoveries:
                    await self._discovery_waiters.park()

    # -- other nodes ------------------------------------------------------------------------------

    def discover(self, node: NodeName) -> None:
        """Ask a connected node for its group members. A node that lacks this scope won't reply."""
        self._discovery_deadline = trio.current_time() + DISCOVERY_TIMEOUT
        self._silent_nodes.add(node)
        self._send_discover(node)

    def rediscover(self, node: NodeName) -> bool:
        """Ask a connected node for its group members again, in case it has started this scope.

        Returns False, and sends nothing, if the members are known or a request is in flight.
        """
        if node in self._remotes or node in self._pending_discoveries:
            return False
        self._send_discover(node)
        return True

    def _send_discover(self, node: NodeName) -> None:
        if node not in self._pending_discoveries:
            ref = self._processes.identifiers.make_reference()
            self._pending_discoveries[node] = ref
            self._processes.monitors.add(
                ref, node, self._registered_name, self.pid, partial(self._finish_discovery, node)
            )

        request = pg.discover(self.pid)
        self._processes.emit(node, control.RegSend(self.pid, self._registered_name, request))

    def _finish_discovery(self, node: NodeName, _reason: Any = None) -> None:
        self._silent_nodes.discard(node)
        ref = self._pending_discoveries.pop(node, None)
        if ref is not None:
            self._processes.monitors.demonitor(ref)
        if not self._pending_discoveries:
            self._discovery_waiters.unpark_all()

    def _on_message(self, node: NodeName, payload: Any) -> None:
        message = pg.parse(payload)
        if message is None or message.scope.node.name != node or node == self._local_node:
            self._log.warning("[%s] sent invalid data to group scope %r: ignored", node, self.name)
            return

        remote = self._remotes.get(node)
        is_new = remote is None or remote.pid != message.scope
        if remote is None or is_new:
            if not isinstance(message, pg.Discover | pg.Sync):
                return  # OTP also drops joins and leaves from a scope that it does not know yet.
            remote = self._add_remote(node, message.scope)

        match message:
            case pg.Discover() if is_new:
                # `_add_remote` has sent the local members. Ask for the remote ones, but only once.
                if node not in self._pending_discoveries:
                    self._send(remote, pg.discover(self.pid))
            case pg.Discover():
                self._send_members(remote)
            case pg.Sync(groups=groups):
                self.subscribers.record_all_left(remote.table)
                remote.table = pg.MembershipTable()
                for key, pids in groups:
                    self._add_remote_members(remote, key, pids)
                self._finish_discovery(node)
            case pg.Join(group=key, pids=pids):
                self._add_remote_members(remote, key, pids)
            case pg.Leave(pids=pids, groups=keys):
                for key, (pid, count) in product(keys, pids.items()):
                    if left := remote.table.leave(key, pid, count):
                        self.subscribers.record(key, pid, -left)
                        if self._on_departure is not None and not remote.table.counts(key):
                            self._on_departure(node, key)

    def _add_remote_members(self, remote: _RemoteScope, key: pg.Key, pids: pg.Counts) -> None:
        if self._remotes.get(remote.node) is not remote:
            return  # `_add_remote` removed it again, because sending the local members failed.

        excess = 0
        for pid, count in pids.items():
            if joined := remote.table.join(key, pid, count):
                self.subscribers.record(key, pid, joined)
            excess += count - joined
        if excess:
            self._log.warning(
                "[%s] has too many members in group scope %r: the excess is ignored",
                remote.node,
                self.name,
            )

    def _add_remote(self, node: NodeName, pid: Pid) -> _RemoteScope:
        """Register the scope process of another node, and send it this node's group members.

        The members must be sent before any ``leave`` message, because OTP's scope crashes if a
        member that it does not know leaves.
        """
        previous = self._remotes.get(node)
        if previous is not None:  # The remote scope was restarted.
            self._remove_remote(previous)

        remote = _RemoteScope(node, pid, self._processes.identifiers.make_reference())
        self._remotes[node] = remote
        self._processes.monitors.add(
            remote.monitor, node, pid, self.pid, partial(self._remove_remote, remote)
        )
        self._send_members(remote)
        return remote

    def _remove_remote(self, remote: _RemoteScope, _reason: Any = None) -> None:
        """Forget a remote scope and its members. Also called when the monitor on it fires."""
        if self._remotes.get(remote.node) is remote:
            del self._remotes[remote.node]
            self.subscribers.record_all_left(remote.table)
            self._processes.monitors.demonitor(remote.monitor)
            if self._on_departure is not None:
                for key in remote.table.groups():
                    self._on_departure(remote.node, key)

    # -- outgoing messages ------------------------------------------------------------------------

    def _send_members(self, remote: _RemoteScope) -> None:
        table = self._table
        groups = ((pg.name_of(key), pg.expand(table.counts(key))) for key in table.groups())
        try:
            self._send(remote, pg.sync(self.pid, groups))
        except EncodeError as error:
            self._log.warning(
                "[%s] could not send the members of scope %r: %s", remote.node, self.name, error
            )
            self._remove_remote(remote)

    def _send(self, remote: _RemoteScope, message: Any) -> None:
        self._processes.emit(remote.node, control.Send(self.pid, remote.pid, message))

    def _broadcast(self, message: Any) -> None:
        # Iterate over a copy: sending can detect a lost connection, which removes its scope.
        for remote in tuple(self._remotes.values()):
            self._send(remote, message)


class Groups:
    """All ``pg`` scopes (independent sets of process groups) of this node."""

    def __init__(self, processes: Processes) -> None:
        self._processes = processes
        self._connected: set[NodeName] = set()
        self._scopes: dict[str, Scope] = {}
        self._departure_callbacks: dict[str, DepartureCallback] = {}

    def watch_departures(self, scope: str, callback: DepartureCallback) -> None:
        """Set the callback of a scope that does not exist yet. This does not create the scope."""
        self._departure_callbacks[scope] = callback

    def scope(self, name: str) -> Scope:
        """Return a scope, creating it on first use."""
        scope = self._scopes.get(name)
        if scope is None:
            scope = Scope(
                name, self._processes, self._connected, self._departure_callbacks.get(name)
            )
            self._scopes[name] = scope
        return scope

    def find_scope(self, name: str) -> Scope | None:
        """Return a scope if this node already uses it."""
        return self._scopes.get(name)

    def join(self, inbox: Inbox, scope: str, group: Any, count: int = 1) -> None:
        if inbox.ended:
            raise trio.ClosedResourceError("the mailbox was closed")
        self.scope(scope).join(inbox.pid, group, count)

    def leave(self, inbox: Inbox, scope: str, group: Any) -> bool:
        return scope in self._scopes and self._scopes[scope].leave(inbox.pid, group)

    def close(self) -> None:
        """On node shutdown, make every `GroupChanges` iterator raise `trio.ClosedResourceError`."""
        for scope in self._scopes.values():
            scope.subscribers.close()

    def peer_up(self, node: NodeName) -> None:
        """Ask a newly connected peer for its group members, in every scope.

        This node must ask, because the scopes of a BEAM node do not contact hidden nodes.
        """
        self._connected.add(node)
        for scope in tuple(self._scopes.values()):
            scope.discover(node)

    def rediscover(self, hidden: Collection[NodeName]) -> int:
        """Look for new scopes on the ``hidden`` peers, and return the number of requests sent.

        Call this periodically, because a BEAM node announces a new scope only to visible nodes.
        """
        nodes = self._connected.intersection(hidden)
        scopes = tuple(self._scopes.values())
        return sum(scope.rediscover(node) for scope in scopes for node in nodes)

    def peer_gone(self, node: NodeName) -> None:
        """Forget a disconnected peer.

        Its group members are removed separately, when the monitors on its scopes fire.
        """
        self._connected.discard(node)


class _LazyMembers:
    """Computes `GroupChange.members` on first access, because a group may be very large."""

    __slots__ = ("__weakref__", "_source")
    _source: GroupChanges

    def __getattr__(self, name: str) -> Any:
        if name != "members":
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        members = self._source.members_at(self)
        object.__setattr__(self, name, members)
        return members


@pickle_by_name
@dataclass(frozen=True, slots=True)
class GroupChange(_LazyMembers):
    """The members of a process group after a change, from `Node.group_changes`.

    ``joined`` and ``left`` are the difference from the previous change. In the first change, all
    members count as joined. A process is listed once for each time that it joined or left.
    """

    members: list[Pid]
    joined: list[Pid]
    left: list[Pid]


class GroupSubscribers:
    """The `GroupChanges` iterators of one scope. They are referenced weakly."""

    def __init__(self) -> None:
        self._by_group: WeakValueDictionary[pg.Key, WeakSet[GroupChanges]] = WeakValueDictionary()
        self._closed = False

    def add(self, group: pg.Key, subscriber: GroupChanges) -> WeakSet[GroupChanges]:
        """Add a subscriber to a group, and return the set of the group's subscribers.

        The subscriber must keep a reference to the set, because this object holds it only weakly.
        """
        subscribers = self._by_group.setdefault(group, WeakSet())
        subscribers.add(subscriber)
        return subscribers

    def record(self, group: pg.Key, pid: Pid, delta: int) -> None:
        """Record that a process has joined a group ``delta`` times, or left if that is negative."""
        for subscriber in self._by_group.get(group, ()):
            subscriber.record(pid, delta)

    def record_all_left(self, table: pg.MembershipTable) -> None:
        """Record that all members in ``table`` have left their groups."""
        for group in tuple(self._by_group):
            for pid, count in table.counts(group).items():
                self.record(group, pid, -count)

    def close(self) -> None:
        """Wake all subscribers, so that they notice that the node was closed."""
        self._closed = True
        for subscribers in self._by_group.values():
            for subscriber in subscribers:
                subscriber.changed.set()

    def check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this node was closed")


class GroupChanges:
    """The async iterator that `Node.group_changes` returns."""

    def __init__(self, scope: Scope, group: pg.Key, max_wait: float, thread: HomeThread) -> None:
        self._scope = scope
        self._thread = thread
        self._max_wait = max_wait
        self._group = group
        self.changed = trio.Event()
        # How many times each process was a member at the last change. None before the first change.
        self._members: dict[Pid, int] | None = None
        # For each process, its joins minus its leaves: within the last change, and since then.
        self._last_deltas: dict[Pid, int] = {}
        self._pending_deltas: dict[Pid, int] = {}
        # Weak references to the last two changes, whose `members` may not have been computed yet.
        self._last_change: Callable[[], GroupChange | None] = lambda: None
        self._previous_change: Callable[[], GroupChange | None] = lambda: None

    def record(self, pid: Pid, delta: int) -> None:
        _add_count(self._pending_deltas, pid, delta)
        self.changed.set()

    def __aiter__(self) -> GroupChanges:
        return self

    @trio.lowlevel.enable_ki_protection  # An interrupt inside `Event.wait` would corrupt Trio.
    async def __anext__(self) -> GroupChange:
        self._thread.check()
        subscribers = self._scope.subscribers
        if self._members is None:
            with trio.move_on_after(self._max_wait):
                await self._scope.wait_for_discovery()
        else:
            await trio.lowlevel.checkpoint()
        subscribers.check_open()

        # Check again, because another task may have taken the first change in the meantime.
        if self._members is None:
            self._subscription = subscribers.add(self._group, self)
            self._members = {}
            self._pending_deltas = self._scope.counts_by_key(self._group)
        else:
            while not self._pending_deltas:
                if self.changed.is_set():  # If it is not set, other tasks may be waiting on it.
                    self.changed = trio.Event()
                await self.changed.wait()
                subscribers.check_open()

        return self._take_change(self._members)

    def _take_change(self, members: dict[Pid, int]) -> GroupChange:
        """Apply the pending joins and leaves to ``members``, and return them as a `GroupChange`."""
        # `members_at` works only for the last two changes. The older of them is about to drop out,
        # so compute its members now.
        expiring_change = self._previous_change()
        if expiring_change is not None:
            _ = expiring_change.members

        deltas = self._pending_deltas
        self._pending_deltas = {}
        for pid, delta in deltas.items():
            _add_count(members, pid, delta)

        # Bypass the constructor, so that `members` stays unset until it is accessed.
        change = GroupChange.__new__(GroupChange)
        counts = Counter(deltas)
        object.__setattr__(change, "joined", list((+counts).elements()))
        object.__setattr__(change, "left", list((-counts).elements()))
        object.__setattr__(change, "_source", self)

        self._last_deltas = deltas
        self._previous_change = self._last_change
        self._last_change = weakref.ref(change)
        return change

    def members_at(self, change: object) -> list[Pid]:
        """Return the group's members just after ``change``, one of the last two changes."""
        counts = dict(self._members or {})
        if change is not self._last_change():
            for pid, delta in self._last_deltas.items():
                _add_count(counts, pid, -delta)

        has_duplicates = len(counts) != sum(counts.values())
        return pg.expand(counts) if has_duplicates else list(counts)


def _add_count[K](counts: dict[K, int], key: K, delta: int) -> None:
    """Add ``delta`` to the count of ``key``, and remove the entry if it reaches zero."""
    counts[key] = counts.get(key, 0) + delta
    if not counts[key]:
        del counts[key]
