"""Manages the local processes, and routes incoming signals to them.

All functions here are synchronous. Work that must wait for a connection runs in a callback. A
signal between local processes is handled like a signal from a peer, but bypasses the network. The
rules come from OTP's "Distribution Protocol", and from "Processes" in its reference manual.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from barnacle_trio._base.errors import CLOSED_BY_US_HINT, ConfigurationError
from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.home_thread import HomeThread
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.phase import Phase
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.connections.drops import FULL, TOO_LARGE
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.control import GEN_CALL, NOTSUP, Identifiers
from barnacle_trio._beam.protocol.fragments import is_fragment
from barnacle_trio._status.model import JobState
from barnacle_trio.etf import Atom, Limits, Pid, Reference
from .active_calls import ActiveCalls
from .inbox import NORMAL, Exit, Inbox
from .links import NOCONNECTION, Links
from .monitors import FindGlobalName, Monitors
from .pending import PendingReply
from .signals import SYSTEM_LIMIT, Signals
from .table import ProcessEntry, ProcessTable

logger = logging.getLogger("barnacle_trio.messages")


class DropCounts(NamedTuple):
    """How many messages were dropped because a mailbox was ``full``, or due to their ``size``."""

    full: int
    size: int


class Processes:
    """Opens and closes the local processes, and dispatches signals to them."""

    # The fast path substitutes its subclasses.
    table_class = ProcessTable
    monitors_class = Monitors

    def __init__(
        self,
        identifiers: Identifiers,
        signals: Signals,
        phase: Phase,
        work: ActiveCalls,
        find_global_name: FindGlobalName,
    ) -> None:
        self.identifiers = identifiers
        self.signals = signals
        self.phase = phase
        self.work = work
        self.thread = HomeThread()
        self.jobs: dict[tuple[str, JobState], int] = defaultdict(int)  # For the node's status.
        # The outgoing calls, keyed by encoded reference. A call uses the same reference as the
        # alias for its reply and as the reference of its monitor.
        self.calls: dict[bytes, PendingReply] = {}
        # The peer whose data is being handled. The router sets it, because the compiled code
        # delivers messages without their sender.
        self.reading_from = signals.local

        self.table = self.table_class()
        self.services = self.table.services
        self.links = Links(self.table, signals, self.close)
        self.monitors = self.monitors_class(identifiers, self.table, signals, find_global_name)

        self._rejected_by_ended = 0  # The sum of `Inbox.rejected` over all ended processes.
        self._oversized = 0
        self._oversized_for_inboxes = 0  # These are also included in `Inbox.rejected`.
        self._log = RateLimitedLogger(logger)
        self._oversized_log = RateLimitedLogger(logger)

        self._handle_spawn_request: Callable[[NodeName, control.SpawnRequest], None]
        self._on_reject = self._handle_rejected_message  # All inboxes share this bound method.
        signals.register_local_handler(self.handle)

    def register_spawn_handler(
        self, handler: Callable[[NodeName, control.SpawnRequest], None]
    ) -> None:
        """Set the function that handles spawn requests from peers.

        The handler cannot be a constructor argument, because the object that provides it is built
        from this one. A forwarding function would solve that, but cost an extra call per request.
        """
        self._handle_spawn_request = handler

    # -- local processes --------------------------------------------------------------------------

    def open(self, *, name: str | None = None, trap_exits: bool = False, max_length: int) -> Inbox:
        """Create a process and return its inbox."""
        pid = self.identifiers.make_pid()
        inbox = Inbox(pid, name=name, trap_exits=trap_exits, max_length=max_length)
        self.add(inbox)
        if self.phase.is_closed:
            inbox.leave()
        return inbox

    def add(self, inbox: Inbox) -> None:
        """Register a process whose inbox the caller has created."""
        if inbox.name is not None:
            self.check_name_is_free(inbox.name)
        inbox.on_reject = self._on_reject
        self.table.add(inbox)

    def check_name_is_free(self, name: str) -> None:
        if self.exists(Atom(name)):
            raise ConfigurationError(f"a process is already registered as {name!r}")

    def close(self, inbox: Inbox, reason: Any = NORMAL) -> None:
        """End a process: remove the monitors it created, then notify its watchers and links."""
        inbox.close()
        entry = self.table.remove(inbox)
        if entry is None:
            return

        self._rejected_by_ended += inbox.rejected
        self.signals.notify_all(tuple(entry.monitors), self.monitors.demonitor)
        self.monitors.notify_exit(entry, reason)
        self.links.notify_exit(entry, reason)
        self.signals.dispatch_local()

    def leave(self) -> None:
        """Wake the processes of a closed node, so that none waits for messages."""
        for entry in self.table.by_pid.values():
            entry.inbox.leave()

    def inboxes(self) -> Iterable[Inbox]:
        return tuple(entry.inbox for entry in self.table.by_pid.values())

    def dropped(self) -> DropCounts:
        rejected = self._rejected_by_ended + sum(inbox.rejected for inbox in self.inboxes())
        return DropCounts(full=rejected - self._oversized_for_inboxes, size=self._oversized)

    def whereis(self, name: str) -> Inbox | None:
        entry = self.table.find(Atom(name))
        return None if entry is None else entry.inbox

    def exists(self, target: Any) -> bool:
        """Return whether a pid or name belongs to a live process or a service of this node."""
        return self.table.find(target) is not None or target in self.services

    def serve(
        self,
        target: Pid | Atom,
        service: Callable[[NodeName, Any], None],
        *,
        handles_calls: bool = False,
    ) -> None:
        """Handle the messages to a pid or name with a callback instead of a process.

        Exit signals to ``target`` are ignored, and monitors on it never fire.

        Args:
          target: the pid or name to serve.
          service: called with the sender's node and the message. It must not block. If it raises
            `RemoteProtocolError`, the connection is closed.
          handles_calls: whether ``service`` replies to gen_server calls. If false, such calls fail
            with ``notsup``, because the caller would otherwise wait forever. Other kinds of calls
            always fail that way.
        """

        def handle_message(peer: NodeName, message: Any, _size: int) -> None:
            caller = control.caller_from_message(message)
            if caller is None or (handles_calls and message[0] is GEN_CALL):
                service(peer, message)
            else:
                self.monitors.fail_call(peer, target, caller, NOTSUP)

        self.services[target] = handle_message

    def spawned(
        self, peer: NodeName, request: control.SpawnRequest, pid: Pid, *, link: bool, monitor: bool
    ) -> None:
        """Set up the link and monitor that a spawn request asked for, and reply with ``pid``."""
        entry = self.table.by_pid[pid]
        flags = 0
        if link:
            self.links.add(entry, request.sender).active = True
            flags |= control.SPAWNED_LINKED
        if monitor:
            self.monitors.add_watcher(entry, request.sender, pid, request.ref)
            flags |= control.SPAWNED_MONITORED

        reply = control.SpawnReply(request.ref, request.sender, control.SpawnFlags(flags), pid)
        self.emit(peer, reply)

    # -- signals ----------------------------------------------------------------------------------

    def emit(self, peer: NodeName, message: control.Message) -> bool:
        """Send a signal to a node. Returns False if the node is not connected."""
        sent = self.signals.enqueue(peer, message)
        self.signals.dispatch_local()
        return sent

    def handle(self, peer: NodeName, message: control.Message, size: int = 0) -> None:
        """Handle a signal from ``peer``. ``size`` is its size on the wire, in bytes."""
        match message:
            case control.Send() | control.RegSend():
                to = message.to
                payload = message.payload
                entry = self.table.find(to)
                if type(payload) is control.OversizedPayload:
                    self._handle_oversized_message(peer, to, entry, payload, size)
                elif entry is not None:
                    entry.inbox.deliver(payload, size)
                elif to in self.services:
                    self.services[to](peer, payload, size)

            case control.AliasSend(to=ref, payload=payload):
                if ref.wire in self.calls:
                    self.calls[ref.wire].reply(payload)

            case control.MonitorExit() | control.LinkExit() | control.Exit2() if (
                type(message.reason) is control.OversizedPayload
            ):
                self._record_oversized(peer, None, message.reason)
                self.handle(peer, message._replace(reason=SYSTEM_LIMIT))

            case control.MonitorExit(ref=ref, reason=reason) if ref.wire in self.calls:
                if self.calls[ref.wire].peer == peer:
                    self.calls[ref.wire].down(reason)

            case control.MonitorExit():
                self.monitors.handle(peer, message)

            case control.SpawnReply(ref=ref, result=result):
                if ref.wire in self.calls and self.calls[ref.wire].peer == peer:
                    call = self.calls[ref.wire]
                    if type(result) is Pid:
                        call.started(result.wire)
                    else:
                        call.refused(result)

            case control.GroupLeader() | control.Unknown():
                pass

            # The remaining signals act on behalf of their sender, so it must belong to the peer.
            case _ if not self._check_sender(peer, message.sender):
                pass
            case control.SpawnRequest():
                self._handle_spawn_request(peer, message)
            case control.Monitor() | control.Demonitor():
                self.monitors.handle(peer, message)
            case _:
                self.links.handle(peer, message, size)

        self.signals.dispatch_local()

    def _handle_rejected_message(self, inbox: Inbox, message: Any) -> None:
        """Notify the sender of a message that a full mailbox has rejected. A call fails."""
        signals = self.signals
        if caller := control.caller_from_message(message):
            self.monitors.fail_call(signals.local, inbox.pid, caller)
            signals.dispatch_local()
        elif type(message) is not Exit:
            sender = signals.local if signals.is_dispatching else self.reading_from
            self._report_drop(sender, FULL, inbox)

    def _report_drop(self, sender: NodeName, reason: Atom, inbox: Inbox) -> None:
        if not inbox.reports_drops:
            return
        if sender == self.signals.local:
            self.signals.drops.record(sender, reason, inbox.name)
        else:
            self.signals.drops.send(sender, reason, inbox.pid, inbox.name)

    def _handle_oversized_message(
        self,
        peer: NodeName,
        to: Pid | Atom,
        entry: ProcessEntry | None,
        payload: control.OversizedPayload,
        size: int,
    ) -> None:
        """Drop a message that exceeds the limits, and unblock any process that waits on it."""
        self._record_oversized(peer, entry, payload)
        if payload.caller is not None:
            self.monitors.fail_call(peer, to, payload.caller)
        elif payload.answered is not None:
            self._report_oversized_reply(peer, payload.answered, payload)
        elif entry is not None and entry.inbox.receives_oversized:
            entry.inbox.deliver(payload)
        elif entry is not None:
            self._report_drop(peer, TOO_LARGE, entry.inbox)
        if payload.printed is not None and to in self.services:
            self.services[to](peer, payload.printed, size)

    def _record_oversized(
        self, peer: NodeName, entry: ProcessEntry | None, payload: control.OversizedPayload
    ) -> None:
        """Count and log a payload that exceeds the limits. The connection stays open."""
        self._oversized += 1
        if entry is not None:
            entry.inbox.rejected += 1
            self._oversized_for_inboxes += 1

        receiver = "a process" if entry is None else repr(entry.inbox)
        self._oversized_log.warning("[%s] dropped a message to %s: %s", peer, receiver, payload.why)

    def _report_oversized_reply(
        self, peer: NodeName, ref: Reference, payload: control.OversizedPayload
    ) -> None:
        """Notify the local caller that the reply to its call exceeds the limits."""
        if ref.wire in self.calls:
            self.calls[ref.wire].reply(payload)
        else:
            self.monitors.fire_for_oversized_reply(peer, ref)

    def _check_sender(self, peer: NodeName, sender: Pid) -> bool:
        """Return whether ``sender`` is a process of ``peer``, and log a warning if it is not."""
        if sender.node.name == peer:
            return True

        node = shorten(sender.node.name)
        self._log.warning("[%s] ignored a signal whose sender belongs to node %s", peer, node)
        return False

    def peer_gone(self, peer: NodeName, *, was_closed_by_us: bool) -> None:
        """Clean up after ``peer`` has disconnected.

        Calls to the peer fail. Each link to one of its processes, and each monitor that watches
        one, fires once with ``noconnection``. The monitors that the peer created are removed.
        """
        for call in tuple(self.calls.values()):
            if call.peer == peer:
                call.down(NOCONNECTION, CLOSED_BY_US_HINT if was_closed_by_us else None)

        self.monitors.fire_noconnection(peer)
        watches, links = self.table.pop_node(peer)
        self.monitors.remove_watchers(watches)
        for local, linked in links:
            self.links.fire_noconnection(local, linked)
        self.signals.dispatch_local()


class Router:
    """Parses incoming frames, enforcing ``limits``, and passes their signals to `Processes`."""

    def __init__(self, processes: Processes, limits: Limits) -> None:
        self._processes = processes
        self._limits = limits
        self._log = RateLimitedLogger(logging.getLogger("barnacle_trio.node"))

    def on_data(self, _connection: Connection, _data: bytes) -> int:
        """Handle whole frames at the start of the data, and return the number of bytes consumed.

        This base version consumes nothing; the fast path overrides it. Frames that are not consumed
        here are passed to `on_frame`.
        """
        return 0

    def on_frame(self, connection: Connection, body: bytes | memoryview) -> None:
        """Handle one frame. Raises `RemoteProtocolError` if the connection must be closed."""
        has_header = connection.capabilities.uses_dist_header
        if has_header and is_fragment(body):
            reassembled = connection.fragments.feed(body)
            if reassembled is None:
                return
            message, size = reassembled
        else:
            message = control.parse(bytes(body), self._limits, uses_dist_header=has_header)
            size = len(body)

        peer = connection.peer.name
        if isinstance(message, control.Unknown):
            self._log.warning("[%s] ignored unknown control message %s", peer, shorten(message.op))
        self._processes.reading_from = peer
        self._processes.handle(peer, message, size)
