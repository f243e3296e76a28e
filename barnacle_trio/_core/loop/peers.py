"""The state that a barnacle keeps for each peer. This module does no I/O.

A `PeerRecord` has three parts, one for each source of facts. Each part is changed only by its own
methods, which only the `Plan` calls. Times are in seconds on the caller's clock.
"""

import math
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Literal

from barnacle_trio._base.errors import HandshakeRefused
from barnacle_trio._base.events import DownReason, PeerState
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.rates import backoff
from .logged_failures import LoggedFailures

# All durations are in seconds.

INITIAL_BACKOFF = 0.1  # doubles with each further failure
# For this long after its connection was lost, a peer is dialled with short backoffs.
FAST_RETRY_PERIOD = 60.0
# The backoff limit in `FAST_RETRY_PERIOD` if the peer's host responds, which suggests a restart.
MAX_RESTART_BACKOFF = 0.3
# The backoff limit in `FAST_RETRY_PERIOD` if the peer's host does not respond.
MAX_SILENT_BACKOFF = 1.0
# The approximate total rate of dials to peers that were not lost recently.
MAX_RETRIES_PER_SECOND = 100.0
# In a scale-down, many peers leave for good. So the backoff of a peer that left is at least this
# long for each absent peer. That allows about 110 dials a second, and is 0.9 s with 50 peers.
DEPARTED_BACKOFF_PER_PEER = 0.018
# For this long after a peer has left, it is expected to be down: failed dials are not logged, and
# the dials continue even if discovery omits the peer.
RESTART_PERIOD = 10.0
INITIAL_QUARANTINE = 5.0
# Only a dial can show that a refusal has ended without a restart, as with a renewed certificate.
MAX_QUARANTINE = 60.0
# If a connection lasted at least this long, its loss starts a new period of fast retries.
MIN_HEALTHY_UPTIME = 5.0
# A connection that lasted this long resets the peer's failure counts.
MIN_STABLE_UPTIME = 30.0

# After a connection has ended for one of these reasons, the peer may be back at any moment.
_REDIAL_REASONS: frozenset[DownReason] = frozenset({"lost", "silent", "left"})

# How a peer is treated that has connected while discovery has never worked; see `assumed_peers.py`.
#   "pending": its record is kept, but it is not dialled
#   "quiet": it is dialled, but neither the events, the status nor the log report it
#   "expected": it is dialled and reported like a listed peer
type Assumption = Literal["pending", "quiet", "expected"]


def max_backoff(poll_interval: float, absent_count: int) -> float:
    """Return the longest delay between dials of a peer that has not recently lost a connection."""
    return max(poll_interval, _rate_limited_backoff(absent_count))


def _rate_limited_backoff(absent_count: int) -> float:
    """Return the backoff, in seconds, that keeps the total dial rate at `MAX_RETRIES_PER_SECOND`.

    ``absent_count`` is the number of unconnected peers, each of which is dialled with this backoff.
    """
    # With full jitter, the mean delay is half of the backoff.
    return 2 * absent_count / MAX_RETRIES_PER_SECOND


@dataclass(slots=True)
class ListingHistory:
    """What discovery has said about a peer."""

    listed: bool = False  # The last successful discovery result includes the peer.
    managed: bool = False  # The peer was listed at least once and has not been pruned since.
    prune_exempt: bool = False  # The peer was pruned and not listed since. Do not prune it again.
    incarnation_listed: bool = False  # Discovery began listing the peer after its last restart.
    unlisted_since: float | None = None  # the time of the first complete result without the peer
    missing_since: float | None = None  # like `unlisted_since`, but ignores empty results
    missing_answers: int = 0  # the number of complete, non-empty results without the peer
    unseen_since: float | None = None  # since when it is down, and partial results omit it
    assumption: Assumption | None = None  # always None for a managed peer

    @property
    def is_assumed(self) -> bool:
        return self.assumption in ("quiet", "expected")

    def record_assumption(self, assumption: Assumption | None) -> None:
        self.assumption = assumption

    def record_listed(self) -> None:
        self.assumption = None
        self.incarnation_listed |= not self.listed
        self.listed = self.managed = True
        self.unlisted_since = None
        self._reset_pruning()

    def record_omitted(self, now: float, *, counts_for_pruning: bool) -> None:
        self.listed = False
        if self.unlisted_since is None:
            self.unlisted_since = now

        if counts_for_pruning:
            if self.missing_since is None:
                self.missing_since = now
            self.missing_answers += 1

    def record_seen(self) -> None:
        self.unseen_since = None

    def record_unseen(self, now: float) -> float:
        """Record that a partial result omits the disconnected peer. Return for how many seconds."""
        if self.unseen_since is None:
            self.unseen_since = now
        return now - self.unseen_since

    def record_forgotten(self) -> None:
        self.listed = False

    def record_pruned(self) -> None:
        self.listed = self.managed = False
        self.prune_exempt = True

    def record_restart(self) -> None:
        self.incarnation_listed = False
        self._reset_pruning()

    def _reset_pruning(self) -> None:
        self.prune_exempt = False
        self.missing_since = None
        self.missing_answers = 0


@dataclass(slots=True)
class ConnectionHistory:
    """What the transport has reported about a peer."""

    is_up: bool = False
    creation: int = 0  # 0 if it is unknown
    count: int = 0  # how many times the peer has connected
    up_since: float = 0.0
    survived_pruning: bool = False  # The peer reconnected after pruning, without a restart.
    left_at: float | None = None  # when the peer left the cluster; None once it is back
    lost_at: float | None = None  # the time of the first in a series of lost connections

    def record_up(self, creation: int, now: float, *, may_be_sampled: bool) -> None:
        # A new record has a creation only if it was restored for a pruned peer.
        is_pruned_process = bool(creation) and creation == self.creation and not self.count
        self.survived_pruning = is_pruned_process and may_be_sampled
        self.is_up = True
        self.creation = creation
        self.count += 1
        self.up_since = now
        self.left_at = None

    def record_down(self, reason: DownReason, now: float) -> bool:
        """Record the end of the connection. Return whether it starts a series of losses."""
        self.is_up = False
        if self.was_stable(now):
            self.lost_at = None
        if reason == "left":
            self.left_at = now

        is_healthy = self.lost_at is None or now - self.up_since >= MIN_HEALTHY_UPTIME
        is_first_loss = is_healthy and reason in _REDIAL_REASONS
        if is_first_loss:
            self.lost_at = now
        return is_first_loss

    def was_stable(self, now: float) -> bool:
        return now - self.up_since >= MIN_STABLE_UPTIME

    def is_new_incarnation(self, creation: int) -> bool:
        """Return whether ``creation`` shows that the peer restarted since its last connection."""
        return bool(self.count or self.creation) and creation not in (0, self.creation)

    def recently_lost(self, now: float) -> bool:
        return self.lost_at is not None and now - self.lost_at < FAST_RETRY_PERIOD

    def recently_left(self, now: float) -> bool:
        return self.left_at is not None and now - self.left_at < RESTART_PERIOD


@dataclass(slots=True)
class DialHistory:
    """How the dials of a peer have ended. The `DialQueue` knows when the next one is due."""

    tried: bool = False  # A dial has ended since the peer was last connected.
    failures: int = 0
    refusals: int = 0
    silent: bool = False  # The peer's host did not respond.
    quarantined: bool = False
    quarantine_end: float = -math.inf
    location: Hashable = None  # where the peer listened; a new location indicates a restart
    last_error: Exception | None = None
    logged: LoggedFailures = field(default_factory=LoggedFailures)  # `DialTasks` records its lines

    def record_up(self) -> None:
        self.tried = self.quarantined = False
        self.quarantine_end = -math.inf
        self.last_error = None
        self.logged.end_outage()

    def record_down(self, reason: DownReason, *, was_stable: bool) -> None:
        if was_stable:
            self.failures = self.refusals = 0
        elif reason in _REDIAL_REASONS:
            self.failures += 1  # A short-lived connection counts as a failed dial.

        if reason != "closed_by_us":
            self.silent = reason == "silent"

    def record_preemption(self, *, silent: bool) -> None:
        self.tried = True
        self.silent |= silent  # Otherwise lost peers would take turns at preempting each other.

    def record_failure(self, error: Exception, *, silent: bool) -> None:
        self.tried = True
        self.last_error = error
        self.quarantined = False
        self.failures += 1
        self.silent = silent

    def record_refusal(self, error: HandshakeRefused, now: float) -> None:
        """Start a quarantine. One that is still running, as after a manual dial, keeps its end."""
        self.tried = self.quarantined = True
        self.last_error = error
        self.logged.record_refusal()
        # A user's subclass may not call `super().__init__`. A default on the class would become
        # the default of a field in a subclass that is a dataclass.
        self.location = getattr(error, "location", None)
        if now >= self.quarantine_end:
            self.refusals += 1
            self.quarantine_end = now + backoff(self.refusals, INITIAL_QUARANTINE, MAX_QUARANTINE)

    def record_location(self, location: Hashable) -> bool:
        """Record where the peer listens, or None. Return whether that shows a restart."""
        if location is None or location == self.location:
            return False

        self.quarantined = False
        self.quarantine_end = -math.inf
        self.refusals = 0
        return True


@dataclass(slots=True)
class PeerRecord:
    """What a barnacle knows about one peer, and the questions that involve several parts."""

    name: NodeName
    listing: ListingHistory
    connection: ConnectionHistory
    dials: DialHistory = field(default_factory=DialHistory)
    state: PeerState = "connecting"  # a summary of the parts, for the status
    since: float = 0.0

    @property
    def silent_since(self) -> float | None:
        """When the peer was lost, if its host has not responded during the latest outage."""
        return self.connection.lost_at if self.dials.silent else None

    def update_state(self, now: float, *, dialling: bool) -> None:
        state: PeerState = "backing_off"
        if self.connection.is_up:
            state = "connected" if self.listing.listed or not self.listing.managed else "missing"
        elif self.dials.quarantined and not dialling:
            state = "quarantined"
        elif dialling or (self.dials.last_error is None and not self.connection.count):
            state = "connecting"

        if state != self.state or not self.since:
            self.state = state
            self.since = now

    def is_wanted(self, now: float, prune_after: float) -> bool:
        """Return whether the peer should be connected.

        A peer is wanted while it is listed or assumed. A peer that was once connected stays wanted
        for ``prune_after`` seconds after discovery stops listing it. If it left the cluster, that
        holds only within `RESTART_PERIOD`.
        """
        listing = self.listing
        if listing.listed or listing.is_assumed:
            return True
        if listing.unlisted_since is None:
            return False

        # Some sources omit a node as soon as it stops, even if it restarts. But a node that they
        # omitted before it left was removed on purpose.
        left_at = self.connection.left_at
        if left_at is not None:
            was_removed = listing.unlisted_since <= left_at
            if was_removed or not self.connection.recently_left(now):
                return False

        is_recent = now - listing.unlisted_since < prune_after
        return is_recent and listing.managed and self.connection.count > 0

    def may_be_restarting(self, now: float) -> bool:
        """Return whether the peer's connection ended recently, but its host responds."""
        return self.connection.recently_lost(now) and not self.dials.silent

    def is_urgent(self, now: float) -> bool:
        """Return whether the peer seems to be restarting after a crash."""
        return self.may_be_restarting(now) and self.connection.left_at is None

    def is_new(self, now: float) -> bool:
        return not self.dials.tried and not self.connection.recently_lost(now)

    def priority(self, now: float) -> int:
        """Return the peer's rank among the dials that are due. The lowest comes first."""
        if self.is_urgent(now):
            return 0
        if self.is_new(now):  # Peers that left must not delay the nodes that replace them.
            return 1
        return 2 if self.may_be_restarting(now) else 3

    def was_omitted_while_running(self) -> bool:
        """Return whether discovery stopped listing the peer while the peer was still running."""
        connection = self.connection
        since = self.listing.missing_since if self.listing.incarnation_listed else None
        was_up = since is not None and connection.up_since <= since
        return connection.is_up and (was_up or connection.survived_pruning)

    def retry_backoff(self, now: float, poll_interval: float, absent_count: int) -> float:
        """Return the longest delay before the next dial. The caller applies jitter."""
        if self.connection.recently_lost(now):
            initial = INITIAL_BACKOFF
            limit = MAX_SILENT_BACKOFF if self.dials.silent else MAX_RESTART_BACKOFF
            limit = min(poll_interval, limit)
            if self.connection.left_at is not None:
                initial = max(initial, DEPARTED_BACKOFF_PER_PEER * absent_count)
                limit = max(limit, DEPARTED_BACKOFF_PER_PEER * absent_count)
        else:
            initial = max(INITIAL_BACKOFF, _rate_limited_backoff(absent_count))
            limit = max_backoff(poll_interval, absent_count)
        return backoff(self.dials.failures, initial, limit)
