"""The real `Machine` as an immutable value, each of whose steps is computed only once.

A node is a letter, on a host of its own. Two machines are the same `State` if they have the same
`fingerprint`, in which times are relative to now.
"""

import math
import pickle
from functools import cache
from typing import NamedTuple

from barnacle_trio._base.names import NodeName
from barnacle_trio._core.loop.listings import Listing
from barnacle_trio._owners.keys import term_key
from barnacle_trio._owners.rules import effects, limits
from barnacle_trio._owners.rules.claim import Claim, Kind, Stage
from barnacle_trio._owners.rules.inputs import (
    Answer,
    DialOutcome,
    Ending,
    Local,
    Operation,
    Peer,
    Situation,
)
from barnacle_trio._owners.rules.machine import Machine
from barnacle_trio.etf import Atom, Pid
from .assumptions import FAILURE_TIMEOUT

KEY = term_key("lock")
PRUNE_AFTER = 60.0
# The delay of a retry is random, so the search decides when it ends. No timer is this far away.
NEVER = 1e6


def endless_jitter():
    return NEVER**2


@cache
def full_name(node):
    return NodeName(f"app@{node}.example")


def letters(names):
    return "".join(sorted(name[len("app@")] for name in names))


@cache
def process_of(node, creation):
    """Return the requester and the pid of a node's locks."""
    pid = Pid(Atom(full_name(node)), 1, 0, creation)
    return term_key(pid), pid


class Step(NamedTuple):
    """The result of an event. A batch has pairs of an operation and whether its answer matters."""

    state: State
    answers: tuple
    batches: tuple  # with the peer of each
    is_taken: bool
    is_lost: bool
    has_new_attempt: bool  # The machine ignores the answers to its earlier requests.


class Driver:
    """Passes events to a machine, as the real driver does."""

    def __init__(self, node, creation, cluster):
        local = Local(full_name(node), FAILURE_TIMEOUT, is_hidden=node in cluster.hidden)
        self.machine = Machine(local, endless_jitter)
        self.node, self.creation = node, creation
        self.now = 0.0
        self.is_joining = True
        self.claim = None

    def begin(self, seconds=0.0, hanging=""):
        self.now += seconds
        hanging = frozenset(map(full_name, hanging))
        situation = Situation(self.is_joining, not self.is_joining, hanging=hanging)
        self.machine.begin(self.now, situation)

    def boot(self):
        self.machine.discovered(Listing(has_barnacle=True))

    def discover(self, nodes, is_fixed):
        listing = Listing(
            frozenset(map(full_name, nodes)),
            has_barnacle=True,
            has_answered=True,
            is_registry=True,
            is_conclusive=True,
            is_fixed=is_fixed,
            prune_after=PRUNE_AFTER,
        )
        self.machine.discovered(listing)

    def join(self, wants_lock):
        self.is_joining = False
        self.begin()
        if wants_lock:
            self._want()

    def _want(self):
        requester, pid = process_of(self.node, self.creation)
        self.claim = Claim(KEY, pid, requester, Kind.BLOCK)
        self.machine.is_wanted = True
        self.machine.want(self.claim)

    def release(self, wants_again):
        self.machine.release(self.claim)
        if wants_again:
            self._want()

    def retry(self):
        self.machine.claims._set_timer(self.claim, 0.0)
        self.begin()

    def wait(self, seconds, hanging):
        self.begin(seconds, hanging)

    def thaw(self, seconds):
        self.begin(seconds)
        self.machine.was_frozen(seconds)

    def connect(self, peer, creation, is_hidden):
        self.machine.connected(Peer(full_name(peer), creation, is_hidden=is_hidden))

    def disconnect(self, peer, ending, was_paused):
        self.machine.disconnected(full_name(peer), Ending[ending], was_paused=was_paused)

    def fail_dial(self, peer, outcome):
        self.machine.dial_failed(full_name(peer), DialOutcome[outcome])

    def hear_of(self, informant, peers):
        self.machine.told_of_peers(full_name(informant), map(full_name, peers))

    def request(self, peer, batch):
        sender = process_of(peer, self.machine.peers[full_name(peer)].creation)
        answers = [self.machine.requested(Operation[name], KEY, *sender) for name, _ in batch]
        return tuple(a.name for a, (_, matters) in zip(answers, batch, strict=True) if matters)

    def answer(self, peer, answers):
        for answer in answers:
            self.machine.answered(full_name(peer), KEY, self.claim.attempt, Answer[answer])


class State:
    """One state of a machine, with what its surroundings need to know about it."""

    def __init__(self, driver, states):
        machine, quorum = driver.machine, driver.machine.quorum
        self._pickled = pickle.dumps(driver)
        self._states = states
        self._steps = {}

        self.is_joining = driver.is_joining
        self.may_take = machine.standing.may_take
        self.can_retry = driver.claim is not None and driver.claim.retry_at < math.inf
        self.listed = letters(machine.listing.nodes) if machine.listing.has_answered else None
        self.lost = letters(quorum.lost)
        self.missing = letters(quorum.missing)
        self.awaited = letters(quorum.awaited).replace(driver.node, "")
        self.informants = letters(machine.informants) if machine.is_wanted else ""

        # The rounds of discovery matter only if their result is new, or prunes a peer.
        omissions = [loss.omitted_since for loss in quorum.lost.values()]
        prunings = [at + PRUNE_AFTER - driver.now for at in omissions if at is not None]
        delays = [machine.next_deadline - driver.now, *(delay for delay in prunings if delay > 0)]
        self.delay = min(delays) if min(delays) < NEVER else math.inf

    @classmethod
    def of(cls, driver, states):
        key = fingerprint(driver)
        if key not in states:
            states[key] = cls(driver, states)
        return states[key]

    def step(self, *event):
        """Return the `Step` that a method of `Driver` makes, given its name and its arguments."""
        if (step := self._steps.get(event)) is None:
            step = self._steps[event] = self._compute(*event)
        return step

    def _compute(self, method, *args):
        driver = pickle.loads(self._pickled)  # noqa: S301 - it is faster than `deepcopy`
        old_attempt = driver.claim and driver.claim.attempt
        driver.begin()
        answers = getattr(driver, method)(*args)

        batches, is_taken, is_lost = {}, False, False
        for effect in driver.machine.finish():
            match effect:
                case effects.Send(peer, operation, _, attempt):
                    matters = operation is not Operation.RELEASE and attempt == driver.claim.attempt
                    batches.setdefault(letters([peer]), []).append((operation.name, matters))
                case effects.SendListed(peer):
                    batches.setdefault(letters([peer]), []).append((Operation.LISTED.name, False))
                case effects.Taken(claim):
                    is_taken = claim.is_used = True
                case effects.Lost():
                    is_lost = True

        if claim := driver.claim:
            claim.failures = claim.rapid_retries = 0  # They only lengthen the delay of a retry.
        return Step(
            State.of(driver, self._states),
            answers or (),
            tuple((peer, tuple(batch)) for peer, batch in batches.items()),
            is_taken,
            is_lost,
            has_new_attempt=(claim and claim.attempt) != old_attempt,
        )


def fingerprint(driver):
    """Return all that can influence a machine's decisions. A test notices new attributes."""
    machine, now, claim = driver.machine, driver.now, driver.claim
    quorum, grants, start = machine.quorum, machine.grants, machine._start

    def relative(time, horizon=limits.FORGET_AFTER):
        """A time further back than ``horizon`` is as good as any other."""
        return None if time is None else max(time - now, -horizon)

    def times(deadlines):
        return frozenset((name, time - now) for name, time in deadlines.items())

    # A fixed list never omits a peer, so that the age of its loss does not matter.
    permanent = quorum.listed if machine.listing.is_fixed else frozenset()
    may_forget = not permanent >= quorum.connected | quorum.missing.keys()
    stop_horizon = limits.FORGET_AFTER if may_forget else 2 * FAILURE_TIMEOUT
    return (
        (driver.node, driver.creation, driver.is_joining, machine.is_wanted),
        (frozenset(machine.peers.values()), machine.listing, machine.standing),
        (frozenset(quorum.connected), frozenset(quorum.contenders), frozenset(quorum._ever_listed)),
        frozenset(
            (name, loss.was_connected, relative(loss.omitted_since, PRUNE_AFTER))
            for name, loss in quorum.lost.items()
        ),
        frozenset((n, n in permanent or relative(since)) for n, since in quorum.missing.items()),
        (times(quorum._returning), times(quorum.awaited), times(quorum._rivals)),
        frozenset((name, frozenset(peers)) for name, peers in quorum._peers_of.items()),
        relative(quorum._wait_until),
        quorum._was_stopped or relative(quorum._last_stopped_at, stop_horizon),
        (start._has_met_peer, start._is_new, start._is_new and relative(start._alone_until, 0)),
        tuple(tuple(lock.owners) for lock in grants._locks.values()),
        tuple(grants._successors.values()),
        frozenset(times(kept) for kept in grants.kept.values()),
        claim and (claim.stage, claim.is_used, claim.retry_at < math.inf),
        claim and tuple(map(frozenset, (claim.awaited, claim.agreed, claim.refusing))),
        claim and claim.unresponsive,
        claim and claim.stage is Stage.ASKING and machine.claims.next_deadline - now,
        machine.claims.has_asked,
    )
