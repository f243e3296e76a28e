"""The table of local processes, with their links and monitors."""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import trio

from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio.etf import Atom, Pid, Reference
from .inbox import Inbox

logger = logging.getLogger("barnacle_trio.messages")

# The number of links that one peer may have to this node. The same limit applies to its monitors.
MAX_LINKS_OR_MONITORS = 100_000

# Handles a message that is addressed to the node itself. The arguments are the sender's node, the
# message and its size in bytes.
type ServiceHandler = Callable[[NodeName, Any, int], None]

# Identifies a monitor on a local process: the watcher's encoded pid, followed by the encoded
# reference. Peers choose the references, so a reference is not unique by itself. The key stays
# encoded because every incoming call creates a monitor, and the compiled code skips decoding it.
type WatchKey = bytes


@dataclass(slots=True, eq=False)
class LinkEnd:
    """The local side of a link.

    After an unlink, this object is kept as inactive until the other side acknowledges the unlink.
    Exit signals that arrive over an inactive link are ignored.
    """

    entry: ProcessEntry
    # If a local process requested the link, its `Exit` is delivered even to a full mailbox.
    # Otherwise the limit applies, because a peer can create any number of links in sequence.
    requested_locally: bool = False
    active: bool = False
    unlink_id: int | None = None


class ProcessEntry:
    """A local process, with its links, the monitors on it, and the monitors that it owns."""

    __slots__ = ("inbox", "links", "monitors", "watchers")

    def __init__(self, inbox: Inbox) -> None:
        self.inbox = inbox
        self.links: dict[Pid, LinkEnd] = {}
        # The monitors on this process. The value is the encoded pid or name that was monitored.
        self.watchers: dict[WatchKey, bytes] = {}
        # The monitors that this process owns.
        self.monitors: set[Reference] = set()


class ProcessTable:
    """The local processes, and a per-node index of their links and of the monitors on them.

    Links and monitors are limited per node, so that one peer can neither exhaust the memory nor
    use up the allowance of other peers.
    """

    def __init__(self) -> None:
        self.by_pid: dict[Pid, ProcessEntry] = {}
        # Each process appears under its encoded pid, and under its encoded name if it has one.
        self.by_wire: dict[bytes, ProcessEntry] = {}
        # The pids and names that the node serves itself, without a process.
        self.services: dict[Pid | Atom, ServiceHandler] = {}
        self._watches: dict[str, dict[WatchKey, ProcessEntry]] = {}
        self._links: dict[str, dict[tuple[Pid, Pid], None]] = {}
        self._log = RateLimitedLogger(logger)

    def add(self, inbox: Inbox) -> None:
        entry = ProcessEntry(inbox)
        self.by_pid[inbox.pid] = entry
        self.by_wire[inbox.pid.wire] = entry
        if inbox.name is not None:
            self.by_wire[Atom(inbox.name).wire] = entry

    def remove(self, inbox: Inbox) -> ProcessEntry | None:
        entry = self.by_pid.pop(inbox.pid, None)
        if entry is not None:
            del self.by_wire[inbox.pid.wire]
            if inbox.name is not None:
                del self.by_wire[Atom(inbox.name).wire]
        return entry

    def find(self, target: Pid | Atom) -> ProcessEntry | None:
        return self.by_wire.get(target.wire)

    def require(self, inbox: Inbox) -> ProcessEntry:
        """Return the entry of a process, or raise `trio.ClosedResourceError` if it has ended."""
        entry = self.by_pid.get(inbox.pid)
        if entry is None:
            raise trio.ClosedResourceError("the mailbox was closed")
        return entry

    def watches(self, node: str) -> dict[WatchKey, ProcessEntry]:
        """Return the monitors with which processes on ``node`` watch local processes."""
        return self._watches.setdefault(node, {})

    def links(self, node: str) -> dict[tuple[Pid, Pid], None]:
        """Return the links to processes of ``node``, as pairs of local pid and linked pid."""
        return self._links.setdefault(node, {})

    def remove_link(self, local: Pid, linked: Pid) -> None:
        """Remove the link between ``local`` and ``linked`` from the per-node index of links."""
        links = self.links(linked.node.name)
        links.pop((local, linked), None)
        if not links:
            del self._links[linked.node.name]

    def pop_node(self, node: str) -> tuple[dict[WatchKey, ProcessEntry], Iterable[tuple[Pid, Pid]]]:
        """Remove the monitors and the links of ``node`` from the index, and return them."""
        return self._watches.pop(node, {}), self._links.pop(node, {})

    def has_capacity(self, node: str, existing: dict[Any, Any]) -> bool:
        """Return whether ``node`` may create another link or monitor, and log a warning if not.

        ``existing`` holds either the links or the monitors that ``node`` already has.
        """
        if len(existing) < MAX_LINKS_OR_MONITORS:
            return True

        self._log.warning(
            "[%s] reached the limit of %d links or monitors on this node: more are refused",
            node,
            MAX_LINKS_OR_MONITORS,
        )
        return False
