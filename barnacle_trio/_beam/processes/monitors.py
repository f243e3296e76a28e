"""Tracks the monitors that local processes create, and the monitors that watch local processes."""

from collections.abc import Callable
from typing import Any, Protocol

from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.control import Identifiers
from barnacle_trio.etf import Atom, Pid, Reference, encode
from barnacle_trio.etf._decode import decode_bare
from .inbox import Down, Inbox
from .links import NOCONNECTION, NOPROC
from .signals import SYSTEM_LIMIT, AnyDest, GlobalName, Signals, locate
from .table import ProcessEntry, ProcessTable, WatchKey

# Called with the exit reason, at most once.
type OnDown = Callable[[Any], None]

# Looks up a name in the background, then calls back with the pid or the reason for the failure.
type FindGlobalName = Callable[[GlobalName, Callable[[Pid | Atom], None]], None]


class MonitorHandler(Protocol):
    """Handles the monitors with which the local process ``owner`` watches processes on ``peer``.

    One handler can serve many monitors, which saves memory.
    """

    peer: NodeName
    owner: Pid

    def down(self, ref: Reference, reason: Any) -> None:
        """Handle the exit of a process or the loss of its node, at most once per monitor."""

    def remove(self, ref: Reference) -> Pid | Atom:
        """Handle the removal of a monitor, and return the pid or name that it monitored."""


class _SingleMonitor:
    """A `MonitorHandler` for exactly one monitor."""

    __slots__ = ("on_down", "owner", "peer", "target")

    def __init__(self, peer: NodeName, target: Pid | Atom, on_down: OnDown, owner: Pid) -> None:
        self.peer = peer
        self.target = target
        self.on_down = on_down
        self.owner = owner

    def down(self, _ref: Reference, reason: Any) -> None:
        self.on_down(reason)

    def remove(self, _ref: Reference) -> Pid | Atom:
        return self.target


class Monitors:
    """Creates, removes and fires monitors. ``len()`` counts the monitors this node created."""

    def __init__(
        self,
        identifiers: Identifiers,
        table: ProcessTable,
        signals: Signals,
        find_global_name: FindGlobalName,
    ) -> None:
        self._identifiers = identifiers
        self._table = table
        self._signals = signals
        self._owned: dict[Reference, MonitorHandler] = {}
        self._find_global_name = find_global_name

    def __len__(self) -> int:
        return len(self._owned)

    # -- monitors that this node owns -------------------------------------------------------------

    def monitor(self, inbox: Inbox, dest: AnyDest) -> Reference:
        """Implement `Mailbox.monitor`."""
        entry = self._table.require(inbox)
        target: Pid | Atom
        if isinstance(dest, GlobalName):
            encode(dest.name)  # An invalid name must raise here, not in the background.
            # These are placeholders until the lookup finishes. No process has this name.
            peer = self._signals.local
            target = NOPROC
        else:
            peer, target = locate(dest)

        ref = self._identifiers.make_reference()
        entry.monitors.add(ref)
        self._owned[ref] = _SingleMonitor(
            peer, target, lambda reason: inbox.deliver_event(Down(ref, dest, reason)), inbox.pid
        )

        if isinstance(dest, GlobalName):
            self._find_global_name(dest, lambda result: self._on_lookup_done(ref, result))
        else:
            self._signals.call_when_connected(peer, lambda: self._send_monitor(ref, target))
        return ref

    def _on_lookup_done(self, ref: Reference, result: Pid | Atom) -> None:
        """Monitor the pid that a global name resolved to.

        If the lookup failed, ``result`` is an atom, and the monitor fires with it as the reason.
        """
        monitor = self._owned.get(ref)
        if not isinstance(monitor, _SingleMonitor):
            return  # The monitor was removed during the lookup.
        if isinstance(result, Atom):
            self._fire(ref, result)
            return

        peer, target = locate(result)
        monitor.peer = peer
        monitor.target = target
        self._signals.call_when_connected(peer, lambda: self._send_monitor(ref, target))

    def add(
        self, ref: Reference, peer: NodeName, target: Pid | Atom, owner: Pid, on_down: OnDown
    ) -> None:
        """Monitor a process on a connected node. ``on_down`` is called at most once."""
        self.add_with_handler(ref, target, _SingleMonitor(peer, target, on_down, owner))

    def add_with_handler(self, ref: Reference, target: Pid | Atom, handler: MonitorHandler) -> None:
        """Like `add`, with a handler that may be shared between monitors."""
        self._owned[ref] = handler
        self._send_monitor(ref, target)

    def _send_monitor(self, ref: Reference, target: Pid | Atom) -> None:
        monitor = self._owned.get(ref)
        if monitor is None:
            return  # The monitor was removed while the node was being dialled.

        if not self._signals.enqueue(monitor.peer, control.Monitor(monitor.owner, target, ref)):
            self._fire(ref, NOCONNECTION)
        self._signals.dispatch_local()

    def demonitor(self, ref: Reference) -> None:
        """Remove a monitor, if it has not fired."""
        monitor = self._pop(ref)
        if monitor is not None:
            target = monitor.remove(ref)
            self._signals.enqueue(monitor.peer, control.Demonitor(monitor.owner, target, ref))
            self._signals.dispatch_local()

    def fire_for_oversized_reply(self, peer: NodeName, ref: Reference) -> None:
        """Fire the monitor ``ref`` with ``system_limit``, because a call's reply was too large.

        This is for calls that a process makes by hand, with `monitor` and an ordinary message. The
        reply was dropped, so the caller would otherwise wait forever.
        """
        monitor = self._owned.get(ref)
        if type(monitor) is _SingleMonitor and monitor.peer == peer:
            self.demonitor(ref)
            monitor.down(ref, SYSTEM_LIMIT)

    def fire_noconnection(self, peer: NodeName) -> None:
        """Fire, with ``noconnection``, every monitor that watches a process on ``peer``."""
        for ref, monitor in tuple(self._owned.items()):
            if monitor.peer == peer:
                self._fire(ref, NOCONNECTION)

    def _fire(self, ref: Reference, reason: Any) -> None:
        monitor = self._pop(ref)
        if monitor is not None:
            monitor.down(ref, reason)

    def _pop(self, ref: Reference) -> MonitorHandler | None:
        """Remove a monitor without notifying the other node, and return its handler."""
        monitor = self._owned.pop(ref, None)
        if monitor is not None:
            owner = self._table.by_pid.get(monitor.owner)
            if owner is not None:
                owner.monitors.discard(ref)
        return monitor

    # -- incoming signals -------------------------------------------------------------------------

    def handle(self, peer: NodeName, message: control.Message) -> None:
        """Handle a monitor, demonitor or monitor exit signal from ``peer``.

        For the first two, the caller has already checked that the sender is a process of ``peer``.
        """
        match message:
            case control.MonitorExit(ref=ref, reason=reason):
                monitor = self._owned.get(ref)
                if monitor is not None and monitor.peer == peer:
                    self._fire(ref, reason)
            case control.Monitor(sender=watcher, target=target, ref=ref):
                self._on_monitor(peer, watcher, target, ref)
            case control.Demonitor(sender=watcher, target=target, ref=ref):
                entry = self._table.find(target)
                if entry is not None:
                    self._remove_watcher(entry, watcher, ref)

    def _on_monitor(self, peer: NodeName, watcher: Pid, target: Pid | Atom, ref: Reference) -> None:
        entry = self._table.find(target)
        if entry is None:
            if target not in self._table.services:
                self._signals.enqueue_to(watcher, control.MonitorExit(target, watcher, ref, NOPROC))
            return

        is_local = peer == self._signals.local
        if is_local or self._table.has_capacity(peer, self._table.watches(peer)):
            self.add_watcher(entry, watcher, target, ref)
        else:
            refusal = control.MonitorExit(target, watcher, ref, SYSTEM_LIMIT)
            self._signals.enqueue_to(watcher, refusal)

    # -- monitors on local processes --------------------------------------------------------------

    def add_watcher(
        self, entry: ProcessEntry, watcher: Pid, target: Pid | Atom, ref: Reference
    ) -> None:
        """Record a monitor on a process. ``target`` is the pid or name that the watcher used."""
        key = watcher.wire + ref.wire
        watches = self._table.watches(watcher.node.name)
        if key not in watches:
            watches[key] = entry
            entry.watchers[key] = target.wire

    def is_watched(self, pid: Pid, by: Pid) -> bool:
        """Return whether the process ``by`` monitors the local process ``pid``.

        The caller of a gen_server normally monitors it. C and Java nodes cannot create monitors,
        so their processes count as watchers while their node is connected.
        """
        # Search backwards: the monitor of a call is recent, and there may be very many others.
        keys = reversed(self._table.by_pid[pid].watchers)
        if any(key.startswith(by.wire) for key in keys):
            return True

        connection = self._signals.get(by.node.name)  # type: ignore[arg-type]  # equals its NodeName
        return connection is not None and connection.capabilities.is_c_or_java

    def _remove_watcher(self, entry: ProcessEntry, watcher: Pid, ref: Reference) -> None:
        key = watcher.wire + ref.wire
        if entry.watchers.pop(key, None) is not None:
            del self._table.watches(watcher.node.name)[key]
            self._report_demonitor(entry, ref)

    def remove_watchers(self, watches: dict[WatchKey, ProcessEntry]) -> None:
        """Remove the monitors with which a disconnected peer was watching local processes."""
        for key, entry in watches.items():
            if entry.watchers.pop(key, None) is not None:
                _watcher, ref = _decode_watch_key(key)
                self._report_demonitor(entry, ref)

    def _report_demonitor(self, entry: ProcessEntry, ref: Reference) -> None:
        if entry.inbox.on_demonitor is not None:
            entry.inbox.on_demonitor(ref)

    def fail_call(
        self,
        peer: NodeName,
        target: Pid | Atom,
        caller: tuple[Pid, Reference] | None,
        reason: Atom = SYSTEM_LIMIT,
    ) -> None:
        """Make a call to ``target`` fail, by firing the monitor that the caller waits on.

        ``caller`` is the caller's pid and reference, or None if the message was not a call.
        """
        if caller is None:
            return

        watcher, ref = caller
        key = watcher.wire + ref.wire
        entry = self._table.find(target)
        if entry is not None and key in entry.watchers:
            monitored = entry.watchers.pop(key)
            self._table.watches(watcher.node.name).pop(key, None)
            self._send_monitor_exit(key, monitored, reason)
        elif target in self._table.services and watcher.node.name == peer:
            # Monitors on services are not recorded.
            self._send_monitor_exit(key, target.wire, reason)

    def notify_exit(self, entry: ProcessEntry, reason: Any) -> None:
        """Notify all watchers of a process that it has ended."""

        def notify(key: WatchKey) -> None:
            # An earlier notification may have closed the connection and removed this watcher.
            if key in entry.watchers:
                self._table.watches(watcher_node(key)).pop(key, None)
                self._send_monitor_exit(key, entry.watchers.pop(key), reason)

        self._signals.notify_all(tuple(entry.watchers), notify)

    def _send_monitor_exit(self, key: WatchKey, target: bytes, reason: Any) -> None:
        watcher, ref = _decode_watch_key(key)
        monitored = control.restore_atom(decode_bare(target)[0])
        self._signals.enqueue_to(watcher, control.MonitorExit(monitored, watcher, ref, reason))


def watcher_node(key: WatchKey) -> str:
    """Return the name of the watcher's node, without decoding the whole key."""
    # The key starts with the pid's tag, the atom's tag, the length of the name, and the name.
    return key[3 : 3 + key[2]].decode()


def _decode_watch_key(key: WatchKey) -> tuple[Pid, Reference]:
    watcher, offset = decode_bare(key)
    return watcher, decode_bare(key, offset)[0]
