"""Decides in which order peers are dialled. This module does no I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from heapq import heapify, heappop, heappush
from itertools import count

from barnacle_trio._names import NodeName
from .peers import PeerRecord

# How many scheduled dials may become due in one call, so that the event loop is not blocked.
MAX_PROMOTIONS_PER_CALL = 2000


class DialQueue:
    """A priority queue of dials, with a limited number of slots for dials in flight.

    Peers that seem to be restarting come first, then peers that were never dialled, then the rest.
    Within each class, the dial that has been due longest comes first, so that no peer starves.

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
        self._due: list[tuple[bool, bool, float, int]] = []  # a heap ordered by priority

    def __contains__(self, name: NodeName) -> bool:
        """Return whether a dial of the peer is scheduled or in flight."""
        return name in self._entries or name in self._in_flight

    def is_dialling(self, name: NodeName) -> bool:
        return name in self._in_flight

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
        if len(self._scheduled) + len(self._due) > 4 * len(self._peers) + 64:
            self._discard_stale_entries()

    def unschedule(self, name: NodeName) -> None:
        if name in self._entries:
            _when, ticket = self._entries.pop(name)
            self._peers_by_ticket.pop(ticket, None)

    def cap_backoffs(self, now: float, limit: float, rng: Callable[[], float]) -> None:
        """Shorten backoffs that exceed ``limit`` seconds, except those of suspended peers."""
        for peer in tuple(self._peers_by_ticket.values()):
            if self._entries[peer.name][0] > now + limit and not peer.is_suspended(now):
                self.schedule(peer, now + rng() * limit)

    def take(
        self, now: float, is_wanted: Callable[[PeerRecord], bool], *, limit: float = math.inf
    ) -> list[PeerRecord]:
        """Remove up to ``limit`` peers that are due. Each one has a slot until `release`."""
        self._promote_due(now, is_wanted)

        taken: list[PeerRecord] = []
        while len(self._in_flight) < self._max_dials and len(taken) < limit:
            peer = self.peek()
            if peer is None:
                break

            self._in_flight[peer.name] = self._entries[peer.name][0]
            self.unschedule(peer.name)
            taken.append(peer)
        return taken

    def release(self, name: NodeName) -> float:
        """Free the slot of a peer's dial, and return the time at which that dial was due."""
        return self._in_flight.pop(name)

    def next_deadline(self) -> float:
        """Return the time at which the next scheduled dial is due, or infinity if there is none."""
        while self._scheduled:
            when, ticket = self._scheduled[0]
            if ticket in self._peers_by_ticket:
                return when
            heappop(self._scheduled)
        return math.inf

    def peek(self) -> PeerRecord | None:
        """Return the highest-priority peer that is due for a dial, leaving it in the queue."""
        while self._due:
            peer = self._peers_by_ticket.get(self._due[0][-1])
            if peer is not None:
                return peer
            heappop(self._due)
        return None

    def _promote_due(self, now: float, is_wanted: Callable[[PeerRecord], bool]) -> None:
        """Move dials whose time has come to the priority heap."""
        for _ in range(MAX_PROMOTIONS_PER_CALL):
            if not self._scheduled or self._scheduled[0][0] > now:
                break

            when, ticket = heappop(self._scheduled)
            peer = self._peers_by_ticket.get(ticket)
            if peer is None:
                continue

            if is_wanted(peer):
                heappush(self._due, (not peer.is_urgent(now), not peer.is_new(now), when, ticket))
            else:
                self.unschedule(peer.name)

    def _discard_stale_entries(self) -> None:
        self._scheduled = [entry for entry in self._scheduled if entry[-1] in self._peers_by_ticket]
        self._due = [entry for entry in self._due if entry[-1] in self._peers_by_ticket]
        heapify(self._scheduled)
        heapify(self._due)
