"""Decides whether a node has enough of its cluster to own anything (rules 2 to 6, and 8).

A node *counts* itself, its connected visible peers, and its missing peers. A peer whose connection
has ended is *missing* until it is known to have exited. The node is *stopped* while fewer than half
of the counted nodes are connected. Of two equal halves, the one with the first name continues.

If a split leaves all listed nodes on one side, that side wins a tie, and other nodes count only if
they are *contenders*, which have asked for a lock. A *rival* is a listed node that runs, but has
never connected.
"""

import math
from collections.abc import Collection, Container, Iterable
from dataclasses import dataclass
from itertools import islice, takewhile

from barnacle_trio._base.names import NodeName
from barnacle_trio._core.loop.listings import Listing
from . import limits
from .inputs import Ending, Local
from .limits import FORGET_AFTER, RETURN_TIMEOUT


@dataclass(slots=True)
class _Loss:
    was_connected: bool  # Otherwise, discovery has only listed the peer.
    is_deliberate: bool = False  # The local program has closed the connection.
    omitted_since: float | None = None


class Quorum:
    """The nodes that one node counts. Call `advance` before reading anything that depends on time.

    A node that cannot stop always has enough peers. A hidden node is not counted by its peers, so
    it leaves itself out too, and stops when the visible nodes on its side do.
    """

    def __init__(self, local: Local) -> None:
        self._local = local.name
        self._hidden = {local.name} if local.is_hidden else set()
        self._can_stop = local.can_stop
        self._failure_timeout = local.failure_timeout
        self._return_timeout = limits.return_timeout(local.failure_timeout)
        self.connected = {local.name}
        # The peers that may still be running, including those that are not counted (any more).
        self.lost: dict[NodeName, _Loss] = {}
        # The next three dicts are ordered by their values.
        self.missing: dict[NodeName, float] = {}  # since when
        self._returning: dict[NodeName, float] = {}  # until when each helps to keep a lock
        self.awaited: dict[NodeName, float] = {}  # until when nothing is taken without each
        self._rivals: dict[NodeName, float] = {}  # until when each is feared
        self._peers_of: dict[NodeName, set[NodeName]] = {}  # those that were not connected here
        self._has_new_exit = False
        self._wait_until: float | None = None  # see `_update_wait_after_exit`
        self._was_stopped = False
        self._last_stopped_at = -math.inf
        self.listed: frozenset[NodeName] = frozenset()  # by the last result of discovery
        # Those, and the connected and lost peers of earlier results.
        self._ever_listed: set[NodeName] = set()
        self._has_registry = False
        self.contenders: set[NodeName] = set()

    # -- The rule ----------------------------------------------------------------------------------

    @property
    def may_keep(self) -> bool:
        """Whether the node may keep what it owns. If not, it is stopped."""
        return self.is_enough and not self._fears_rival

    @property
    def may_take(self) -> bool:
        """Whether the node may become the owner of something."""
        is_waiting = self.awaited or self.waits_after_exit
        return self._is_enough(()) and not (is_waiting or self._fears_rival)

    @property
    def waits_after_exit(self) -> bool:
        """See `_update_wait_after_exit`."""
        return self._wait_until is not None and self._was_split(self.missing)

    def _was_split(self, missing: Iterable[NodeName]) -> bool:
        return not all(map(self.is_only_listed, missing))

    @property
    def _fears_rival(self) -> bool:
        # A contender has got past this stage, so it refuses the rival's locks or has no rival.
        return bool(self._rivals) and not (self.contenders & self.connected) - {self._local}

    @property
    def is_enough(self) -> bool:
        """Whether enough nodes are connected, or may be about to return."""
        return self._is_enough(self._returning)

    def count(self, returning: Collection[NodeName] = ()) -> tuple[set[NodeName], set[NodeName]]:
        """Return the nodes that count: the present ones, and the missing ones."""
        present = self.connected.union(returning) - self._hidden
        missing = self.missing.keys() - present
        out_of_reach = self._behind(missing) - self._behind(present) - present
        if self._was_split(missing) and self._has_listed(present) != self._has_listed(missing):
            voters = self._ever_listed | self.contenders
            present, missing = present & voters, missing & voters
        return present, missing | out_of_reach

    def _behind(self, peers: set[NodeName]) -> set[NodeName]:
        return set().union(*(self._peers_of[peer] for peer in peers & self._peers_of.keys()))

    def _is_enough(self, returning: Collection[NodeName]) -> bool:
        if not (self._can_stop and self.missing):
            return True
        present, missing = self.count(returning)
        if missing and len(present) == len(missing):
            has_listed = self._has_listed(present)
            if has_listed != self._has_listed(missing):
                return has_listed
            return min(present) < min(missing)
        return len(present) >= len(missing)

    def _has_listed(self, side: set[NodeName]) -> bool:
        return self._has_registry and not side.isdisjoint(self._ever_listed)

    def advance(self, now: float, hanging: Container[NodeName] = ()) -> None:
        """Apply the time limits. For ``hanging``, see `Situation`."""
        if self._was_stopped or not self.may_keep:
            self._last_stopped_at = now

        for name in _due(self._returning, now):
            del self._returning[name]
        self._update_rivals(now, hanging)
        for name in _due(self.awaited, now):
            del self.awaited[name]
        self._update_wait_after_exit(now)
        self._was_stopped = not self.may_keep
        if self.may_keep and now >= self._last_stopped_at + FORGET_AFTER:
            for name, since in tuple(self.missing.items()):
                if name not in self.listed and now >= since + FORGET_AFTER:
                    del self.missing[name]

    def _update_rivals(self, now: float, hanging: Container[NodeName]) -> None:
        self._rivals = {name: until for name, until in self._rivals.items() if now < until}

        # A host that accepts a dial has a process at that port. If the process does not answer, it
        # is probably frozen or blocked, and may own a lock.
        for name in _due(self.awaited, now):
            if self.is_only_listed(name) and name in hanging:
                self._rivals[name] = now + FORGET_AFTER

    def _update_wait_after_exit(self, now: float) -> None:
        """If a peer exits during a stop or soon after it, take nothing while others are missing.

        That peer may just have left the side of an owner, which has yet to notice. It was then the
        only node on this side that would have refused the owner's locks. So the owner gets one
        timeout to notice, and another to stop. The wait outlasts the return of the missing peers,
        because a connection can fail again before the owner's claims have arrived.
        """
        if self._has_new_exit:
            self._has_new_exit = False
            self._wait_until = self._last_stopped_at + 2 * self._failure_timeout
        if self._wait_until is not None and now >= self._wait_until:
            self._wait_until = None

    # -- Events ------------------------------------------------------------------------------------

    def record_connection(self, name: NodeName, *, counts: bool) -> None:
        # A peer that does not count is not asked for locks, so it needs time to claim its own.
        self._remove(name, keep_waiting=not counts and not self.is_only_listed(name))
        if counts:
            self.connected.add(name)
            for peers in self._peers_of.values():
                peers.discard(name)

    def record_peers_of(self, name: NodeName, peers: Iterable[NodeName]) -> None:
        """Record the visible peers of a peer. They go missing with the last one that has them."""
        self._peers_of[name] = set(peers) - self.connected

    def record_loss(self, name: NodeName, now: float, ending: Ending, *, counts: bool) -> None:
        """Record the end of a connection to a peer that may still be running."""
        self._remove(name)
        self._add_loss(name, _Loss(was_connected=True, is_deliberate=ending is Ending.DISCONNECTED))
        if counts:
            self.missing[name] = now
            if ending is not Ending.SILENT:
                self._returning[name] = now + self._return_timeout

    def record_exit(self, name: NodeName) -> None:
        self._has_new_exit |= name in self.connected or name in self.missing
        self._forget(name)

    def record_listed(self, names: Iterable[NodeName], now: float) -> None:
        """Count the peers that discovery lists to a starting node, and that are not connected."""
        for name in islice(names, limits.MAX_LOST_PEERS):
            if name not in self.connected and name not in self.lost:
                self._add_loss(name, _Loss(was_connected=False))
                self.missing[name] = now
                self._returning[name] = now + self._return_timeout
                self.wait_for(name, now)

    def record_failed_dial(self, name: NodeName, now: float, *, is_rival: bool = False) -> None:
        """Stop waiting for a listed peer, which stays missing. A rival has refused a handshake."""
        if self.is_only_listed(name):
            self.awaited.pop(name, None)
            if is_rival:
                self._rivals[name] = math.inf
            elif name in self._rivals:
                self._rivals[name] = min(self._rivals[name], now + FORGET_AFTER)

    def wait_for(self, name: NodeName, now: float) -> None:
        """Take nothing until a peer that is probably running has had time to connect."""
        self.awaited.pop(name, None)
        self.awaited[name] = now + RETURN_TIMEOUT

    def record_listing(self, listing: Listing, now: float) -> bool:
        """Drop the peers that working discovery has omitted for long enough. Return if any were.

        A missing peer that it has never listed is kept: a list of seeds omits running nodes too.
        A peer that was never connected is dropped immediately.
        """
        self.listed = listing.nodes | {self._local} if listing.is_open else listing.nodes
        self._has_registry |= listing.is_conclusive
        peers = self.connected | self.lost.keys()
        self._ever_listed = (self._ever_listed & peers) | self.listed

        has_dropped = False
        for name, loss in tuple(self.lost.items()):
            if name in self.listed:
                loss.omitted_since = None
            elif listing.is_conclusive:
                if loss.omitted_since is None:
                    loss.omitted_since = now
                is_due = now - loss.omitted_since >= listing.prune_after or not loss.was_connected
                if is_due and (name in self._ever_listed or name not in self.missing):
                    self._forget(name)
                    has_dropped = True
        return has_dropped

    def is_only_listed(self, name: NodeName) -> bool:
        """Return whether a peer is missing without ever having been connected."""
        return name in self.lost and not self.lost[name].was_connected

    def may_redial(self, name: NodeName) -> bool:
        """Return whether a peer is missing, and not because the program has disconnected it."""
        return name in self.missing and not self.lost[name].is_deliberate

    def _add_loss(self, name: NodeName, loss: _Loss) -> None:
        if len(self.lost) >= limits.MAX_LOST_PEERS:
            self._forget(next(iter(self.lost)))
        self.lost[name] = loss

    def _forget(self, name: NodeName) -> None:
        self._remove(name)
        self._peers_of.pop(name, None)
        self.contenders.discard(name)

    def _remove(self, name: NodeName, *, keep_waiting: bool = False) -> None:
        self.connected.discard(name)
        self.lost.pop(name, None)
        self.missing.pop(name, None)
        self._returning.pop(name, None)
        self._rivals.pop(name, None)
        if not keep_waiting:
            self.awaited.pop(name, None)

    @property
    def next_deadline(self) -> float:
        """The next time at which `advance` may change `may_keep` or `may_take`."""
        deadlines = (*islice(self._returning.values(), 1), *islice(self.awaited.values(), 1))
        return min(
            (*deadlines, *self._rivals.values(), self._wait_until or math.inf, self._forget_at)
        )

    @property
    def _forget_at(self) -> float:
        unlisted = (since for name, since in self.missing.items() if name not in self.listed)
        since = math.inf if self._was_stopped else next(unlisted, math.inf)
        return max(since, self._last_stopped_at) + FORGET_AFTER


def _due(times: dict[NodeName, float], limit: float) -> list[NodeName]:
    """Return the first keys of an ordered dict, whose times are at most ``limit``."""
    return list(takewhile(lambda name: times[name] <= limit, times))
