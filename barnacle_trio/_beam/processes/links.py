"""Links between processes, and the exit signals that travel over them."""

import itertools
from collections.abc import Callable
from typing import Any

from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.protocol import control
from barnacle_trio.etf import Atom, Pid
from .inbox import KILL, KILLED, NORMAL, Exit, Inbox
from .signals import SYSTEM_LIMIT, Signals
from .table import LinkEnd, ProcessEntry, ProcessTable

NOPROC = Atom("noproc")
NOCONNECTION = Atom("noconnection")


class Links:
    """Implements OTP's link protocol for the local processes."""

    def __init__(
        self, table: ProcessTable, signals: Signals, close_process: Callable[[Inbox, Any], None]
    ) -> None:
        self._table = table
        self._signals = signals
        self._close_process = close_process
        self._unlink_ids = itertools.count(1)

    def link(self, inbox: Inbox, pid: Pid) -> None:
        """Implement `Mailbox.link`."""
        entry = self._table.require(inbox)
        if not isinstance(pid, Pid):
            raise TypeError(
                f"a link needs a Pid, got {safe_repr(pid)}: pass the pid of the process, or use "
                "monitor(), which also accepts (registered name, node) and a GlobalName"
            )
        if pid == inbox.pid:
            return

        peer = NodeName(pid.node.name)
        link = entry.links.get(pid) or self.add(entry, pid)
        # Even if the peer created the link, a local process now relies on it.
        link.requested_locally = True
        if link.active:
            return

        link.active = True
        link.unlink_id = None
        self._signals.call_when_connected(peer, lambda: self._send_link(inbox.pid, pid))

    def _send_link(self, local: Pid, linked: Pid) -> None:
        link = self._find(local, linked)
        if link is None or not link.active:
            return  # The link was removed while the node was being dialled.

        if not self._signals.enqueue_to(linked, control.Link(local, linked)):
            self._remove(link, linked)
            self._apply_exit_signal(link.entry, linked, NOCONNECTION)
        self._signals.dispatch_local()

    def unlink(self, inbox: Inbox, pid: Pid) -> None:
        """Implement `Mailbox.unlink`."""
        if not isinstance(pid, Pid):
            raise TypeError(
                f"unlink() needs a Pid, got {safe_repr(pid)}: pass the same pid as to link()"
            )
        link = self._find(inbox.pid, pid)
        if link is None or not link.active:
            return

        link.active = False
        link.unlink_id = control.UnlinkId(next(self._unlink_ids))
        message = control.Unlink(link.unlink_id, inbox.pid, pid)
        if not self._signals.enqueue_unless_stale(pid, message):
            self._remove(link, pid)
        self._signals.dispatch_local()

    def add(self, entry: ProcessEntry, pid: Pid) -> LinkEnd:
        """Create an inactive link from a local process to ``pid``."""
        link = LinkEnd(entry)
        entry.links[pid] = link
        self._table.links(pid.node.name)[entry.inbox.pid, pid] = None
        return link

    def fire_noconnection(self, local: Pid, linked: Pid) -> None:
        """Break a link because the connection to the linked process was lost."""
        link = self._find(local, linked)
        if link is None:
            return

        del link.entry.links[linked]
        if link.active:
            self._apply_exit_signal(
                link.entry, linked, NOCONNECTION, ignore_limit=link.requested_locally
            )

    def notify_exit(self, entry: ProcessEntry, reason: Any) -> None:
        """Send an exit signal to all processes that are linked to an ended process."""
        local = entry.inbox.pid

        def notify(linked: Pid) -> None:
            self._table.remove_link(local, linked)
            if entry.links[linked].active:
                self._signals.enqueue_unless_stale(linked, control.LinkExit(local, linked, reason))

        self._signals.notify_all(tuple(entry.links), notify)

    # -- incoming signals -------------------------------------------------------------------------

    def handle(self, peer: NodeName, message: control.Message, size: int = 0) -> None:
        """Handle a link or exit signal. The caller has checked that the sender is on ``peer``."""
        match message:
            case control.Link(sender=sender, to=to):
                self._on_link(peer, sender, to)

            case control.Unlink(id=unlink_id, sender=sender, to=to):
                link = self._find(to, sender)
                if link is not None and link.active:
                    self._remove(link, sender)
                if unlink_id is not None:
                    self._signals.enqueue_to(sender, control.UnlinkAck(unlink_id, to, sender))

            case control.UnlinkAck(id=unlink_id, sender=sender, to=to):
                link = self._find(to, sender)
                if link is not None and link.unlink_id == unlink_id:
                    link.unlink_id = None
                    if not link.active:
                        self._remove(link, sender)

            case control.LinkExit(sender=sender, to=to, reason=reason):  # A linked process ended.
                link = self._find(to, sender)
                if link is not None and link.active:
                    self._remove(link, sender)
                    self._apply_exit_signal(
                        link.entry, sender, reason, size, ignore_limit=link.requested_locally
                    )

            case control.Exit2(sender=sender, to=to, reason=reason):  # The sender called exit/2.
                entry = self._table.find(to)
                if entry is not None and reason is KILL:
                    self._end_process(entry.inbox, KILLED)
                elif entry is not None:
                    self._apply_exit_signal(entry, sender, reason, size, ignore_limit=False)

    def _on_link(self, peer: NodeName, sender: Pid, to: Pid) -> None:
        entry = self._table.find(to)
        if entry is None:
            if to not in self._table.services:
                self._signals.enqueue_to(sender, control.LinkExit(to, sender, NOPROC))
            return

        link = entry.links.get(sender)
        if link is not None:
            if link.unlink_id is None:
                link.active = True
            return

        is_local = sender.node is to.node
        if not is_local and not self._table.has_capacity(peer, self._table.links(peer)):
            self._signals.enqueue_to(sender, control.LinkExit(to, sender, SYSTEM_LIMIT))
            return

        link = self.add(entry, sender)
        link.active = True
        link.requested_locally = is_local

    def _apply_exit_signal(
        self,
        entry: ProcessEntry,
        sender: Pid,
        reason: Any,
        size: int = 0,
        *,
        ignore_limit: bool = True,
    ) -> None:
        """Deliver an `Exit` if the process traps exits, or else end it on an abnormal ``reason``.

        With ``ignore_limit``, the `Exit` is delivered even if the mailbox is full.
        """
        inbox = entry.inbox
        if not inbox.trap_exits:
            if reason is not NORMAL:
                self._end_process(inbox, reason)
        elif ignore_limit:
            inbox.deliver_event(Exit(sender, reason))
        else:
            inbox.deliver(Exit(sender, reason), size)

    def _end_process(self, inbox: Inbox, reason: Any) -> None:
        inbox.exit(reason)
        self._close_process(inbox, reason)

    def _find(self, local: Pid, linked: Pid) -> LinkEnd | None:
        entry = self._table.find(local)
        return None if entry is None else entry.links.get(linked)

    def _remove(self, link: LinkEnd, linked: Pid) -> None:
        del link.entry.links[linked]
        self._table.remove_link(link.entry.inbox.pid, linked)
