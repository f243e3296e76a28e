"""Decides in which order peers are dialled. This module does no I/O."""

import math
from collections.abc import Callable, Mapping
from heapq import heapify, heappop, heappush
from itertools import count
from typing import Any

from barnacle_trio._base.names import NodeName
from .peers import PeerRecord

# How many scheduled dials may become due in one call, so that the event loop is not blocked.
MAX_PROMOTIONS_PER_CALL = 2000


class DialQueue:
    """A priority queue of dials, with a limited number of slots for dials in flight.

    Peers are dialled in the order of `PeerRecord.priority`. Within each priority, the dial that has
    been due longest comes first. A dial that is *overdue*, because it became due before a time that
    the caller gives, comes before all others. So no peer starves.

    Heap entries contain only numbers, so the garbage collector does not track them. An entry ends
    with a ticket number and is valid only while a peer holds that ticket. Stale entries are
    discarded lazily.
    """

    def __init__(self, peers: Mapping[NodeName, PeerRecord], max_dials: int) -> None:
        self._peers = peers
        self._max_dials = max_dials
        self._in_flight: dict[NodeName, float] = {}  # when each of these dials was due
        self._tickets = count()
        self._entries: dict[NodeName, tuple[float, int]] = {}  # each peer's time and ticket
        self._peers_by_ticket: dict[int, PeerRecord] = {}
        self._scheduled: list[tuple[float, int]] = []  # a heap ordered by time
        self._due: list[tuple[int, float, int]] = []  # a heap ordered by priority
        self._due_by_time: list[tuple[float, int]] = []  # the same dials, ordered by time

    def __contains__(self, name: NodeName) -> bool:
        """Return whether a dial of the peer is scheduled or in flight."""
        return name in self._entries or name in self._in_flight

    def is_dialling(self, name: NodeName) -> bool:
        return name in self._in_flight

    def due_at(self, name: NodeName) -> float:
        return self._in_flight[name]

    def next_attempt(self, name: NodeName) -> float | None:
        return self._entries[name][0] if name in self._entries else None

    def schedule(self, peer: PeerRecord, when: float) -> None:
        """Schedule a dial of the peer, replacing any dial that is already scheduled."""
        self.unschedule(peer.name)
        ticket = next(self._tickets)
        self._entries[peer.name] = (when, ticket)
        if peer.name in self._in_flight:
            return  # The peer is scheduled again when its current dial ends.

        self._peers_by_ticket[ticket] = peer
        heappush(self._scheduled, (when, ticket))
        entry_count = len(self._scheduled) + max(len(self._due), len(self._due_by_time))
        if entry_count > 4 * len(self._peers) + 64:
            self._discard_stale_entries()

    def unschedule(self, name: NodeName) -> None:
        if name in self._entries:
            _when, ticket = self._entries.pop(name)
            self._peers_by_ticket.pop(ticket, None)

    def cap_backoffs(self, now: float, limit: float, rng: Callable[[], float]) -> None:
        """Shorten backoffs that exceed ``limit`` seconds, except those of quarantined peers."""
        for peer in tuple(self._peers_by_ticket.values()):
            if self._entries[peer.name][0] > now + limit and not peer.dials.quarantined:
                self.schedule(peer, now + rng() * limit)

    def take(self, limit: float, overdue_before: float) -> list[PeerRecord]:
        """Remove up to ``limit`` peers that are due. Each one has a slot until `release`."""
        taken: list[PeerRecord] = []
        while len(self._in_flight) < self._max_dials and len(taken) < limit:
            peer = self.peek(overdue_before)
            if peer is None:
                break

            self._in_flight[peer.name] = self._entries[peer.name][0]
            self.unschedule(peer.name)
            taken.append(peer)
        return taken

    def release(self, name: NodeName) -> None:
        """Free the slot of a peer's dial."""
        del self._in_flight[name]

    def next_deadline(self) -> float:
        """Return the time at which the next scheduled dial is due, or infinity if there is none."""
        return self._earliest(self._scheduled)

    def peek(self, overdue_before: float) -> PeerRecord | None:
        """Return the highest-priority peer that is due for a dial, leaving it in the queue."""
        if self._earliest(self._due_by_time) < overdue_before:
            _when, ticket = self._due_by_time[0]
            return self._peers_by_ticket[ticket]

        while self._due:
            peer = self._peers_by_ticket.get(self._due[0][-1])
            if peer is not None:
                return peer
            heappop(self._due)
        return None

    def promote_due(self, now: float, is_wanted: Callable[[PeerRecord], bool]) -> None:
        """Move dials whose time has come to the priority heap."""
        for _ in range(MAX_PROMOTIONS_PER_CALL):
            if not self._scheduled or self._scheduled[0][0] > now:
                break

            when, ticket = heappop(self._scheduled)
            peer = self._peers_by_ticket.get(ticket)
            if peer is None:
                continue

            if is_wanted(peer):
                heappush(self._due, (peer.priority(now), when, ticket))
                heappush(self._due_by_time, (when, ticket))
            else:
                self.unschedule(peer.name)

    def _earliest(self, heap: list[tuple[float, int]]) -> float:
        """Discard stale entries from the top of a heap. Return its first time, or infinity."""
        while heap:
            when, ticket = heap[0]
            if ticket in self._peers_by_ticket:
                return when
            heappop(heap)
        return math.inf

    def _discard_stale_entries(self) -> None:
        heaps: list[list[Any]] = [self._scheduled, self._due, self._due_by_time]
        for heap in heaps:
            heap[:] = [entry for entry in heap if entry[-1] in self._peers_by_ticket]
            heapify(heap)
