"""Decides which peers to keep connected while discovery has never worked. This module does no I/O.

A node that starts while discovery is down knows no peer. Its peers still dial it, but once they
have restarted too, nobody dials anybody. So until the first complete result, the visible peers that
connect are *assumed* to belong to the cluster, and are dialled again when their connection ends.

Such a peer may also be a shell, a script or another program. So it is never pruned for having been
assumed, and it *counts*, in `Barnacle.nodes` and the events, only if it has the local base name.
"""

import math
from collections.abc import Iterable

from barnacle_trio._base.events import DownReason
from barnacle_trio._base.names import NodeName
from barnacle_trio._status.conditions import ATTENTION_DELAY
from barnacle_trio._status.model import AnswerKind
from .peers import Assumption, PeerRecord
from .plan import Plan

FORGET_AFTER = 3600.0  # seconds for which a disconnected peer is dialled
MAX_ABSENT_PEERS = 1000  # The peers that disconnected first are forgotten first.


class AssumedPeers:
    """Sets the `Assumption` of each peer in a plan.

    The methods that can affect several peers return those whose assumption has changed.
    """

    def __init__(self, local: NodeName, plan: Plan, prune_after: float, *, enabled: bool) -> None:
        self.accepts_peers = enabled  # False after the first complete result
        self._local = local
        self._plan = plan
        self._prune_after = prune_after
        self._answer: AnswerKind | None = None  # of the last round
        self._count_until = math.inf  # finite after the first complete result
        self._peers: set[NodeName] = set()
        self._absent_since: dict[NodeName, float] = {}  # oldest first

    def record_up(self, name: NodeName, now: float, *, is_visible: bool) -> None:
        """Record a connection that the plan knows about."""
        self._absent_since.pop(name, None)
        if not is_visible:
            self._forget([name], now)
        elif self.accepts_peers or name in self._peers:
            self._peers.add(name)
            self._update([name], now)

    def record_down(self, name: NodeName, reason: DownReason, now: float) -> list[NodeName]:
        """Record the end of a connection that the plan knows about."""
        if name not in self._peers:
            return []
        if reason in ("closed_by_us", "pruned"):  # The program or a barnacle does not want it.
            return self._forget([name], now)

        self._absent_since[name] = now
        changed = self._update([name], now)
        if len(self._absent_since) > MAX_ABSENT_PEERS:
            changed += self._forget([next(iter(self._absent_since))], now)
        return changed

    def record_round(self, answer: AnswerKind, now: float) -> list[NodeName]:
        """Record the outcome of a round, after the plan has applied its result."""
        self._answer = answer
        if answer != "complete":
            return self._update(sorted(self._peers), now)

        # A source that has just recovered may not know all nodes yet. So a peer that counts gets as
        # long to appear in the results as a peer that was listed before.
        self.accepts_peers = False
        self._count_until = min(self._count_until, now + self._prune_after)
        kept = {name for name in self._peers if now < self._count_until and self._plan.counts(name)}
        return self._forget(sorted(self._peers - kept), now) + self._update(sorted(kept), now)

    def _update(self, names: Iterable[NodeName], now: float) -> list[NodeName]:
        changed: list[NodeName] = []
        for name in names:
            peer = self._plan.find(name)
            assumption = None if peer is None else self._decide(peer, now)
            if assumption is None:
                changed += self._forget([name], now)
            elif self._plan.assume(name, assumption, now):
                changed.append(name)
        return changed

    def _forget(self, names: Iterable[NodeName], now: float) -> list[NodeName]:
        changed: list[NodeName] = []
        for name in names:
            self._peers.discard(name)
            self._absent_since.pop(name, None)
            if self._plan.assume(name, None, now):
                changed.append(name)
        return changed

    def _decide(self, peer: PeerRecord, now: float) -> Assumption | None:
        """Return what to assume about a visible peer, or None to forget it."""
        absent_for = now - self._absent_since.get(peer.name, now)
        is_discovered = peer.listing.managed or self._plan.was_listed_by_neighbour(peer.name)
        if is_discovered or absent_for >= FORGET_AFTER:
            return None

        if self._answer is None:  # At a normal start, the first result decides.
            return "pending"

        # Results can stay partial for weeks, which is too long to dial other programs.
        has_our_basename = peer.name.basename == self._local.basename
        if self._answer == "partial" and not has_our_basename:
            return "pending" if peer.connection.is_up else None

        if peer.connection.is_up:
            # With several barnacles, nothing shows which of them would list the peer.
            is_expected = has_our_basename and not self._plan.has_neighbours
        else:
            # It may never have belonged here, so the status reports its loss only for as long as
            # that of any other unlisted peer.
            is_recent_loss = peer.connection.left_at is None and absent_for < ATTENTION_DELAY
            is_expected = is_recent_loss and peer.listing.assumption == "expected"
        return "expected" if is_expected else "quiet"
