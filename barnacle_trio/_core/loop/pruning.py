"""Decides which peers to disconnect. This module does no I/O."""

import math
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

from barnacle_trio._base.names import NodeName
from .peers import PeerRecord

Prune = Literal["discovered", "all", "never"]
type PostponementCause = Literal["samples", "suspected_samples", "empty_answer", "max_prune"]

# After a sign that discovery lists only some of the nodes at a time, pruning stops for
# `prune_after` multiplied by this factor.
SUSPENSION_FACTOR = 30


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanOptions:
    """The options that `Plan` uses. Durations are in seconds; ``max_prune`` is a fraction."""

    poll_interval: float = 5.0
    prune: Prune = "discovered"
    prune_after: float = 60.0
    max_prune: float = 0.5
    max_dials: int = 64


class Postponement(NamedTuple):
    """The reason why peers stay connected even though discovery no longer lists them."""

    cause: PostponementCause
    text: str
    warn: bool = True  # False until a peer has been missing for ``prune_after``


class Pruner:
    """Chooses the peers to prune, and limits the damage that a wrong discovery result can do.

    A peer is pruned only once discovery has omitted it for ``prune_after`` seconds, and from at
    least ``min_answers`` results. Only a limited number of peers is pruned within ``prune_after``
    seconds. No peer is pruned while there are signs that results are samples, which means that they
    list only some of the nodes at a time.
    """

    def __init__(
        self,
        peers: Mapping[NodeName, PeerRecord],
        options: PlanOptions,
        min_answers: int,
        must_stay: Callable[[NodeName, float], bool],
    ) -> None:
        self._must_stay = must_stay
        self._peers = peers
        self._options = options
        self._min_answers = min_answers
        self._suspended_until = -math.inf
        self._last_rotation_at = -math.inf
        self._omitted_peer: NodeName | None = None  # the peer that proved that results are samples
        self._prune_times: deque[float] = deque()  # within the last `prune_after` seconds
        self._pruning: set[NodeName] = set()  # taken, and still connected
        self._spared: list[PeerRecord] = []  # peers that the last `take` kept during a suspension
        self.held_back = 0  # the number of peers that the last `take` kept because of `max_prune`

    def take(self, now: float, *, visible: Collection[str] | None = None) -> list[NodeName]:
        """Choose the peers to disconnect now, starting with the one that was omitted longest.

        ``visible`` has the peers that are not hidden, for ``prune="all"``. None means all peers.
        Call `finish` for each chosen peer.
        """
        self.held_back = 0
        if self._options.prune == "never":
            return []

        while self._prune_times and now - self._prune_times[0] >= self._options.prune_after:
            self._prune_times.popleft()

        eligible = [peer for peer in self._peers.values() if self._is_eligible(peer, visible)]
        omitted = (peer for peer in eligible if peer.listing.missing_answers)
        missing = [peer for peer in omitted if not self._must_stay(peer.name, now)]
        self._spared = missing if now < self._suspended_until else []

        overdue = [peer for peer in missing if self.is_overdue(peer, now)]
        overdue.sort(key=lambda peer: (peer.listing.missing_since, peer.name))
        allowed = max(0, self._budget(len(eligible)) - len(self._prune_times))
        self.held_back = max(0, len(overdue) - allowed)

        chosen = [peer.name for peer in overdue[:allowed]]
        self._pruning.update(chosen)
        return chosen

    def release(self, name: NodeName) -> bool:
        """Stop pruning a peer. Return whether `take` had chosen it, and it was not yet released."""
        was_pruning = name in self._pruning
        self._pruning.discard(name)
        return was_pruning

    def suspend(self, now: float, omitted_peer: NodeName | None = None) -> None:
        """Suspend pruning because discovery seems to list only some of the nodes at a time.

        ``omitted_peer`` is a running peer that a discovery result omitted. Passing one marks the
        problem as proven rather than suspected, which enables `sampling_warning`.
        """
        if now >= self._suspended_until:
            self._omitted_peer = None
        self._suspended_until = now + SUSPENSION_FACTOR * self._options.prune_after
        self._omitted_peer = self._omitted_peer or omitted_peer

    def record_rotation(self, now: float) -> None:
        """Record that one result has omitted a running node, and listed another one again."""
        self._last_rotation_at = now

    def may_be_sampled_out(self, unlisted_since: float, now: float) -> bool:
        """Return whether sampling may explain why discovery omits a peer.

        Such a peer keeps the condition ``up``. Otherwise, healthy peers would keep changing between
        ``up`` and ``unlisted``, and the changes would fill the log.
        """
        prune_after = self._options.prune_after
        is_short = now - unlisted_since < prune_after
        # A sample of a fixed size rotates. A node that returns from maintenance displaces no other.
        is_rotating = now - self._last_rotation_at < SUSPENSION_FACTOR * prune_after
        return is_short or is_rotating

    def sampling_warning(self, now: float) -> str | None:
        """Return a warning if discovery is proven to list only some nodes at a time, else None.

        The text explains why pruning is postponed and what the user can do about it.
        """
        is_proven = self._omitted_peer is not None and now < self._suspended_until
        if not is_proven or self._options.prune == "never":
            return None

        return (
            f"discovery omitted {self._omitted_peer} while it was running, and then listed it "
            "again. Pruning is postponed until that has not happened for "
            f"{SUSPENSION_FACTOR} times prune_after. If the source returns only some of the nodes "
            "at a time (AWS Cloud Map returns 8 addresses, Consul 3 without EDNS), "
            'pass prune="never"'
        )

    def postponement(self, now: float, *, empty_answer: bool) -> Postponement | None:
        """Return why pruning is postponed, or None if it is not.

        Call this method after applying a complete (error-free) discovery result. If `take` is
        called for the same result, call `take` first.
        """
        if self._options.prune == "never":
            return None

        warning = self.sampling_warning(now)
        if warning is not None:
            return Postponement("samples", warning)

        if empty_answer:
            connected = (peer for peer in self._peers.values() if self._is_eligible(peer, ()))
            kept = [peer for peer in connected if not self._must_stay(peer.name, now)]
            reason = "discovery returned an empty result, which never disconnects a node"
            return self._describe_postponement("empty_answer", kept, reason, now)

        if self._spared:
            reason = (
                "DNS listed new nodes in place of connected ones, so it may return only some of "
                "the nodes at a time. Pruning resumes when that has not happened for "
                f"{SUSPENSION_FACTOR} times prune_after"
            )
            return self._describe_postponement("suspected_samples", self._spared, reason, now)

        if self.held_back:
            text = (
                f"pruning is postponed for {self.held_back} of the unlisted nodes: "
                f"max_prune={self._options.max_prune:g} limits how many are disconnected at a time"
            )
            return Postponement("max_prune", text)

        return None

    def _describe_postponement(
        self, cause: PostponementCause, kept: Collection[PeerRecord], reason: str, now: float
    ) -> Postponement | None:
        omissions = ((peer.listing.unlisted_since, peer.name) for peer in kept)
        unlisted = [(since, name) for since, name in omissions if since is not None]
        if not unlisted:
            return None

        since, name = min(unlisted)
        others = f" and {len(unlisted) - 1} more" if len(unlisted) > 1 else ""
        text = f"pruning is postponed for {name}{others}: {reason}"
        return Postponement(cause, text, warn=now - since >= self._options.prune_after)

    def deadline(self, peer: PeerRecord) -> float | None:
        """Return the earliest time to prune the peer, or None if discovery has not omitted it."""
        if peer.listing.missing_since is None:
            return None
        return max(peer.listing.missing_since + self._options.prune_after, self._suspended_until)

    def finish(self, name: NodeName, now: float) -> bool:
        """Record that an attempt to prune the peer has ended. Return whether it disconnected.

        Only a successful disconnect counts against ``max_prune``.
        """
        if self.release(name):  # A disconnect would have released it.
            return False

        self._prune_times.append(now)
        return True

    def is_overdue(self, peer: PeerRecord, now: float) -> bool:
        """Return whether discovery has omitted the peer for long enough to prune it."""
        deadline = self.deadline(peer)
        if deadline is None:
            return False
        return peer.listing.missing_answers >= self._min_answers and now >= deadline

    def _is_eligible(self, peer: PeerRecord, visible: Collection[str] | None) -> bool:
        if not peer.connection.is_up or peer.listing.prune_exempt:
            return False
        if peer.listing.managed:
            return True
        return self._options.prune == "all" and (visible is None or peer.name in visible)

    def _budget(self, connected_count: int) -> int:
        """Return how many peers may be pruned within one window of ``prune_after`` seconds."""
        if not self._options.max_prune:
            return 0

        # Always allow one peer, or the last stale peer would stay connected forever.
        count_at_window_start = connected_count + len(self._prune_times)
        return max(1, math.floor(self._options.max_prune * count_at_window_start))
