"""Decides which peers to dial, which to disconnect, and how long to wait.

This module does no I/O. The caller reports discovery results, connection changes and the outcomes
of dials, and asks for decisions. It also supplies the time and the random numbers, so that tests
can control both.

A discovery result is *complete* if the strategy ran without errors, and *partial* if the strategy
found some nodes but also failed. A peer is *listed* while discovery results include it, and
*unlisted* once a complete result omits it. A peer is *managed* from when it is first listed until
it is *pruned*: disconnected for being unlisted too long. A peer is *wanted* while the barnacle
tries to keep it connected. A *creation* is the number that identifies one run of a node.

Discovery can stay partial for weeks, and then unlists nobody. A lost peer that it has long omitted
is *dormant*: nobody misses it, but it is dialled now and then, as it may be behind a partition.

Until the first complete result, a peer can be wanted without being listed: see `assumed_peers.py`.
"""

import math
import random
from collections.abc import Callable, Collection, Hashable, Iterator
from typing import NamedTuple

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.errors import HandshakeRefused, WrongNode
from barnacle_trio._base.events import DownReason
from barnacle_trio._base.names import NodeName
from barnacle_trio._core.strategy import Discovery
from barnacle_trio._status.conditions import PeerIntent
from barnacle_trio._status.model import PeerStatus
from .dial_queue import DialQueue
from .peers import Assumption, ConnectionHistory, ListingHistory, PeerRecord, max_backoff
from .pruning import PlanOptions, Pruner

# How many peers are remembered after they are neither connected nor listed.
MAX_FORMER_PEERS = 10_000

DORMANT_AFTER = 3600.0  # seconds; at least ``prune_after``
DORMANT_DIAL_INTERVAL = 60.0  # seconds, on average
MAX_DORMANT_PEERS = 100

# When two nodes dial each other simultaneously, the distribution protocol keeps the connection from
# the node with the greater name. In a large cluster that starts all together, half of the dials
# would be wasted. So if at least this many peers are unconnected, dials to peers with greater names
# are delayed.
BURST_THRESHOLD = 16
DIAL_DELAY_PER_PEER = 0.02  # seconds for each absent peer
MAX_DIAL_DELAY = 2.0  # seconds

# Peers that fell silent within this many seconds of each other may be behind the same partition.
SAME_OUTAGE_WINDOW = 30.0
# The return of one hurries the dials of the others, but only once in this many seconds, since they
# may be dead.
HURRY_INTERVAL = 10.0
# If there are at least this many, only the node with the greater name hurries each connection.
# Dials from both sides would cost a third more CPU time; see `BURST_THRESHOLD`.
ONE_SIDED_HURRY_THRESHOLD = 4


class DiscoveryEffects(NamedTuple):
    """The changes that a discovery result caused in the `Plan`."""

    adopted: frozenset[NodeName] = frozenset()  # connected peers that discovery newly lists
    dropped: frozenset[NodeName] = frozenset()  # peers that are no longer dialled


class PeerLoss(NamedTuple):
    """Describes why a peer's connection ended, and how the barnacle should react."""

    reason: DownReason
    is_first: bool  # False if the connection was short-lived and followed an earlier loss.


class Plan:
    """Keeps the records of all peers, and schedules their dials and their pruning.

    Some sources return a *sample*: a varying subset of the nodes. Signs of that postpone pruning.

    Args:
      local: the name of the local node.
      options: the barnacle's options.
      rng: returns a random number between 0 and 1, for jitter.
      prune_answers: how many complete results must omit a peer before it may be pruned.
      knows_all: every source lists all nodes. A pruned node that is listed again then does not
        count as a sign of sampling.
      may_sample: a source is a name server. A result that lists new nodes in place of connected
        ones then counts as a sign of sampling.
      neighbours: the plans of all barnacles on the transport. Their peers are not pruned.
      is_draining: returns whether a peer has announced a drain. It is then not pruned, because that
        would end its calls, and it leaves by itself when they have finished.
    """

    def __init__(
        self,
        local: NodeName,
        options: PlanOptions,
        rng: Callable[[], float] = random.random,
        *,
        prune_answers: int = 2,
        knows_all: bool = False,
        may_sample: bool = False,
        neighbours: Collection[Plan] = (),
        is_draining: Callable[[NodeName], bool] = lambda _name: False,
    ) -> None:
        self._local = local
        self._options = options
        self._rng = rng
        self._knows_all = knows_all
        self._may_sample = may_sample
        self._neighbours = neighbours
        self._is_draining = is_draining

        self._peers: dict[NodeName, PeerRecord] = {}
        # Peers that were once listed and no longer have a record. The value is the creation of a
        # pruned peer, and None for any other peer.
        self._former_peers: BoundedDict[NodeName, int | None] = BoundedDict(MAX_FORMER_PEERS)
        self.dormant: dict[NodeName, PeerRecord] = {}  # oldest first
        self._last_complete_result: frozenset[NodeName] = frozenset()
        self._connected_count = 0
        self._peak_absent_count = 0  # the `absent_count` behind the longest current backoff
        self.dials_delayed_until = -math.inf  # see `BURST_THRESHOLD`
        self._hurried_at = -math.inf  # see `HURRY_INTERVAL`

        self._queue = DialQueue(self._peers, options.max_dials)
        self.pruner = Pruner(self._peers, options, prune_answers, self._must_stay)

    # -- Input from discovery ----------------------------------------------------------------------

    def apply_discovery(self, discovery: Discovery, now: float) -> DiscoveryEffects:
        """Update the peer records from a discovery result, and schedule dials of new peers.

        Peers that the result omits are marked as unlisted only if the result is complete, which
        means that the strategy reported no error.
        """
        is_complete = discovery.kind == "complete"
        if is_complete and discovery.nodes:
            self._detect_sampling(discovery.nodes, now)

        adopted = self.add_listed(discovery.nodes, now)
        if is_complete:
            return DiscoveryEffects(adopted, self._remove_unlisted(discovery.nodes, now))
        return DiscoveryEffects(adopted, self._retire_unseen(discovery.nodes, now))

    def add_listed(self, listed: frozenset[NodeName], now: float) -> frozenset[NodeName]:
        """Record that discovery found the ``listed`` peers, and schedule dials of unconnected ones.

        Return the peers that were already connected, but that the barnacle did not manage yet.
        """
        unconnected_count = len(listed) - self._connected_count
        delay = 0.0
        if unconnected_count >= BURST_THRESHOLD:
            delay = min(MAX_DIAL_DELAY, unconnected_count * DIAL_DELAY_PER_PEER)
            self.dials_delayed_until = max(self.dials_delayed_until, now + delay)

        adopted: set[NodeName] = set()
        for name in listed:
            if name not in self._peers and self._is_local(name):
                continue
            peer = self._get_or_create(name)
            self._record_seen(peer)
            needs_dial = not peer.connection.is_up and name not in self._queue
            if peer.listing.listed and not needs_dial:
                continue

            if peer.connection.is_up and not peer.listing.managed:
                adopted.add(name)
            peer.listing.record_listed()
            if needs_dial:
                self._queue.schedule(peer, now + delay if name > self._local else now)
            self._update_state(peer, now)
        return frozenset(adopted)

    def _remove_unlisted(self, listed: frozenset[NodeName], now: float) -> frozenset[NodeName]:
        """Record that discovery omitted every known peer that is not in ``listed``.

        Return the names of the peers whose records were deleted because they are no longer needed.
        """
        dropped: set[NodeName] = set()
        for name in self._peers.keys() - listed:
            peer = self._peers[name]
            # An empty result is more likely an error of the source than an empty cluster.
            peer.listing.record_omitted(now, counts_for_pruning=bool(listed))
            if self._update_or_forget(peer, now):
                dropped.add(name)
        return frozenset(dropped)

    def _retire_unseen(self, listed: frozenset[NodeName], now: float) -> frozenset[NodeName]:
        """Stop missing the disconnected peers that partial results have long omitted.

        Return the names of the peers whose records were deleted.
        """
        timeout = max(DORMANT_AFTER, self._options.prune_after)
        forgotten: list[PeerRecord] = []
        for name in sorted(self._peers.keys() - listed - self.dormant.keys()):
            peer = self._peers[name]
            if peer.connection.is_up or peer.listing.record_unseen(now) < timeout:
                continue
            if peer.listing.listed and peer.connection.left_at is None:
                self.dormant[name] = peer
            else:
                forgotten.append(peer)

        forgotten += [*self.dormant.values()][:-MAX_DORMANT_PEERS]
        for peer in forgotten:
            peer.listing.record_forgotten()
        return frozenset(peer.name for peer in forgotten if self._update_or_forget(peer, now))

    def _record_seen(self, peer: PeerRecord) -> None:
        peer.listing.record_seen()
        if self.dormant.pop(peer.name, None):
            self._queue.unschedule(peer.name)

    def _detect_sampling(self, listed: frozenset[NodeName], now: float) -> None:
        """Suspend pruning if discovery seems to list only a varying subset of the nodes.

        ``listed`` is compared with the previous result. A running node that was omitted and is now
        listed again proves that results are subsets. A result that lists new nodes in place of
        connected ones only suggests it.
        """
        added = listed - self._last_complete_result
        removed = self._last_complete_result - listed
        self._last_complete_result = listed

        returned = [
            name
            for name in added
            if name in self._peers and self._peers[name].was_omitted_while_running()
        ]
        if returned:
            self.pruner.suspend(now, min(returned))
        elif self._may_sample and added and any(map(self.is_connected, removed)):
            self.pruner.suspend(now)

        omits_running_node = any(
            self.is_connected(name) or self._is_local(name) for name in removed
        )
        if omits_running_node and any(map(self._was_listed, added)):
            self.pruner.record_rotation(now)

    def _was_listed(self, name: NodeName) -> bool:
        """Return whether an earlier result has listed a node. The local node always counts."""
        peer = self._peers.get(name)
        if peer is None:
            return name in self._former_peers or self._is_local(name)
        return peer.listing.managed or peer.listing.prune_exempt

    def assume(self, name: NodeName, assumption: Assumption | None, now: float) -> bool:
        """Set what is assumed about a peer that is not managed. Return whether that is a change."""
        peer = self._peers.get(name)
        if peer is None or peer.listing.assumption == assumption:
            return False

        peer.listing.record_assumption(assumption)
        if peer.listing.is_assumed and name not in self._queue:
            self._dial_now(peer, now)
        self._update_or_forget(peer, now)
        return True

    def unknown(self, names: frozenset[NodeName]) -> list[NodeName]:
        """Return the node names that have no `PeerRecord` yet."""
        return [name for name in names if name not in self._peers]

    # -- Input from the transport ------------------------------------------------------------------

    def up(self, name: NodeName, now: float, *, creation: int = 0) -> bool:
        """Record that a peer has connected.

        Return True if the peer was not connected before and is managed (discovery has listed it).
        """
        if name == self._local:
            return False
        peer = self._get_or_create(name)
        if peer.connection.is_up:
            return False

        if peer.connection.is_new_incarnation(creation):
            peer.listing.record_restart()
        peer.connection.record_up(creation, now, may_be_sampled=not self._knows_all)
        peer.dials.record_up()
        self._record_seen(peer)
        if peer.connection.survived_pruning and peer.listing.listed:
            self.pruner.suspend(now, name)

        self._connected_count += 1
        self._queue.unschedule(name)
        self._update_state(peer, now)
        self._shorten_backoffs(now)
        return peer.listing.managed

    def down(self, name: NodeName, reason: DownReason, now: float) -> PeerLoss | None:
        """Record that a peer has disconnected, and schedule the next dial if one is needed.

        Return a description of the loss, or None if the peer was not known to be connected.
        """
        peer = self._peers.get(name)
        if peer is None or not peer.connection.is_up:
            return None

        self._connected_count -= 1
        was_managed = peer.listing.managed
        if self.pruner.release(name):
            reason = "pruned"
        is_first = peer.connection.record_down(reason, now)
        peer.dials.record_down(reason, was_stable=peer.connection.was_stable(now))

        if reason == "pruned":
            peer.listing.record_pruned()
        elif reason == "closed_by_us":  # The program disconnected on purpose, so there is no hurry.
            self._queue.schedule(peer, now + self._options.poll_interval)
        else:
            self._queue.schedule(peer, now + self._retry_delay(peer, now))

        self._update_or_forget(peer, now)
        return PeerLoss(reason=reason, is_first=is_first and was_managed)

    def connected(self) -> frozenset[NodeName]:
        """Return all connected peers, whether or not discovery lists them."""
        return frozenset(peer.name for peer in self._peers.values() if peer.connection.is_up)

    def is_connected(self, name: NodeName, *, creation: int | None = None) -> bool:
        peer = self._peers.get(name)
        if peer is None or not peer.connection.is_up:
            return False
        return creation is None or peer.connection.creation == creation

    # -- Input from dials --------------------------------------------------------------------------

    def dial_ended(
        self, name: NodeName, now: float, *, preempted: bool = False, silent: bool = False
    ) -> bool:
        """Record that a dial has ended, so that it no longer counts against ``max_dials``.

        Call this once for each peer from `take_dials`, before reporting the outcome of its dial.
        ``preempted`` means that the dial was cancelled to make room for another peer, and
        ``silent`` that the host had not responded. Return whether the peer will be dialled again.
        """
        peer = self._peers[name]  # A record is never dropped during a dial.
        due_at = self.due_at(name)
        self._queue.release(name)

        if not peer.connection.is_up:
            # A cancelled dial reports no outcome, so the peer keeps its place in the queue. If the
            # peer came up and was lost during the dial, keep the retry time that `down` has set.
            self._queue.schedule(peer, self._queue.next_attempt(name) or due_at)
            if preempted:
                peer.dials.record_preemption(silent=silent)
        self._update_or_forget(peer, now)
        return name in self._queue

    def rename(self, name: NodeName, new_name: NodeName, now: float) -> None:
        """Replace the record for ``name`` with one for ``new_name``, the peer's real node name.

        A dial of ``new_name`` is due immediately, unless that peer is connected or being dialled.
        """
        old_peer = self._peers.pop(name, None)
        self.dormant.pop(name, None)
        peer = self._get_or_create(new_name)
        self._queue.unschedule(name)
        if old_peer is not None and old_peer.listing.listed:
            peer.listing.record_listed()
        self._dial_now(peer, now)

    def dial_failed(
        self, name: NodeName, error: Exception, now: float, *, silent: bool = False
    ) -> bool:
        """Record a failed dial and schedule the next one.

        Return whether the failure is worth a warning.
        """
        peer = self._peers.get(name)
        if peer is None or peer.connection.is_up:
            return False

        if isinstance(error, WrongNode) and peer.listing.is_assumed:
            self.assume(name, None, now)  # Another node has taken its address.
            return False

        if name in self.dormant:
            self._queue.schedule(peer, now + DORMANT_DIAL_INTERVAL * (0.75 + self._rng() / 2))
            return False

        if isinstance(error, HandshakeRefused):
            peer.dials.record_refusal(error, now)
            self._queue.schedule(peer, peer.dials.quarantine_end)
        else:
            peer.dials.record_failure(error, silent=silent)
            self._queue.schedule(peer, now + self._retry_delay(peer, now))
        self._update_state(peer, now)
        return self._is_missed(peer) and not peer.connection.recently_left(now)

    def awaiting_restart(self) -> frozenset[NodeName]:
        """Return the quarantined peers whose addresses should be looked up to detect a restart."""
        return frozenset(peer.name for peer in self._peers.values() if self._is_watched(peer))

    def record_location(self, name: NodeName, location: Hashable, now: float) -> bool:
        """Record where a peer listens. ``location`` is None if the lookup did not find the peer.

        Return whether the location has changed, which means that the peer has restarted. In that
        case a dial of the peer is due immediately.
        """
        peer = self._peers.get(name)
        if peer is None or not self._is_watched(peer):
            return False

        has_restarted = peer.dials.record_location(location)
        if has_restarted:
            self._dial_now(peer, now)
        return has_restarted

    # -- Decisions ---------------------------------------------------------------------------------

    def force_dials(self, now: float) -> frozenset[NodeName]:
        """Schedule an immediate dial of every peer that should be connected but is not.

        Return the names of these peers, including the ones that are already being dialled.
        """
        absent = list(self._absent(now))
        for peer in absent:
            self._dial_now(peer, now)
        return frozenset(peer.name for peer in absent)

    def hurry_first_dials(self, now: float) -> None:
        for name in self.untried(now):
            self._dial_now(self._peers[name], now)

    def hurry_after_return(self, name: NodeName, now: float, *, listens: bool) -> set[NodeName]:
        """Dial the peers that fell silent together with one that has just connected.

        Return their names, including the ones that are already being dialled. ``listens`` says
        whether they can dial this node instead.
        """
        lost_at = self._peers[name].silent_since if name in self._peers else None
        if lost_at is None or now - self._hurried_at < HURRY_INTERVAL:
            return set()

        others = [
            peer
            for peer in self._absent(now)
            if peer.silent_since is not None and not peer.dials.quarantined
            if abs(peer.silent_since - lost_at) <= SAME_OUTAGE_WINDOW
        ]
        if others:
            self._hurried_at = now
        if listens and len(others) >= ONE_SIDED_HURRY_THRESHOLD:
            others = [peer for peer in others if peer.name < self._local]

        for peer in others:
            self._dial_now(peer, now)
        return {peer.name for peer in others}

    def take_dials(
        self, now: float, *, limit: float = math.inf, overdue_before: float = -math.inf
    ) -> list[NodeName]:
        """Remove up to ``limit`` peers that are due for a dial from the queue, and return them.

        Each peer counts against ``max_dials`` until `dial_ended` is called for it. Dials that
        became due before ``overdue_before`` come first.
        """
        prune_after = self._options.prune_after
        self._queue.promote_due(now, lambda peer: peer.is_wanted(now, prune_after))
        taken = self._queue.take(limit, overdue_before)
        for peer in taken:
            self._update_state(peer, now)
        return [peer.name for peer in taken]

    def next_dial(self) -> float:
        """Return the time at which the next scheduled dial is due, or infinity if there is none."""
        return self._queue.next_deadline()

    def first_waiting(self, overdue_before: float) -> PeerRecord | None:
        """Return the peer that is next to be dialled as soon as a slot is free."""
        return self._queue.peek(overdue_before)

    def due_at(self, name: NodeName) -> float:
        """Return the time at which the peer's dial in flight became due."""
        return self._queue.due_at(name)

    # -- Queries -----------------------------------------------------------------------------------

    @property
    def absent_count(self) -> int:
        """The number of known peers that are not connected."""
        return len(self._peers) - self._connected_count

    @property
    def listed_count(self) -> int:
        """The number of peers that the last successful discovery result listed."""
        return sum(map(self.is_listed, self._peers))

    def is_listed(self, name: NodeName) -> bool:
        return name in self._peers and self._peers[name].listing.listed and name not in self.dormant

    def peer(self, name: NodeName) -> PeerRecord:
        return self._peers[name]

    def find(self, name: NodeName) -> PeerRecord | None:
        return self._peers.get(name)

    def counts(self, name: NodeName) -> bool:
        """Return whether the peer belongs in `Barnacle.nodes`."""
        return self.is_connected(name) and self._is_reported(self._peers[name])

    @property
    def has_neighbours(self) -> bool:
        """Whether another barnacle runs on the transport."""
        return any(self._other_plans())

    def was_listed_by_neighbour(self, name: NodeName) -> bool:
        return any(plan._was_listed(name) for plan in self._other_plans())

    def untried(self, now: float) -> list[NodeName]:
        """Return the wanted peers that were never connected, and whose first dial has not ended."""
        absent = self._absent(now)
        return [peer.name for peer in absent if not (peer.connection.count or peer.dials.tried)]

    def needs(self, name: NodeName, now: float) -> bool:
        """Return whether discovery lists the peer, or did so until recently."""
        peer = self._peers.get(name)
        if peer is None or not peer.listing.managed:
            return False
        return peer.listing.listed or not self.pruner.is_overdue(peer, now)

    def awaits_change(self, now: float) -> bool:
        """Return whether the discovery result is expected to change soon.

        That is the case while a peer that lost its connection is still wanted and down, or while
        discovery does not yet list a peer that connected within the last poll interval.
        """
        interval = self._options.poll_interval
        unmanaged = (peer.connection for peer in self._peers.values() if not peer.listing.managed)
        if any(conn.is_up and now - conn.up_since < interval for conn in unmanaged):
            return True
        absent = self._absent(now)
        return any(peer.connection.count for peer in absent if peer.name not in self.dormant)

    def errors(self, now: float, *, quiet: bool = False) -> dict[str, Exception]:
        """Return the last dial error of each peer that should be connected but is not.

        ``quiet`` omits the peers that have just left.
        """
        # The cheapest test comes first: there may be thousands of peers, and few have an error.
        return {
            peer.name: peer.dials.last_error
            for peer in self._peers.values()
            if peer.dials.last_error is not None and peer.is_wanted(now, self._options.prune_after)
            if self._is_missed(peer) and not (quiet and peer.connection.recently_left(now))
        }

    def intent(self, name: NodeName, now: float) -> PeerIntent | None:
        """Return whether the peer is wanted, listed and quarantined, and its last dial error.

        Return None if the peer is dormant, or neither managed nor expected.
        """
        peer = self._peers.get(name)
        if peer is None or not self._is_reported(peer):
            return None

        listed = peer.listing.listed or peer.listing.is_assumed
        if not listed and peer.connection.is_up and self.pruner.sampling_warning(now) is not None:
            # If discovery lists only some nodes at a time, an omitted peer may count as listed.
            since = peer.listing.unlisted_since
            listed = since is None or self.pruner.may_be_sampled_out(since, now)

        return PeerIntent(
            wanted=peer.is_wanted(now, self._options.prune_after),
            listed=listed,
            quarantined=peer.dials.quarantined,
            error=peer.dials.last_error,
        )

    def prune_at(self, name: str) -> float | None:
        """Return the earliest time at which the peer will be pruned, or None if it will not be."""
        peer = self._peers[NodeName(name)]
        is_possible = peer.connection.is_up and self._options.prune != "never"
        return self.pruner.deadline(peer) if is_possible else None

    def status(self, names: Collection[NodeName] | None = None) -> dict[str, PeerStatus]:
        """Return the status of each peer that is expected, or is managed and not dormant.

        If ``names`` is given, only those peers are included.
        """
        peers = self._peers.values() if names is None else filter(None, map(self._peers.get, names))
        return {peer.name: self._status_of(peer) for peer in peers if self._is_reported(peer)}

    # -- Helpers -----------------------------------------------------------------------------------

    def _get_or_create(self, name: NodeName) -> PeerRecord:
        if name not in self._peers:
            # The record of a former peer starts with what is still known about it.
            is_former = name in self._former_peers
            pruned_creation = self._former_peers.pop(name, None)
            was_pruned = pruned_creation is not None
            listing = ListingHistory(managed=is_former and not was_pruned, prune_exempt=was_pruned)
            connection = ConnectionHistory(creation=pruned_creation or 0)
            self._peers[name] = PeerRecord(name, listing, connection)
        return self._peers[name]

    def _is_local(self, name: NodeName) -> bool:
        """Return whether a listed name means this node. Sources may change the case of hosts."""
        return name.lower() == self._local.lower() and name.basename == self._local.basename

    def _is_reported(self, peer: PeerRecord) -> bool:
        is_expected = peer.listing.managed or peer.listing.assumption == "expected"
        return is_expected and peer.name not in self.dormant

    def _is_missed(self, peer: PeerRecord) -> bool:
        """Return whether it is a failure that a wanted peer cannot be connected."""
        has_left_for_good = peer.connection.left_at is not None and not peer.listing.listed
        return self._is_reported(peer) and not has_left_for_good

    def _must_stay(self, name: NodeName, now: float) -> bool:
        """Return whether a peer must not be pruned, although discovery omits it."""
        is_needed = any(plan.needs(name, now) for plan in self._other_plans())
        return is_needed or self._is_draining(name)

    def _other_plans(self) -> Iterator[Plan]:
        return (plan for plan in self._neighbours if plan is not self)

    def _status_of(self, peer: PeerRecord) -> PeerStatus:
        is_dialling = self._queue.is_dialling(peer.name)
        return PeerStatus(
            state=peer.state,
            since=peer.since,
            failures=0 if peer.connection.is_up else peer.dials.failures + peer.dials.refusals,
            last_error=peer.dials.last_error,
            next_attempt=None if is_dialling else self._queue.next_attempt(peer.name),
        )

    def _update_state(self, peer: PeerRecord, now: float) -> None:
        peer.update_state(now, dialling=self._queue.is_dialling(peer.name))

    def _dial_now(self, peer: PeerRecord, now: float) -> None:
        if not peer.connection.is_up and not self._queue.is_dialling(peer.name):
            # A peer that is already waiting for a slot keeps its place in the queue.
            due_at = self._queue.next_attempt(peer.name)
            self._queue.schedule(peer, now if due_at is None else min(due_at, now))
        self._update_state(peer, now)

    def _is_watched(self, peer: PeerRecord) -> bool:
        if peer.dials.location is None or self._queue.is_dialling(peer.name):
            return False
        return peer.dials.quarantined and peer.name not in self.dormant

    def _absent(self, now: float) -> Iterator[PeerRecord]:
        """Return the peers that should be connected but are not."""
        down = (peer for peer in self._peers.values() if not peer.connection.is_up)
        return (peer for peer in down if peer.is_wanted(now, self._options.prune_after))

    def _update_or_forget(self, peer: PeerRecord, now: float) -> bool:
        """Update the peer's state, and drop its record if it is unused. Return whether it was."""
        self._update_state(peer, now)
        is_active = peer.connection.is_up or self._queue.is_dialling(peer.name)
        is_pending = peer.listing.assumption == "pending"
        if is_active or is_pending or peer.is_wanted(now, self._options.prune_after):
            return False

        self._queue.unschedule(peer.name)
        del self._peers[peer.name]
        self.dormant.pop(peer.name, None)
        if peer.listing.prune_exempt:
            self._former_peers[peer.name] = peer.connection.creation
        elif peer.listing.managed:
            self._former_peers[peer.name] = None
        return True

    def _retry_delay(self, peer: PeerRecord, now: float) -> float:
        absent = self.absent_count
        self._peak_absent_count = max(self._peak_absent_count, absent)
        return self._rng() * peer.retry_backoff(now, self._options.poll_interval, absent)

    def _shorten_backoffs(self, now: float) -> None:
        """Shorten the dial backoffs if the number of unconnected peers is down to half its peak.

        Backoffs grow with the number of unconnected peers, so backoffs that were computed at the
        peak are now too long.
        """
        absent = self.absent_count
        interval = self._options.poll_interval
        if 2 * absent > self._peak_absent_count:
            return
        if max_backoff(interval, self._peak_absent_count) <= interval:
            return

        self._peak_absent_count = absent
        self._queue.cap_backoffs(now, max_backoff(interval, absent), self._rng)
