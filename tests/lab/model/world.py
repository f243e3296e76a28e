"""The processes, their connections and discovery, as the drivers of the machines see them.

A *command* is the name of a method of `World` with its arguments, which are all strings. Nodes are
letters, so ``"ab"`` is two nodes, or the end that ``a`` has of its connection to ``b``.
"""

import math
from itertools import combinations, permutations
from typing import NamedTuple

from barnacle_trio._core.loop.joining import JOIN_DIAL_TIMEOUT
from barnacle_trio._owners.rules.limits import FORGET_AFTER
from .assumptions import CLEANUP, FAILURE_TIMEOUT, LONG_PAUSE, SKEW, STALE_FOR
from .machines import Driver, State

# No machine can tell a longer pause from this one.
MAX_PAUSE = 2 * FORGET_AFTER
# Retries would fill a silent link without end, so they wait while it holds this many messages.
MAX_BACKLOG = 3
CLOSE, GOODBYE, RESET = ("end", "CLOSED"), ("end", "EXITED"), ("reset", "CLOSED")


class Cluster(NamedTuple):
    """What never changes. ``listed`` is a fixed list, or the nodes that register themselves."""

    nodes: str
    contenders: str  # They want the lock all the time.
    listed: str
    discovery: str = "fixed"  # or "registry"
    hidden: str = ""
    new_cookie: str = ""


class Process(NamedTuple):
    machine: State | None = None  # None while the node is down
    creation: int = 0
    code_ends_in: float | None = None  # under the lock; infinite until it is cancelled
    join_ends_in: float = 0.0
    frozen_for: float | None = None
    thawed_after: float = 0.0  # the pauses since it last read all its sockets
    was_frozen: bool = False  # while it held the lock
    heard_of: frozenset = frozenset()  # from its peers
    to_meet: frozenset = frozenset()


class End(NamedTuple):
    """One end of a connection."""

    inbox: tuple = ()
    times_out_in: float = math.inf


class World:
    def __init__(self, cluster):
        self.cluster = cluster
        self.states = {}
        self.processes = dict.fromkeys(cluster.nodes, Process())
        self.ends = dict.fromkeys(map("".join, permutations(cluster.nodes, 2)))
        self.cuts = frozenset()  # in both directions
        self.cache = None  # a stale list, and the seconds until it expires
        # Only the assumptions need these two.
        self.newcomers = frozenset()  # They have not yet met all the others.
        self.hubs = frozenset()  # They have reached both ends of a cut since the last full repair.

    def copy(self):
        world = object.__new__(World)
        world.__dict__.update(self.__dict__, processes=self.processes.copy(), ends=self.ends.copy())
        return world

    def key(self):
        rest = self.cuts, self.cache, self.newcomers, self.hubs
        return (*self.processes.values(), *self.ends.values(), *rest)

    def do(self, name, *args):
        getattr(self, name)(*args)

    # -- Queries -----------------------------------------------------------------------------------

    @property
    def running(self):
        return [node for node, process in self.processes.items() if process.machine]

    @property
    def awake(self):
        return [node for node, p in self.processes.items() if p.machine and p.frozen_for is None]

    @property
    def owners(self):
        """The nodes on which code is running under the lock, even if it is cancelled."""
        processes = self.processes.items()
        return [n for n, p in processes if p.code_ends_in is not None and p.frozen_for is None]

    def reaches(self, node, peer):
        return node + peer not in self.cuts

    def _is_new(self, node):
        machine = self.processes[node].machine
        listed = self.cluster.listed
        peers = [p for p in self.running if p != node and (node in listed or p in listed)]
        has_met = (self.ends[node + p] == self.ends[p + node] == End() for p in peers)
        return machine and (machine.is_joining or not all(has_met))

    def listing(self):
        if self.cluster.discovery == "fixed":
            return self.cluster.listed
        if self.cache:
            return self.cache[0]
        return "".join(node for node in self.running if node in self.cluster.listed)

    def _hanging(self, node):
        """Return the awaited peers whose hosts accept a dial that nobody answers."""
        awaited = self.processes[node].machine.awaited
        frozen = (peer for peer in awaited if self.processes[peer].frozen_for is not None)
        return "".join(peer for peer in frozen if self.reaches(node, peer))

    def urgent(self):
        """Return the commands that must all happen, in any order, before time passes."""
        commands, listing = [], ("discover", self.listing(), self.cluster.discovery == "fixed")
        for node in self.awake:
            process = self.processes[node]
            machine = process.machine
            for peer in self.cluster.nodes.replace(node, ""):
                if (end := self.ends[node + peer]) is None:
                    if self._dial_outcome(node, peer):
                        commands.append(("dial", node, peer))
                elif end.times_out_in <= 0:
                    commands.append(("time_out", node, peer))
                elif end.inbox and (node + peer not in self.cuts or end.inbox[0] is RESET):
                    commands.append(("receive", node, peer))
                elif peer in machine.informants and self._has_news(node, peer):
                    commands.append(("ask_for_peers", node, peer))

            if machine.step(*listing).state is not machine:
                commands.append(("discover", node))
            has_dialled = process.join_ends_in <= 0 or not machine.awaited
            if machine.is_joining and machine.listed is not None and has_dialled:
                commands.append(("join", node))
            if process.code_ends_in == 0:
                commands.append(("release", node))
        return commands

    def optional(self):
        """Return the commands that happen after a delay that can have any length."""
        commands = []
        for node in self.awake:
            process = self.processes[node]
            ends = (self.ends.get(peer + node) for peer in self.cluster.nodes)
            backlog = max((len(end.inbox) for end in ends if end), default=0)
            if process.machine.can_retry and backlog < MAX_BACKLOG:
                commands.append(("retry", node))
            if process.code_ends_in not in (None, math.inf):
                commands.append(("release", node))
        return commands

    def delay(self):
        """Return the seconds until the next deadline."""
        delays = [self.cache[1] if self.cache else math.inf]
        for node in self.awake:
            process = self.processes[node]
            delays += process.machine.delay, process.code_ends_in, process.join_ends_in
            ends = (self.ends.get(node + peer) for peer in self.cluster.nodes)
            delays += [end.times_out_in for end in ends if end]
        return min(filter(None, delays))

    # -- What happens by itself --------------------------------------------------------------------

    def wait(self, seconds):
        seconds = float(seconds)

        def less(time):
            return time and max(time - seconds, 0)

        for pair, end in self.ends.items():
            if end and end.times_out_in < math.inf:
                self.ends[pair] = End(end.inbox, less(end.times_out_in))
        if self.cache:
            nodes, expires_in = self.cache
            self.cache = (nodes, less(expires_in)) if less(expires_in) else None
        if not self.cuts:
            self.hubs = frozenset()
        self.newcomers = frozenset(filter(self._is_new, self.newcomers))

        for node in self.running:
            process = self.processes[node]
            is_frozen = process.frozen_for is not None
            self._set(
                node,
                code_ends_in=less(process.code_ends_in),
                join_ends_in=less(process.join_ends_in),
                frozen_for=min(process.frozen_for + seconds, MAX_PAUSE) if is_frozen else None,
                thawed_after=process.thawed_after if is_frozen else 0.0,
            )
            if not is_frozen:
                self._step(node, "wait", seconds, self._hanging(node))

    def receive(self, node, peer):
        end = self.ends[node + peer]
        kind, content = end.inbox[0]
        self.ends[node + peer] = End(end.inbox[1:], end.times_out_in)
        if kind in ("request", "answer"):
            self._step(node, kind, peer, content)
        else:
            self._disconnect(node, peer, content)

    def time_out(self, node, peer):
        self._send(node, peer, CLOSE)
        self._disconnect(node, peer, "SILENT")

    def discover(self, node):
        self._step(node, "discover", self.listing(), self.cluster.discovery == "fixed")

    def join(self, node):
        self._set(node, join_ends_in=0.0)
        self._step(node, "join", node in self.cluster.contenders)

    def retry(self, node):
        self._step(node, "retry")

    def release(self, node):
        """End the code under the lock. The node then wants the lock again."""
        self._set(node, code_ends_in=None, was_frozen=False)
        self._step(node, "release", True)

    def _dial_outcome(self, node, peer):
        """Return the outcome of a dial, or None if there is no dial, or it changes nothing yet."""
        process, target = self.processes[node], self.processes[peer]
        machine = process.machine
        if not self.reaches(node, peer):
            outcome = "UNREACHABLE"
        elif not target.machine:
            outcome = "EXITED"
        elif target.frozen_for is not None or self.ends[peer + node]:
            return None
        elif (node in self.cluster.new_cookie) != (peer in self.cluster.new_cookie):
            outcome = "REJECTED"
        else:
            is_needed = peer in machine.missing and not machine.may_take
            is_needed &= node in self.cluster.contenders
            is_dialled = is_needed or peer in (machine.listed or "") or peer in process.to_meet
            return "CONNECTED" if is_dialled else None

        is_news = machine.step("fail_dial", peer, outcome).state is not machine
        return outcome if is_news or peer in process.to_meet else None

    def dial(self, node, peer):
        if (outcome := self._dial_outcome(node, peer)) != "CONNECTED":
            self._set(node, to_meet=self.processes[node].to_meet - {peer})
            self._step(node, "fail_dial", peer, outcome)
            return

        self.ends[node + peer] = self.ends[peer + node] = End()
        for a, b in (node, peer), (peer, node):
            self._set(a, to_meet=self.processes[a].to_meet - {b})
            self._step(a, "connect", b, self.processes[b].creation, b in self.cluster.hidden)

    def _peers_of(self, node, asker):
        visible = (peer for peer in self.cluster.nodes if peer not in self.cluster.hidden + asker)
        return "".join(peer for peer in visible if self.ends.get(node + peer))

    def _has_news(self, node, peer):
        if not (self.ends[peer + node] and self.ends[node + peer] == End()):
            return False
        machine = self.processes[node].machine
        return machine.step("hear_of", peer, self._peers_of(peer, node)).state is not machine

    def ask_for_peers(self, node, peer):
        process, names = self.processes[node], self._peers_of(peer, node)
        new = set(names) - process.heard_of
        unknown = {n for n in new if not self.ends[node + n] and n not in process.machine.lost}
        self._set(node, heard_of=process.heard_of | new, to_meet=process.to_meet | unknown)
        self._step(node, "hear_of", peer, names)

    # -- Faults and repairs ------------------------------------------------------------------------

    def start(self, node):
        creation = self.processes[node].creation + 1
        machine = State.of(Driver(node, creation, self.cluster), self.states).step("boot").state
        self.processes[node] = Process(machine, creation, join_ends_in=JOIN_DIAL_TIMEOUT)
        self.newcomers |= {node}

    def kill(self, node):
        self._set(node, code_ends_in=None)
        self._leave(node, CLOSE)

    def drain(self, node):
        self._end_code(node)
        self._leave(node, GOODBYE)

    def _end_code(self, node):
        """Rule 10, which is not the machine's: the goodbye waits for the code under the lock."""
        self._set(node, code_ends_in=None)
        if node in self.cluster.contenders and not self.processes[node].machine.is_joining:
            self._step(node, "release", False)

    def _leave(self, node, message):
        for peer in self.cluster.nodes:
            if self.ends.get(node + peer):
                self._send(node, peer, message)
                self.ends[node + peer] = None
        process = self.processes[node]
        self.processes[node] = Process(None, process.creation, process.code_ends_in)

    def cut(self, early, late):
        """Drop all packets between two sets of nodes. The first set notices that sooner."""
        for pair in self._cut(early, late):
            self._silence(pair, is_early=pair[0] in early)

    def reset(self, side, other_side):
        """Like `cut`, but both ends of each connection see it close."""
        for pair in self._cut(side, other_side):
            if end := self.ends[pair]:
                self.ends[pair] = End((RESET,), end.times_out_in)

    def _cut(self, side, other_side):
        pairs = _between(side, other_side) - self.cuts
        self._set_cuts(self.cuts | pairs)
        return pairs

    def heal(self, side, other_side):
        self._set_cuts(self.cuts - _between(side, other_side))
        self._end_silence()

    def _set_cuts(self, cuts):
        self.cuts, running = cuts, self.running
        for a, b in combinations(running, 2):
            if not self.reaches(a, b):
                self.hubs |= {n for n in running if self.reaches(n, a) and self.reaches(n, b)}

    def freeze(self, node, noticed):
        """Pause a process. Its peers notice that ``"early"`` or ``"late"``."""
        self._set(node, frozen_for=0.0, was_frozen=self.processes[node].code_ends_in is not None)
        for pair in _between(node, self.cluster.nodes.replace(node, "")):
            self._silence(pair, is_early=pair[1] == node and noticed == "early")

    def thaw(self, node):
        seconds = self.processes[node].frozen_for
        total = self.processes[node].thawed_after + seconds
        self._set(node, frozen_for=None, thawed_after=min(total, LONG_PAUSE))
        self._step(node, "thaw", seconds)
        for peer in self.cluster.nodes:
            end = self.ends.get(node + peer)
            if end and end.times_out_in <= 0:
                self.time_out(node, peer)
        self._end_silence()
        if self.processes[node].code_ends_in == 0:
            self.release(node)

    def stale(self):
        """Let the registry repeat its current answer."""
        self.cache = self.listing(), STALE_FOR

    # -- Machines and connections ------------------------------------------------------------------

    def _set(self, node, **changes):
        self.processes[node] = self.processes[node]._replace(**changes)

    def _step(self, node, *event):
        process = self.processes[node]
        step = process.machine.step(*event)
        self.processes[node] = Process(step.state, *process[1:])
        if step.has_new_attempt:
            self._drop_answers(node)
        if step.answers:
            self._send(node, event[1], ("answer", step.answers))
        for peer, batch in step.batches:
            self._send(node, peer, ("request", batch))

        if step.is_taken:
            self._set(node, code_ends_in=math.inf)
        if step.is_lost and process.was_frozen:
            self.release(node)
        elif step.is_lost:
            self._set(node, code_ends_in=CLEANUP)

    def _drop_answers(self, node):
        """Drop the answers that a machine would ignore, so that messages need no attempt number."""
        for peer in self.cluster.nodes:
            if (end := self.ends.get(node + peer)) and end.inbox:
                inbox = tuple(message for message in end.inbox if message[0] != "answer")
                self.ends[node + peer] = End(inbox, end.times_out_in)
            if (end := self.ends.get(peer + node)) and end.inbox:
                self.ends[peer + node] = End(tuple(map(_unanswered, end.inbox)), end.times_out_in)

    def _send(self, node, peer, message):
        if (end := self.ends[peer + node]) and not _is_closed(end):
            self.ends[peer + node] = End((*end.inbox, message), end.times_out_in)

    def _disconnect(self, node, peer, ending):
        self.ends[node + peer] = None
        pause = self.processes[node].thawed_after
        if ending == "CLOSED" and pause >= LONG_PAUSE:
            ending = "SILENT"
        self._step(node, "disconnect", peer, ending, pause > 0)

    def _silence(self, pair, is_early):
        if (end := self.ends[pair]) and end.times_out_in == math.inf:
            self.ends[pair] = End(end.inbox, FAILURE_TIMEOUT - SKEW * is_early)

    def _end_silence(self):
        for pair in map("".join, permutations(self.awake, 2)):
            if (end := self.ends[pair]) and pair not in self.cuts and not _is_closed(end):
                self.ends[pair] = End(end.inbox)


def _between(side, other_side):
    return {pair for a in side for b in other_side if a != b for pair in (a + b, b + a)}


def _is_closed(end):
    return end.inbox and end.inbox[-1] in (CLOSE, GOODBYE, RESET)


def _unanswered(message):
    kind, content = message
    return (kind, tuple((name, False) for name, _ in content)) if kind == "request" else message
