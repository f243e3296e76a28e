"""Decides whether a node has enough of its cluster to own anything. This module does no I/O.

A node *counts* itself, its connected visible peers, and its missing peers. A peer whose connection
has ended is *missing* until it is known to have exited. The node is *stopped* while fewer than half
of the counted nodes are connected. Of two equal halves, the one with the first name continues.

Of two nodes, both continue, with two exceptions. A node stops if its missing peer is a *hub*, which
has other peers. And a starting node that is alone is stopped for a while by a *rival*: a listed
peer that accepts a dial, but does not answer.
"""

import math
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import NamedTuple

from barnacle_trio._base.names import NodeName
from barnacle_trio._core.loop.joining import JOIN_DIAL_TIMEOUT

# Seconds for which a closed connection may return. Meanwhile it helps to keep a lock.
RETURN_TIMEOUT = JOIN_DIAL_TIMEOUT
# Seconds for which a node must run without being stopped before it forgets a missing peer.
FORGET_AFTER = 60.0
# The limit on lost peers, which include the missing ones. The oldest is dropped first.
MAX_LOST_PEERS = 5000


@dataclass(slots=True)
class _Loss:
    was_connected: bool  # Otherwise, discovery has only listed the peer.
    omitted_since: float | None = None


class _Hub(NamedTuple):
    """The only peer of a node, if it has other peers."""

    name: NodeName
    other_peers: int


class Quorum:
    """The nodes that one node counts. Call `advance` before reading anything that depends on time.

    With ``can_stop=False``, the node always has enough peers. A ``hidden`` node is not counted by
    its peers, so it leaves itself out too, and stops when the visible nodes on its side do.
    ``is_accepted`` returns whether a peer's host has accepted a dial that has had no answer yet.
    """

    def __init__(
        self,
        local: NodeName,
        *,
        can_stop: bool = True,
        hidden: bool = False,
        failure_timeout: float = 0.0,
        is_accepted: Callable[[NodeName], bool] = lambda _name: False,
    ) -> None:
        self._local = local
        self._uncounted = {local} if hidden else set()
        self._can_stop = can_stop
        self._failure_timeout = failure_timeout
        self._is_accepted = is_accepted
        self.connected = {local}
        # The peers that may still be running, including those that are not counted (any more).
        self.lost: dict[NodeName, _Loss] = {}
        # The next three dicts are ordered by their values.
        self.missing: dict[NodeName, float] = {}  # since when
        self._returning: dict[NodeName, float] = {}  # until when each helps to keep a lock
        self.awaited: dict[NodeName, float] = {}  # until when nothing is taken without each
        self._rivals: dict[NodeName, float] = {}  # until when each stops this node if it is alone
        self._hub: _Hub | None = None
        self._has_new_exit = False
        self._wait_until: float | None = None  # see `_update_wait_after_exit`
        self._was_stopped = False
        self._last_stopped_at = -math.inf
        # The last result of discovery, and the connected and lost peers of earlier results.
        self._ever_listed: set[NodeName] = set()

    # -- The rule ----------------------------------------------------------------------------------

    @property
    def may_keep(self) -> bool:
        """Whether the node may keep what it owns. If not, it is stopped."""
        return self.is_enough and not self._fears_rival

    @property
    def may_take(self) -> bool:
        """Whether the node may become the owner of something."""
        return self._is_enough(()) and not (self.awaited or self._fears_rival or self._wait_until)

    @property
    def _fears_rival(self) -> bool:
        # A connected peer refuses the rival's locks. A stop would refuse that peer's own.
        return bool(self._rivals) and len(self.connected) == 1

    @property
    def is_enough(self) -> bool:
        """Whether enough nodes are connected, or may be about to return."""
        return self._is_enough(self._returning)

    @property
    def counted(self) -> int:
        """The number of nodes that this one counts, including the peers of a missing hub."""
        behind_hub = self._hub.other_peers if self._hub and self._hub.name in self.missing else 0
        return len(self.connected) + len(self.missing) + behind_hub

    @property
    def only_peer(self) -> NodeName | None:
        """The peer without which this node would continue as one of two, if there is one."""
        if self._can_stop and len(self.connected) == 2 and not self.missing:
            return min(self.connected - {self._local})
        return None

    def _is_enough(self, returning: Collection[NodeName]) -> bool:
        if not self._can_stop:
            return True
        if self._hub and self._hub.name in self.missing and self._hub.name not in returning:
            return False

        present = len(self.connected) + len(returning)
        counted = len(self.connected) + len(self.missing)
        if self._uncounted and counted > 2:  # Of two nodes, both continue.
            present, counted = present - 1, counted - 1
        if 2 * present == counted > 2:
            first_name = min(*(self.connected - self._uncounted), *self.missing)
            return first_name in self.connected or first_name in returning
        return 2 * present >= counted

    def advance(self, now: float) -> None:
        """Apply the time limits."""
        if self._was_stopped or not self.may_keep:
            self._last_stopped_at = now

        for name in _due(self._returning, now):
            del self._returning[name]
        self._update_rivals(now)
        for name in _due(self.awaited, now):
            del self.awaited[name]
        self._update_wait_after_exit(now)
        self._was_stopped = not self.may_keep
        if self.may_keep and now >= self._last_stopped_at + FORGET_AFTER:
            for name in _due(self.missing, now - FORGET_AFTER):
                del self.missing[name]

    def _update_rivals(self, now: float) -> None:
        self._rivals = {name: until for name, until in self._rivals.items() if now < until}

        # Such a peer is running, but paused, and may own a lock.
        for name in _due(self.awaited, now):
            if self.is_only_listed(name) and self._is_accepted(name):
                self._rivals[name] = now + FORGET_AFTER

    def _update_wait_after_exit(self, now: float) -> None:
        """Take nothing for a while if a peer exits during a stop, or soon after it.

        That peer may just have left the side of an owner, which has yet to notice. It was then the
        only node on this side that would have refused the owner's locks.
        """
        if self._has_new_exit:
            self._has_new_exit = False
            self._wait_until = self._last_stopped_at + self._failure_timeout + RETURN_TIMEOUT
        if self._wait_until is not None and (
            now >= self._wait_until or all(map(self.is_only_listed, self.missing))
        ):
            self._wait_until = None

    # -- Events ------------------------------------------------------------------------------------

    def record_connection(self, name: NodeName, *, counts: bool) -> None:
        # A peer that does not count is not asked for locks, so it needs time to claim its own.
        self._remove(name, keep_waiting=not counts and not self.is_only_listed(name))
        if counts:
            self.connected.add(name)
            if self._hub is not None and name != self._hub.name:
                self._hub = None

    def record_peers_of(self, name: NodeName, peers: Iterable[NodeName]) -> None:
        """Record the visible peers of `only_peer`. This node reaches them only through that one."""
        if name == self.only_peer:
            other_peers = len(set(peers) - {self._local})
            self._hub = _Hub(name, other_peers) if other_peers else None

    def record_loss(self, name: NodeName, now: float, *, counts: bool, may_return: bool) -> None:
        """Record the end of a connection to a peer that may still be running.

        ``may_return`` says that the connection was closed, rather than silent.
        """
        self._remove(name)
        self._add_loss(name, _Loss(was_connected=True))
        if counts:
            self.missing[name] = now
            if may_return:
                self._returning[name] = now + RETURN_TIMEOUT

    def record_exit(self, name: NodeName) -> None:
        self._has_new_exit |= name in self.connected or name in self.missing
        self._remove(name)

    def record_listed(self, names: Iterable[NodeName], now: float) -> None:
        """Count the peers that discovery lists to a starting node, and that are not connected."""
        for name in islice(names, MAX_LOST_PEERS):
            if name not in self.connected and name not in self.lost:
                self._add_loss(name, _Loss(was_connected=False))
                self.missing[name] = now
                self._returning[name] = now + RETURN_TIMEOUT
                self.wait_for(name, now)

    def record_failed_dial(self, name: NodeName) -> None:
        """Stop waiting for a listed peer, which stays missing."""
        if self.is_only_listed(name):
            self.awaited.pop(name, None)

    def wait_for(self, name: NodeName, now: float) -> None:
        """Take nothing until a peer that is probably running has had time to connect."""
        self.awaited.pop(name, None)
        self.awaited[name] = now + RETURN_TIMEOUT

    def record_listing(self, names: Collection[NodeName]) -> None:
        """Record a result of discovery, which may be partial."""
        peers = self.connected | self.lost.keys()
        self._ever_listed = (self._ever_listed & peers).union(names)
        for name, loss in self.lost.items():
            if name in names:
                loss.omitted_since = None

    def drop_omitted(
        self, is_omitted: Callable[[NodeName], bool], now: float, prune_after: float
    ) -> list[NodeName]:
        """Drop the peers that working discovery has omitted for long enough, and return them.

        A missing peer that it has never listed is kept: a list of seeds omits running nodes too.
        """
        dropped = []
        for name, loss in tuple(self.lost.items()):
            if is_omitted(name):
                if loss.omitted_since is None:
                    loss.omitted_since = now
                may_drop = name in self._ever_listed or name not in self.missing
                if may_drop and now - loss.omitted_since >= prune_after:
                    self._remove(name)
                    dropped.append(name)
        return dropped

    def is_only_listed(self, name: NodeName) -> bool:
        """Return whether a peer is missing without ever having been connected."""
        return name in self.lost and not self.lost[name].was_connected

    def _add_loss(self, name: NodeName, loss: _Loss) -> None:
        if len(self.lost) >= MAX_LOST_PEERS:
            self._remove(next(iter(self.lost)))
        self.lost[name] = loss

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
        return min((*deadlines, *self._rivals.values(), self._wait_until or math.inf))


def _due(times: dict[NodeName, float], limit: float) -> list[NodeName]:
    """Return the first keys of an ordered dict, whose times are at most ``limit``."""
    return list(takewhile(lambda name: times[name] <= limit, times))
