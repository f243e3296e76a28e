"""Notifies the subscribers of other nodes that they may have missed broadcasts.

Only the publisher knows which topics are affected. It sends a notice in three cases:

- A peer's adapter *returns* after a disconnection. The notice lists all topics on which this node
  has ever published, because it cannot know which of its messages were still in flight. Phoenix
  sends no such list, so its return affects all local topics.
- A peer's adapter is *new*, so it got none of the finished broadcasts. Most are older than its
  subscribers, which have not missed them. So the notice has the age of each topic's last broadcast.
  A time would not do, because the clocks of two hosts differ.
- A broadcast was cancelled when only some subscribers had it.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

import trio

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.protocol import control
from barnacle_trio._core.transport import PeerChange, PeerDown
from barnacle_trio._node.runtime import Runtime
from barnacle_trio.etf import Atom, Pid
from .protocol import MISSED, SCOPE, UNSENT

# The number of lost adapters whose return is noticed. The most recent ones are kept.
MAX_LOST_ADAPTERS: Final = 10_000
# A notice lists at most this many topics. If there are more, it affects all topics.
MAX_REPORTED_TOPICS: Final = 1000


class Notices:
    """Watches the adapters of other nodes, and sends them notices. A restarted node has a new one.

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
        # The time of each topic's last broadcast, oldest first.
        self._broadcast_times: OrderedDict[str, float] = OrderedDict()
        self._last_evicted_time: float | None = None
        self._connected: dict[str, Pid] = {}  # The adapter of each peer.
        self._lost = BoundedDict[Pid, None](MAX_LOST_ADAPTERS)
        self._watch_scope = trio.CancelScope()

    def record_topic(self, topic: str) -> None:
        """Record that this node has sent a message of a topic to at least some nodes."""
        if len(self._topics) <= MAX_REPORTED_TOPICS:
            self._topics.add(topic)

    def record_finished_broadcast(self, topic: str) -> None:
        """Record a broadcast that the adapters which are still unknown will not get."""
        times = self._broadcast_times
        times[topic] = trio.current_time()
        times.move_to_end(topic)
        if len(times) > MAX_REPORTED_TOPICS:
            _, self._last_evicted_time = times.popitem(last=False)

    def record_adapters(self, adapters: Iterable[Pid]) -> None:
        """Record that adapters of other nodes are in the group, and notify those that were not."""
        for adapter in adapters:
            previous = self._connected.get(adapter.node.name)
            if self._lost and adapter in self._lost:
                del self._lost[adapter]
                self._handle_arrival(adapter, is_new=False)
            elif previous is not adapter and previous != adapter:  # The first test is much faster.
                self._handle_arrival(adapter, is_new=True)

    def get_adapters(self) -> list[Pid]:
        """Return the recorded adapters of the connected nodes."""
        return list(self._connected.values())

    def report_cancelled_broadcast(self, adapter: Pid, topic: str) -> None:
        """Notify an adapter that a broadcast was cancelled before it could be sent there."""
        self._send(adapter, (MISSED, [topic]), fallback=(MISSED, None))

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

    def _handle_arrival(self, adapter: Pid, *, is_new: bool) -> None:
        self._connected[adapter.node.name] = adapter
        connection = self._runtime.peers.get(NodeName(adapter.node.name))
        if connection is None:
            self._lost[adapter] = None
        elif is_new:
            self._report_earlier_broadcasts(adapter)
        elif not connection.capabilities.runs_library:
            self._notify_all()
        elif self._topics:
            topics = list(self._topics) if len(self._topics) <= MAX_REPORTED_TOPICS else None
            self._send(adapter, (MISSED, topics), fallback=(MISSED, None))

    def _report_earlier_broadcasts(self, adapter: Pid) -> None:
        if not self._broadcast_times:
            return

        now = trio.current_time()
        ages: list[tuple[str | None, float]] = [
            (topic, now - time) for topic, time in self._broadcast_times.items()
        ]
        _, newest_age = ages[-1]
        if self._last_evicted_time is not None:
            ages.append((None, now - self._last_evicted_time))
        self._send(adapter, (UNSENT, ages), fallback=(UNSENT, [(None, newest_age)]))

    def _send(self, adapter: Pid, notice: Any, *, fallback: Any) -> None:
        """Send a notice to a Python node, or ``fallback`` if the notice exceeds the limits."""
        peer = NodeName(adapter.node.name)
        connection = self._runtime.peers.get(peer)
        if connection is None or not connection.capabilities.runs_library:
            return

        if not self._runtime.messaging.is_sendable(notice):
            notice = fallback
        # This does not wait for a full queue, so no later broadcast can overtake it.
        self._runtime.processes.emit(peer, control.Send(self._runtime.kernel.pid, adapter, notice))
