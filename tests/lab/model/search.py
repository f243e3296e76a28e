"""Visits every state that a cluster can reach with a budget of faults, and checks two invariants.

Time passes only if nothing is urgent, and then jumps to the next deadline. A fault or a repair can
strike between any two commands, and `JUST_BEFORE` each deadline.
"""

import math
from collections import defaultdict, deque
from itertools import combinations
from typing import NamedTuple

from . import assumptions
from .scenario import play
from .world import MAX_PAUSE

JUST_BEFORE = 0.5
TWO_OWNERS, NO_OWNER = "two owners", "no owner"


class Budget(NamedTuple):
    """The most faults of each kind in one run. A frozen process can always resume."""

    starts: int = 0
    exits: int = 0  # with a goodbye, or by a kill
    splits: int = 0  # silent, or with resets
    links: int = 0  # the same for a single link
    heals: int = 0  # of all links, or of one
    freezes: int = 0
    stale_lists: int = 0
    releases: int = 0  # by an owner that was not cancelled

    def __str__(self):
        return " ".join(f"{kind}={count}" for kind, count in self._asdict().items() if count)


class Result(NamedTuple):
    states: int
    violation: str | None = None
    scenario: str = ""  # the shortest one that leads to the violation


def search(opening, budget):
    """Search from the end of the scenario ``opening``, breadth first."""
    world = play(opening)
    numbers = {(world.key(), budget): 0}
    origins = [None]  # For each state, the one before it and the commands between them.
    sources = defaultdict(list)  # For each state, those that lead to it without a fault.
    at_rest = []
    queue = deque([(0, world, budget)])

    def report(violation, number, world=None):
        lines = [f"expect {''.join(world.owners)}"] if world else []
        while origins[number]:
            number, commands = origins[number]
            lines[:0] = (" ".join(map(str, command)) for command in commands)
        return Result(len(origins), violation, "\n".join([opening.strip(), *lines]))

    while queue:
        number, world, budget = queue.popleft()
        urgent = world.urgent()
        delay = 0 if urgent else world.delay()
        if delay == math.inf and (world.owners or not assumptions.needs_owner(world)):
            at_rest.append(number)

        for commands, after, left, is_fault in _moves(world, budget, urgent, delay):
            successor = numbers.setdefault((after.key(), left), len(origins))
            if successor == len(origins):
                origins.append((number, commands))
                if len(after.owners) > 1:
                    return report(TWO_OWNERS, successor, after)
                queue.append((successor, after, left))
            if not is_fault:
                sources[successor].append(number)

    # From every state, the cluster must be able to come to rest with an owner.
    stuck = set(range(len(origins))).difference(at_rest)
    while at_rest:
        found = stuck.intersection(sources[at_rest.pop()])
        stuck -= found
        at_rest += found
    return report(NO_OWNER, min(stuck)) if stuck else Result(len(origins))


def _moves(world, budget, urgent, delay):
    """Yield the commands, the next world, the remaining budget, and whether it is a fault."""
    delay = min(delay, MAX_PAUSE)
    for command in urgent or [*world.optional(), ("wait", delay)]:
        yield (command,), _after(world, command), budget, False

    faults = list(_faults(world, budget))
    for command, left in faults:
        yield (command,), _after(world, command), left, True
    if faults and delay > JUST_BEFORE:
        wait = "wait", delay - JUST_BEFORE
        later = _after(world, wait)
        for command, left in _faults(later, budget):
            yield (wait, command), _after(later, command), left, True


def _after(world, command):
    world = world.copy()
    world.do(*command)
    return world


def _faults(world, budget):
    for node, process in world.processes.items():
        if process.frozen_for is not None:
            yield ("thaw", node), budget
    for kind, count in zip(budget._fields, budget, strict=True):
        if count:
            left = budget._replace(**{kind: count - 1})
            yield from ((command, left) for command in _commands(world, kind))


def _commands(world, kind):
    nodes, running, awake = world.cluster.nodes, world.running, world.awake
    match kind:
        case "starts":
            stopped = (node for node in nodes if node not in running)
            yield from (("start", node) for node in stopped if assumptions.may_start(world, node))
        case "exits":
            for node in running:
                if assumptions.may_exit(world, node):
                    yield "kill", node
                    if node in awake:
                        yield "drain", node
        case "splits" if assumptions.may_cut(world):
            for size in range(1, len(nodes)):
                for side in map("".join, combinations(nodes[1:], size)):
                    yield from _cuts(world, "".join(n for n in nodes if n not in side), side)
        case "links" if assumptions.may_cut(world):
            for a, b in combinations(running, 2):
                yield from _cuts(world, a, b)
        case "heals" if world.cuts:
            yield "heal", nodes, nodes
            yield from (("heal", a, b) for a, b in sorted(world.cuts) if a < b)
        case "freezes":
            yield from (("freeze", node, when) for node in awake for when in ("early", "late"))
        case "stale_lists" if not world.cache:
            yield ("stale",)
        case "releases":
            yield from (("release", n) for n in awake if world.processes[n].code_ends_in)


def _cuts(world, side, other_side):
    if any(world.reaches(a, b) for a in side for b in other_side):
        yield from (("cut", side, other_side), ("cut", other_side, side))
        yield "reset", side, other_side
