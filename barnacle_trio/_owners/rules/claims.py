"""Takes locks with a grant from every voter (rule 1), and gives them up (rules 3 and 9).

This is the algorithm of OTP's ``global``. The node with the greatest name is asked first, and the
others only if it agrees. That lets one of several contenders win; otherwise each might get some of
the grants, and none all of them.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Container, Iterator, Set
from dataclasses import dataclass, field
from heapq import heappop, heappush

from barnacle_trio._base.names import NodeName
from barnacle_trio._owners.keys import Key
from . import limits
from .claim import Claim, Kind, Stage
from .effects import Effect, Full, Lost, Refused, Send, SendListed, Taken, Unanswered
from .grants import Grants
from .inputs import Answer, Local, Operation, Peer, Runs

CLIENT_LOST_PEERS = (
    "it is a client, and is no longer connected to any node that granted it: take the lock again "
    "when a worker is running, or open a full node with open_node()"
)


@dataclass(slots=True)
class _Lane:
    """The claims of one kind."""

    queue: OrderedDict[Claim, None] = field(default_factory=OrderedDict)
    asking: OrderedDict[Claim, float] = field(default_factory=OrderedDict)  # until when
    taken: int = 0


class Claims:
    """All claims of one node. It appends to ``effects``.

    Events only record what has happened. Attempts start and end in `proceed`, when the quorum has
    heard of the same events. So the loss of a voter cannot complete an attempt before the node has
    noticed that it is stopped.
    """

    def __init__(
        self,
        local: Local,
        peers: dict[NodeName, Peer],
        effects: list[Effect],
        jitter: Callable[[], float],
    ) -> None:
        self.grants = Grants(self.wake)
        self.voters: set[NodeName] = set()
        self.has_asked = False  # for any lock but that on names
        self._local = local
        self._peers = peers
        self._effects = effects
        self._jitter = jitter
        self._now = -math.inf
        # The hidden Python peers. They are not asked for our locks, but may be waiting for them.
        self._listeners: set[NodeName] = set()
        self._by_key: dict[Key, list[Claim]] = {}
        self._lanes = {kind: _Lane() for kind in Kind}
        self._answered: OrderedDict[Claim, None] = OrderedDict()  # Their attempts can continue.
        self._timers: list[tuple[float, int, Claim]] = []  # A heap. The number breaks ties.
        self._last_number = 0

    def __bool__(self) -> bool:
        return bool(self._by_key)

    def __iter__(self) -> Iterator[Claim]:
        return iter([claim for claims in self._by_key.values() for claim in claims])

    # -- Events from the program -------------------------------------------------------------------

    def add(self, claim: Claim) -> None:
        self._by_key.setdefault(claim.key, []).append(claim)
        self._enqueue(claim)

    def remove(self, claim: Claim) -> None:
        """Release a lock, or stop waiting for it."""
        if claim.stage is Stage.ENDED:
            return

        lane, was_taken = self._lanes[claim.kind], claim.is_taken
        lane.queue.pop(claim, None)
        lane.taken -= was_taken
        claim.stage, claim.retry_at = Stage.ENDED, math.inf
        self._by_key[claim.key].remove(claim)
        if not self._by_key[claim.key]:
            del self._by_key[claim.key]

        self._withdraw(claim)
        if was_taken and claim.voters is None:
            for peer in sorted(self._listeners):
                self._send(peer, Operation.RELEASE, claim)

    def lose(self, claim: Claim, reason: str) -> None:
        if claim.stage is Stage.HELD and claim.kind is not Kind.NAMES:
            claim.stage = Stage.LOST
            self._effects.append(Lost(claim, reason))

    def lose_all(self, reason: str) -> None:
        """Lose every lock, and start each attempt again, because its grants may have expired."""
        for claim in self:
            if claim.stage is Stage.ASKING and claim.kind is not Kind.NAMES:
                self._restart(claim)
            self.lose(claim, reason)

    # -- Events from peers -------------------------------------------------------------------------

    def peer_up(self, peer: Peer) -> None:
        """Ask a new voter for each lock that is taken, so that it refuses other contenders."""
        if peer.votes_for(self._local):
            self.voters.add(peer.name)
            for claim in self:
                if claim.is_taken and claim.voters is None:
                    self._confirm(claim, peer.name)
            if self.has_asked:
                self._effects.append(SendListed(peer.name))
        elif peer.runs is Runs.PYTHON:
            self._listeners.add(peer.name)

    def peer_gone(self, name: NodeName) -> None:
        self._listeners.discard(name)
        if name not in self.voters:
            return

        self.voters.remove(name)
        for claim in self:
            claim.awaited.discard(name)
            claim.agreed.pop(name, None)
            claim.refusing.pop(name, None)
            if claim.stage is Stage.ASKING:
                self._answered[claim] = None
            elif self._lacks_peer(claim):
                self.lose(claim, CLIENT_LOST_PEERS)

    def answered(self, peer: NodeName, key: Key, attempt: int, answer: Answer) -> None:
        for claim in self._by_key.get(key, ()):
            if claim.attempt == attempt and peer in claim.awaited:
                break
        else:
            return

        claim.awaited.remove(peer)
        if answer is Answer.GRANTED or answer is Answer.ABSTAINED:
            claim.agreed[peer] = answer is Answer.GRANTED
            claim.refusing.pop(peer, None)
            if claim.stage is Stage.ASKING:
                self._answered[claim] = None
        elif claim.is_taken:
            self._handle_late_refusal(claim, peer, is_conflict=answer is Answer.CONFLICT)
        else:
            self._fail(claim)

    def meet_holder(self, key: Key, peer: NodeName) -> bool:
        """Give up a lock that a new peer holds too. Return whether code has run under it here.

        If so, the peer gives it up as well, because either may have stale state.
        """
        is_conflict = False
        for claim in list(self._by_key.get(key, ())):
            if claim.stage is Stage.ASKING:  # It would succeed without asking a hidden peer.
                self._fail(claim)
            elif claim.is_taken:
                self.lose(claim, _held_too(peer))
                is_conflict |= claim.is_used
        return is_conflict

    def _confirm(self, claim: Claim, peer: NodeName) -> None:
        claim.awaited.add(peer)
        self._send(peer, Operation.HOLD if claim.is_used else Operation.REQUEST, claim)

    def _handle_late_refusal(self, claim: Claim, peer: NodeName, *, is_conflict: bool) -> None:
        """Ask a new peer again, since a waiter's attempt is enough to make it refuse."""
        since = claim.refusing.setdefault(peer, self._now)
        if self._peers[peer].runs is Runs.BEAM:  # It cannot report a conflict.
            is_conflict = self._now >= since + limits.MAX_ATTEMPT_DURATION
        if is_conflict or not claim.is_used:  # An unused lock costs nothing to take again.
            self.lose(claim, _held_too(peer))
        if claim.retry_at == math.inf:
            self._set_timer(claim, limits.retry_delay(claim.failures, (1 + self._jitter()) / 2))
            claim.failures += 1

    # -- Attempts ----------------------------------------------------------------------------------

    def proceed(self, allowed: Container[Kind], *, is_stuck: bool) -> None:
        """Start and complete the attempts of the ``allowed`` kinds.

        With ``is_stuck``, the other kinds will not be allowed soon, so only those that wait remain.
        """
        while True:
            while self._answered:
                self._continue(self._answered.popitem(last=False)[0], allowed)
            for kind, lane in self._lanes.items():
                if lane.queue and kind in allowed:
                    self._start_attempts(kind, lane)
            if not self._answered:
                break

        if is_stuck:
            for kind in Kind.SINGLE, Kind.STRATEGY:
                self._refuse_queued(kind)

    def _start_attempts(self, kind: Kind, lane: _Lane) -> None:
        while lane.queue and len(lane.asking) < limits.MAX_CONCURRENT_ATTEMPTS:
            if kind is Kind.BLOCK and lane.taken + len(lane.asking) >= limits.MAX_HELD_LOCKS:
                if not lane.asking:
                    self._effects.append(Full())
                return

            claim, _ = lane.queue.popitem(last=False)
            if not self.has_asked and kind is not Kind.NAMES:
                # All voters must count this node (rule 4), but its request may reach only one.
                self.has_asked = True
                self._effects.extend(SendListed(peer) for peer in sorted(self.voters))

            if self._is_taken_here(claim):
                self._wait_for_retry(claim)
            else:
                claim.stage, claim.attempt = Stage.ASKING, self._next_number()
                lane.asking[claim] = self._now + limits.REPLY_TIMEOUT
                self._answered[claim] = None

    def _is_taken_here(self, claim: Claim) -> bool:
        if not self.grants.is_available(claim.key, claim.requester):
            return True
        # Python peers cannot tell two claims of this node apart, except for the names lock.
        rivals = self._by_key[claim.key]
        return claim.kind is not Kind.NAMES and any(r.stage is Stage.ASKING for r in rivals)

    def _continue(self, claim: Claim, allowed: Container[Kind]) -> None:
        """Ask the next nodes, or end the attempt if all have agreed."""
        local = self._local.name
        voters = self.voters if claim.voters is None else self.voters & claim.voters
        while not claim.awaited:
            nodes: Set[NodeName] = (voters | {local}) - claim.agreed.keys()
            if not nodes:
                self._complete(claim, allowed)
                return
            if not claim.agreed:
                # A node that did not reply last time must not keep the others locked once more.
                nodes = nodes & claim.unresponsive or {max(nodes)}

            if local in nodes:
                if not self.grants.acquire(claim.key, claim.requester, claim.owner):
                    self._fail(claim)
                    return
                claim.agreed[local] = True
            for peer in sorted(nodes - {local}):
                claim.awaited.add(peer)
                self._send(peer, Operation.REQUEST, claim)

    def _complete(self, claim: Claim, allowed: Container[Kind]) -> None:
        if claim.kind not in allowed:  # The voters that have not agreed may just have been lost.
            self._restart(claim)
        elif not self._lacks_peer(claim):
            lane = self._lanes[claim.kind]
            del lane.asking[claim]
            lane.taken += 1
            claim.stage, claim.failures = Stage.HELD, 0
            self._effects.append(Taken(claim))
        elif claim.kind is Kind.SHARD:
            self._fail(claim)
        else:
            self._refuse(claim, lacks_peer=True)

    def _lacks_peer(self, claim: Claim) -> bool:
        # Clients never connect to each other, so only a common peer keeps them apart.
        if self._local.listens:
            return False
        return not any(claim.agreed.get(peer) for peer in self.voters)

    def _fail(self, claim: Claim, unresponsive: Set[NodeName] = frozenset()) -> None:
        self._withdraw(claim)
        claim.unresponsive = unresponsive
        claim.failures += 1
        self._wait_for_retry(claim)

    def _restart(self, claim: Claim) -> None:
        self._withdraw(claim)
        self._enqueue(claim)

    def _withdraw(self, claim: Claim) -> None:
        """Release a lock on every node that may have granted it."""
        self._lanes[claim.kind].asking.pop(claim, None)
        self._answered.pop(claim, None)
        nodes = claim.awaited | claim.agreed.keys() | claim.refusing.keys()
        claim.awaited, claim.agreed, claim.refusing = set(), {}, {}
        for peer in sorted(nodes - {self._local.name}):
            self._send(peer, Operation.RELEASE, claim)
        if not self.grants.release(claim.key, claim.requester, claim.owner):
            self.wake(claim.key)  # Another claim may have waited for the end of this attempt.

    def _refuse(self, claim: Claim, *, lacks_peer: bool = False) -> None:
        self.remove(claim)
        self._effects.append(Refused(claim, lacks_peer))

    def _refuse_queued(self, kind: Kind) -> None:
        for claim in [claim for claim in self._lanes[kind].queue if not claim.waits]:
            self._refuse(claim)

    def _send(self, peer: NodeName, operation: Operation, claim: Claim) -> None:
        self._effects.append(Send(peer, operation, claim, claim.attempt))

    # -- Waiting -----------------------------------------------------------------------------------

    def _wait_for_retry(self, claim: Claim) -> None:
        if not claim.waits:
            self._refuse(claim)
            return

        claim.stage, claim.blocked_at = Stage.BLOCKED, self._now
        if self._is_taken_here(claim):
            claim.failures = 0  # Its release here calls `wake`.
        else:
            # A hidden node polls more often, because only Python nodes notify it of a release.
            failures = claim.failures // 4 if self._local.is_hidden else claim.failures
            self._set_timer(claim, limits.retry_delay(failures, self._jitter()))

    def wake(self, key: Key) -> None:
        """Let the claims that wait for a lock try again, because it was released."""
        for claim in self._by_key.get(key, ()):
            if claim.stage is Stage.BLOCKED:
                self._retry(claim)

    def _retry(self, claim: Claim) -> None:
        # A failed attempt releases the lock, which wakes the other contenders. Without a pause,
        # they could keep waking each other for ever.
        is_rapid = self._now - claim.blocked_at < limits.RAPID_RETRY_INTERVAL
        claim.rapid_retries = claim.rapid_retries + 1 if is_rapid else 0
        if (excess := claim.rapid_retries - limits.MAX_RAPID_RETRIES) > 0:
            claim.stage = Stage.PAUSED
            self._set_timer(claim, limits.retry_delay(excess, self._jitter()))
        else:
            self._enqueue(claim)

    def _enqueue(self, claim: Claim) -> None:
        claim.stage, claim.retry_at = Stage.QUEUED, math.inf
        self._lanes[claim.kind].queue[claim] = None

    def _set_timer(self, claim: Claim, seconds: float) -> None:
        claim.retry_at = self._now + seconds
        heappush(self._timers, (claim.retry_at, self._next_number(), claim))

    def _next_number(self) -> int:
        self._last_number += 1
        return self._last_number

    # -- Time --------------------------------------------------------------------------------------

    @property
    def next_deadline(self) -> float:
        while self._timers and self._timers[0][0] != self._timers[0][2].retry_at:
            heappop(self._timers)  # That claim has moved on.
        deadlines = [
            next(iter(lane.asking.values())) for lane in self._lanes.values() if lane.asking
        ]
        return min([*deadlines, self._timers[0][0] if self._timers else math.inf])

    def advance(self, now: float) -> None:
        self._now = now
        self.grants.advance(now)
        for lane in self._lanes.values():
            while lane.asking and now >= next(iter(lane.asking.values())):
                self._time_out(next(iter(lane.asking)))

        while self._timers and now >= self._timers[0][0]:
            due_at, _, claim = heappop(self._timers)
            if due_at == claim.retry_at:
                claim.retry_at = math.inf
                self._handle_timer(claim)

    def _time_out(self, claim: Claim) -> None:
        unresponsive = frozenset(claim.awaited)
        self._effects.append(Unanswered(unresponsive, claim.kind))
        self._fail(claim, unresponsive)
        if claim.kind is Kind.SINGLE:  # The attempts behind this one would wait as long once more.
            self._refuse_queued(Kind.SINGLE)

    def _handle_timer(self, claim: Claim) -> None:
        if claim.is_taken:
            for peer in sorted(claim.refusing.keys() - claim.awaited):
                self._confirm(claim, peer)
        elif claim.stage is Stage.BLOCKED:
            self._retry(claim)
        else:
            self._enqueue(claim)


def _held_too(peer: NodeName) -> str:
    return f"{peer} held it too while the two nodes were not connected"
