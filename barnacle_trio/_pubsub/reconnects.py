"""Notifies the subscribers that may have missed broadcasts while two nodes were disconnected.

Only the publisher knows which topics are affected. So a Python node tells a returning Python peer
on which topics it has ever published: it cannot know which of its messages were still in flight
when the connection broke. Phoenix sends no such list, so its return affects all topics.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import trio

from barnacle_trio._names import NodeName
from barnacle_trio._node.runtime import Runtime
from barnacle_trio._transport import PeerChange, PeerDown
from barnacle_trio._util.containers import BoundedDict
from barnacle_trio.distribution._protocol import control
from barnacle_trio.etf import Atom, Pid
from .protocol import MISSED, SCOPE

# The number of lost adapters whose return is noticed. The most recent ones are kept.
MAX_LOST_ADAPTERS: Final = 10_000
# A node that has published on more topics than this reports a possible loss on all topics.
MAX_REPORTED_TOPICS: Final = 1000


class Reconnects:
    """Notices when the adapter of another node returns. A restarted node has a new adapter.

    Args:
      runtime: the internals of the local node.
      group: the group in which every node has an adapter.
      notify_all: tells all local subscribers that they may have missed messages.
    """

    def __init__(self, runtime: Runtime, group: Atom, notify_all: Callable[[], None]) -> None:
        self._runtime = runtime
        self._group = group
        self._notify_all = notify_all
        self._topics: set[str] = set()
        self._connected: dict[str, Pid] = {}  # The adapter of each peer.
        self._lost = BoundedDict[Pid, None](MAX_LOST_ADAPTERS)
        self._watch_scope = trio.CancelScope()

    def record_topic(self, topic: str) -> None:
        """Record that this node has published on a topic."""
        if len(self._topics) <= MAX_REPORTED_TOPICS:
            self._topics.add(topic)

    def record_adapters(self, adapters: Iterable[Pid]) -> None:
        """Record that adapters of other nodes are in the group, and handle those that were lost."""
        for adapter in adapters:
            self._connected[adapter.node.name] = adapter
            if self._lost and adapter in self._lost:
                del self._lost[adapter]
                self._handle_return(adapter)

    async def run(self) -> None:
        """Watch the group until the node is closed."""
        scope = self._runtime.groups.scope(SCOPE)
        unsubscribe = self._runtime.peers.subscribe(self._on_peer_change)
        try:
            with suppress(trio.ClosedResourceError):
                while True:
                    with trio.CancelScope() as self._watch_scope:
                        async for change in scope.changes(self._group, max_wait=0):
                            self.record_adapters(
                                pid for pid in change.joined if pid.node.name != self._runtime.name
                            )
        finally:
            unsubscribe()

    def _on_peer_change(self, change: PeerChange) -> None:
        if not isinstance(change, PeerDown):
            return
        adapter = self._connected.pop(change.node, None)
        if adapter is not None and change.reason != "left":
            self._lost[adapter] = None
            # A group merges its changes, which would hide a quick return. So watch it again.
            self._watch_scope.cancel()

    def _handle_return(self, adapter: Pid) -> None:
        peer = NodeName(adapter.node.name)
        connection = self._runtime.peers.get(peer)
        if connection is None:
            self._lost[adapter] = None
        elif not connection.capabilities.runs_library:
            self._notify_all()
        elif self._topics:
            notice = MISSED, list(self._topics)
            fits = len(self._topics) <= MAX_REPORTED_TOPICS
            fits = fits and self._runtime.messaging.is_sendable(notice)
            # This does not wait for a full queue, so no later broadcast can overtake it.
            self._runtime.processes.emit(
                peer,
                control.Send(self._runtime.kernel.pid, adapter, notice if fits else (MISSED, None)),
            )
