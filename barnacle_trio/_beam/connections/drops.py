"""Notices by which the sender of a message learns that the receiving node has dropped it."""

import logging
from collections.abc import Callable

import trio

from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.frames import frame
from barnacle_trio._beam.protocol.probes import SERVICE_NAME
from barnacle_trio.etf import Atom, Pid
from .connection import Connection

logger = logging.getLogger("barnacle_trio.messages")

# The minimum seconds between two notices on one connection. The sender remembers the first notice,
# so later ones only serve its log.
NOTICE_INTERVAL = 10.0

DROPPED = Atom("dropped")
FULL = Atom("full")
TOO_LARGE = Atom("too_large")

_EXPLANATIONS = {
    FULL: (
        "because its mailbox was full. Use call, which waits for the receiver, or raise the "
        "receiver's max_length"
    ),
    TOO_LARGE: "because of their size. Send smaller ones, or raise max_message at that node",
}


class DropNotices:
    """Sends the notices of a node, and receives those of its peers."""

    def __init__(self, get_connection: Callable[[NodeName], Connection | None]) -> None:
        self._get_connection = get_connection
        self._log = RateLimitedLogger(logger)
        # Describes the first message of this node that was dropped, here or by a peer.
        self.first_drop: str | None = None

    def send(self, peer: NodeName, reason: Atom, pid: Pid, name: str | None) -> None:
        """Notify a peer that its message to the process with this pid and name was dropped."""
        connection = self._get_connection(peer)
        if connection is None or not connection.capabilities.runs_library:
            return

        now = trio.current_time()
        if now < connection.next_drop_notice_at:
            return
        connection.next_drop_notice_at = now + NOTICE_INTERVAL

        # This overtakes large messages, so that it arrives before the reply to a later probe.
        receiver = pid if name is None else Atom(name)
        notice = control.RegSend(pid, SERVICE_NAME, (DROPPED, reason, receiver))
        connection.writer.send(frame(bytes(control.encode(notice, connection.capabilities.agreed))))

    def receive(self, peer: NodeName, reason: Atom, name: str | None) -> None:
        """Log and record the notice of a peer."""
        self._log.warning("%s", _describe(peer, reason, name))
        self.record(peer, reason, name)

    def record(self, node: NodeName, reason: Atom, name: str | None) -> None:
        """Record that ``node``, which may be this node, has dropped a message of this node."""
        if self.first_drop is None:
            self.first_drop = _describe(node, reason, name)


def _describe(node: NodeName, reason: Atom, name: str | None) -> str:
    receiver = "an unnamed process" if name is None else f"the process {shorten(name)}"
    explanation = _EXPLANATIONS.get(reason, f"for the reason {shorten(reason.name)}")
    return f"{node} dropped messages to {receiver}, {explanation}"
