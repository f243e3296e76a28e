"""`Machine`, which turns the events of one node into decisions about its locks."""

import math
from collections.abc import Callable, Iterable
from typing import NamedTuple

from barnacle_trio._base.names import NodeName
from barnacle_trio._core.loop.listings import Listing
from barnacle_trio._owners.keys import NAMES_LOCK, Key
from barnacle_trio.etf import Pid
from . import limits
from .claim import Claim, Kind
from .claims import Claims
from .effects import Changed, Effect, Exited
from .inputs import Answer, DialOutcome, Ending, Local, Operation, Peer, Runs, Situation
from .quorum import Quorum
from .start import Start
from .stop import Cause, Stop


class Standing(NamedTuple):
    """What the quorum and the start allow a node to do."""

    may_take: bool = True  # It may become an owner.
    may_keep: bool = True  # It may remain one.
    awaits_peers: bool = False  # A peer that may own something is probably about to connect.
    cause: Cause | None = None  # of its stop

    @property
    def is_stuck(self) -> bool:
        """Whether the node is stopped, and not merely because it has just started."""
        return self.cause is not None and self.cause is not Cause.ALONE


class Machine:
    """The quorum, the grants and the claims of one node.

    A *step* is a call of `begin`, any number of events, and a call of `finish`, which returns the
    effects. Make a step without an event at `next_deadline`. ``jitter`` returns a random number
    from 0 to 1.
    """

    def __init__(self, local: Local, jitter: Callable[[], float]) -> None:
        self.local = local
        self.peers: dict[NodeName, Peer] = {}
        self.listing = Listing()
        self.standing = Standing()
        self.is_wanted = False  # Whether the program owns something, or wants to.

        self._effects: list[Effect] = []
        self.quorum = Quorum(local)
        self.claims = Claims(local, self.peers, self._effects, jitter)
        self.grants = self.claims.grants
        self._start = Start(local)

        self._now = -math.inf
        self._situation = Situation()
        self._allowed = set(Kind)
        self._review_at = -math.inf  # when `standing` must be derived again
        self._stopped_at = -math.inf
        self._last_refusal_at = -math.inf

    # -- Steps -------------------------------------------------------------------------------------

    def begin(self, now: float, situation: Situation) -> None:
        """Apply the time limits."""
        self._now = now
        if now >= self._review_at or situation != self._situation:
            self._situation = situation
            self._review()
        self.claims.advance(now)

    def finish(self) -> list[Effect]:
        self.claims.proceed(self._allowed, is_stuck=self.standing.is_stuck)
        if self.claims.has_asked:
            self._record_contender(self.local.name)
        effects = self._effects.copy()
        self._effects.clear()
        return effects

    @property
    def next_deadline(self) -> float:
        return min(self._review_at, self.grants.next_deadline, self.claims.next_deadline)

    def _review(self) -> None:
        """Derive `standing`, and cancel the locks of a node that it stops (rule 3)."""
        quorum, start = self.quorum, self._start
        quorum.advance(self._now, self._situation.hanging)
        start.update(self._now, self._situation, self.listing, quorum.connected - {self.local.name})
        self._review_at = min(quorum.next_deadline, start.next_deadline)

        may_take = quorum.may_take and not (start.awaits_discovery or start.is_alone)
        awaits_peers = any(name != self.local.name for name in quorum.awaited)
        standing = Standing(may_take, quorum.may_keep, awaits_peers, self._find_cause())
        self._allowed = {kind for kind in Kind if self._allows(kind, standing)}
        if standing == self.standing:
            return

        if self.standing.cause is None:
            self._stopped_at = self._now
        self.standing = standing
        if not standing.may_keep and (stop := self.stop):
            self.claims.lose_all(stop.reason)
        self._effects.append(Changed())

    def _find_cause(self) -> Cause | None:
        situation, start = self._situation, self._start
        # A joining node takes nothing anyway, and may not even have dialled its peers yet.
        if not self.quorum.may_keep and not situation.is_joining:
            return Cause.RIVALS if self.quorum.is_enough else Cause.MINORITY
        if situation.has_joined and start.awaits_discovery:
            return Cause.DISCOVERY
        if situation.has_joined and start.is_alone:
            return Cause.ALONE if situation.is_findable else Cause.UNFINDABLE
        return None

    def _allows(self, kind: Kind, standing: Standing) -> bool:
        match kind:
            case Kind.NAMES:
                return True
            case Kind.STRATEGY:
                return standing.may_keep
            case Kind.SHARD:  # The shards of a client wait for a peer, whereas its blocks fail.
                return standing.may_take and (self.local.listens or bool(self.claims.voters))
            case Kind.BLOCK | Kind.SINGLE:
                return standing.may_take

    # -- Queries -----------------------------------------------------------------------------------

    @property
    def stop(self) -> Stop | None:
        """Why this node is stopped, or None if it is not."""
        return None if self.standing.cause is None else self._describe(self.standing.cause)

    @property
    def wait(self) -> Stop | None:
        """Like `stop`, for the log and the status, which also show the wait after an exit."""
        return self.stop or (self._describe(Cause.EXIT) if self.quorum.waits_after_exit else None)

    def _describe(self, cause: Cause) -> Stop:
        present, missing = self.quorum.count()
        counted = len(present) + len(missing)
        names = tuple(sorted(missing))
        return Stop(cause, names, len(present), counted, self._stopped_at, self.listing)

    def is_needed(self, now: float) -> bool:
        """Return whether this node holds or wants a lock, or holds up a peer's.

        That peer cannot report the stop, because the lock only looks taken to it.
        """
        return self.is_wanted or now < self._last_refusal_at + limits.NEEDED_AFTER_REFUSAL

    @property
    def informants(self) -> set[NodeName]:
        """The peers to ask for their peers (rule 8). A listed node needs none: others dial it."""
        if not self.local.can_stop or self.listing.includes_local(self.local.name):
            return set()
        return self.quorum.connected - {self.local.name}

    # -- Events from the program -------------------------------------------------------------------

    def want(self, claim: Claim) -> None:
        self.claims.add(claim)

    def release(self, claim: Claim) -> None:
        """End a claim. All code under its lock must have ended."""
        self.claims.remove(claim)

    def was_frozen(self, seconds: float) -> None:
        """Give up all locks if peers may have taken them while this process was silent (rule 9)."""
        has_peers = len(self.quorum.connected) > 1 or bool(self.quorum.missing)
        # A node that has started meanwhile does not wait any longer than this (rule 6).
        if seconds > limits.FORGET_AFTER:
            has_peers |= self.listing.includes_local(self.local.name)
        if seconds > self.local.failure_timeout and self.local.listens and has_peers:
            self.claims.lose_all(
                f"this process was frozen for {seconds:.0f} s, so another node may have taken it"
            )
            # It may not even know that node yet, so it must have time to discover and to dial.
            self.quorum.wait_for(self.local.name, self._now)
            self._review()

    # -- Events about locks from peers -------------------------------------------------------------

    def requested(self, operation: Operation, key: Key, requester: Key, owner: Pid) -> Answer:
        """Handle an operation of a connected peer's process, and return the answer."""
        peer = NodeName(owner.node.name)
        if operation is Operation.RELEASE:
            if not self.grants.release(key, requester, owner):
                self.claims.wake(key)  # A hidden node was not asked, but may be waiting.
            return Answer.GRANTED

        if key != NAMES_LOCK:
            self._record_contender(peer)
        if operation is Operation.LISTED:
            self.grants.free_kept(peer)
            return Answer.GRANTED
        if operation is Operation.HOLD and self.claims.meet_holder(key, peer):
            return Answer.CONFLICT
        if not self._refuses(peer, key, owner) and self.grants.acquire(key, requester, owner):
            return Answer.GRANTED
        if operation is Operation.HOLD:
            self.grants.grant_next(key, owner)
        return Answer.REFUSED

    def _refuses(self, peer: NodeName, key: Key, owner: Pid) -> bool:
        """Return whether this node is stopped, and must therefore not grant a lock (rule 3).

        It may have freed the grant of an owner on the other side. BEAM nodes and the names lock
        follow OTP's rules, by which every side continues.
        """
        if self.standing.cause is None or key == NAMES_LOCK or key in self.grants.keys_of(owner):
            return False
        if peer in self.peers and self.peers[peer].runs is Runs.BEAM:
            return False
        self._last_refusal_at = self._now
        return True

    def answered(self, peer: NodeName, key: Key, attempt: int, answer: Answer) -> None:
        self.claims.answered(peer, key, attempt, answer)

    def owner_exited(self, owner: Pid) -> None:
        self.grants.release_all(owner)

    def _record_contender(self, name: NodeName) -> None:
        if name in self.quorum.connected and name not in self.quorum.contenders:
            self.quorum.contenders.add(name)
            self._review()

    # -- Events about connections ------------------------------------------------------------------

    def connected(self, peer: Peer) -> None:
        self.peers[peer.name] = peer
        self.quorum.record_connection(peer.name, counts=peer.counts)
        self.grants.free_kept(peer.name, except_creation=peer.creation)
        if peer.runs is Runs.PYTHON:
            # The peer relies on this connection now. If that fails before the peer has confirmed
            # its grants, they must last until this node has noticed, and keeps them again.
            self.grants.keep(peer.name, self._now + 2 * self.local.failure_timeout)
        self.claims.peer_up(peer)
        self._review()

    def disconnected(self, name: NodeName, ending: Ending, *, was_paused: bool = False) -> None:
        """``was_paused`` says that this process or its event loop has just been paused."""
        peer = self.peers.pop(name)
        self.claims.peer_gone(name)
        self.grants.keep(name, self._now + self.local.failure_timeout)
        if ending is Ending.LEAVING:
            return

        is_deliberate = ending is Ending.DISCONNECTED
        is_pruned = is_deliberate and self.listing.omits(name)
        if ending is Ending.EXITED or is_pruned or not peer.can_return:
            self.quorum.record_exit(name)
        else:
            # A tool that visits one node after another must not end up missing all of them. But an
            # owner cannot shrink its cluster by closing connections.
            counts = peer.counts and (self.is_wanted or not is_deliberate)
            self.quorum.record_loss(name, self._now, ending, counts=counts)

        if was_paused and ending in (Ending.CLOSED, Ending.SILENT):
            # A process that resumes finds that healthy peers have disconnected it. Their locks and
            # names look free until they are back.
            self.quorum.wait_for(name, self._now)
        elif ending is Ending.EXITED or (ending is not Ending.SILENT and not peer.can_return):
            self._report_exit(name)
        self._review()

    def dial_failed(self, name: NodeName, outcome: DialOutcome) -> None:
        if name not in self.quorum.lost:
            return

        # A node that rejects the handshake can be an owner, as when a deployment brings a new
        # cookie (rule 6). But a source that lists whatever runs may have found another cluster.
        is_ours = name.basename == self.local.name.basename or not self.listing.is_open
        is_rival = outcome is DialOutcome.REJECTED and is_ours
        is_stranger = outcome is not DialOutcome.UNREACHABLE and not is_rival
        if outcome is DialOutcome.EXITED or (is_stranger and self.quorum.is_only_listed(name)):
            self.quorum.record_exit(name)
            self._report_exit(name)
            self._effects.append(Changed())
        else:
            self.quorum.record_failed_dial(name, self._now, is_rival=is_rival)
        self._review()

    def _report_exit(self, name: NodeName) -> None:
        self.grants.free_kept(name)
        self._effects.append(Exited(name))

    # -- Events about discovery --------------------------------------------------------------------

    def discovered(self, listing: Listing) -> None:
        """Record a result of discovery, a failure, or the start or end of a barnacle."""
        is_starting = not self.listing.has_answered or self._situation.is_joining
        if self.local.can_stop and (is_starting or not self.standing.may_take):
            # A peer that has refused since an earlier result must not be counted again.
            new_names = listing.nodes - self.quorum.listed - self.peers.keys()
            self.quorum.record_listed(sorted(new_names), self._now)

        self.listing = listing
        if self.quorum.record_listing(listing, self._now):
            self._effects.append(Changed())
        self._review()

    def told_of_peers(self, informant: NodeName, peers: Iterable[NodeName]) -> None:
        if informant in self.quorum.connected:
            self.quorum.record_peers_of(informant, peers)
            self._start.record_peers_of(informant)
            self._review()
