"""Turns a seed into a `Plan`: a cluster, its calls and its faults."""

import math
import random
from dataclasses import dataclass, replace

from tests.lab.calls.versions import CHANGES

TICK = 1 / 128  # All times are multiples of this, so that events often coincide.
FAULT_SECONDS = 4  # Random steps start within this time.
FUNCTIONS = ("f", "g", "items")


@dataclass(frozen=True)
class Work:
    """What one call does, and its options."""

    function: str
    is_new: bool = False  # Which version of the function the caller has.
    seconds: float = 0
    size: int = 0  # Of the argument, and of each result or item.
    error: str | None = None  # "listed" or "unlisted"
    timeout: float = math.inf
    start_timeout: float = math.inf
    retries: int = 0
    node: str | None = None
    cancel_after: float = math.inf
    count: int = 1  # Arguments of `run_many`, items of a stream, or calls of a series.
    read_delay: float = 0
    read_limit: float = math.inf  # The caller leaves the block after this many results.
    nested: tuple[tuple[str, Work], ...] = ()  # The calls that the function makes.
    holds_lock: bool = False  # The cluster's, during the nested calls.
    uses_pool: bool = False  # Likewise, but a connection of its worker's pool.


@dataclass(frozen=True)
class Step:
    """A call if it has ``work``, and otherwise a fault."""

    at: float
    action: str
    node: str
    yields: int = 0  # Passes of the event loop before the action.
    work: Work | None = None
    peer: str | None = None
    seconds: float = 0  # How long a fault lasts.


@dataclass(frozen=True)
class Plan:
    seed: int
    profile: str
    callers: tuple[str, ...]
    workers: tuple[str, ...]
    limits: dict[str, int]  # `max_concurrent` of each function.
    latency: float
    threads: bool = False
    uses_locks: bool = False
    batch: int | None = None  # Of the function "g".
    pool_size: int = 1  # Of each worker. A pool of one is a local lock.
    change: str = "none"  # A key of `CHANGES`. A worker that restarts has the new version.
    upgraded: tuple[str, ...] = ()  # The workers that have the new version from the start.
    drain_grace: float = 3600
    max_idle: float = 1  # Seconds for which a call may wait while a worker has a free slot.
    steps: tuple[Step, ...] = ()

    @property
    def nodes(self) -> tuple[str, ...]:
        return self.callers + self.workers

    def max_running(self, function: str) -> int:
        """Return how many calls of a function one worker can run concurrently."""
        return self.limits[function] * (self.batch or 1 if function == "g" else 1)


def names(prefix: str, count: int) -> tuple[str, ...]:
    return tuple(f"{prefix}{number}@memory" for number in range(count))


CONNECTION_FAULTS = ["cut", "freeze", "disconnect"]
# The faults of each profile that has random steps.
FAULTS = {
    "calm": [],
    "hog": [],  # One caller floods the workers, and the others must still get their turns.
    "drain": ["drain"],
    "stop": ["stop_serving"],
    "deploy": ["drain"],
    "network": CONNECTION_FAULTS,
    "broken": ["break", "break", "drain"],  # A broken worker fails all calls, and stays up.
    "chaos": ["drain", "stop_serving", *CONNECTION_FAULTS, "kill", "unplug", "close", "break"],
}


class RandomPlanner:
    """Plans calls of all kinds, and the faults of a profile, in a few bursts."""

    def __init__(self, rng: random.Random, seed: int, profile: str, *, threads: bool) -> None:
        self.rng = rng
        self.pick = pick = rng.choice
        workers = names("w", rng.randint(1, 3))
        is_mixed = profile == "deploy" or (profile != "hog" and rng.random() < 0.25)
        self.plan = Plan(
            seed=seed,
            profile=profile,
            callers=names("c", rng.randint(1, 3)),
            workers=workers,
            limits={name: pick([1, 1, 2, 3, 8]) for name in FUNCTIONS},
            latency=0 if threads else pick([0, 0, 1, 1, 4, 20]) * TICK,
            threads=threads,
            # If a lock holder's call fits only workers that wait for the lock, the program hangs.
            uses_locks=rng.random() < 0.2 and not threads and not is_mixed,
            batch=pick([None, None, 1, 3, 8]),
            pool_size=pick([1, 2]),
            change=pick(list(CHANGES)[1:]) if is_mixed else "none",
            upgraded=tuple(name for name in workers if rng.random() < 0.4),
        )
        self.bursts = [rng.randrange(int(FAULT_SECONDS / TICK)) for _ in range(rng.randint(1, 3))]

    def make_plan(self) -> Plan:
        plan, rng = self.plan, self.rng
        steps = [self.call_step(*self.make_call(0)) for _ in range(rng.randint(3, 25))]
        if FAULTS[plan.profile]:
            steps += [self.fault_step() for _ in range(rng.randint(1, 8))]

        if plan.profile == "broken":  # One worker is broken from the start.
            steps.append(Step(0, "break", plan.workers[0], seconds=self.pick([1, 3, 10, 30])))
            steps += self.steady_load()

        if plan.profile == "hog":
            for name in ("f", "g"):
                steps.append(
                    Step(0, "hog", self.pick(plan.nodes), work=Work(name, seconds=32 * TICK))
                )
        elif rng.random() < 0.3:
            steps += self.flood()
        elif rng.random() < 0.3:
            steps += self.steady_load()
        return replace(plan, steps=tuple(sorted(steps, key=lambda step: step.at)))

    def moment(self) -> float:
        offset = self.pick([0, 0, 1, 2, 3, 4, self.rng.randrange(16), self.rng.randrange(200)])
        return (self.pick(self.bursts) + offset) * TICK

    def time_limit(self, chance: float) -> float:
        is_limited = self.rng.random() < chance
        return self.pick([1, 2, 3, 8, 32, 128, 600]) * TICK if is_limited else math.inf

    def call_step(self, action: str, work: Work) -> Step:
        node = self.pick(self.plan.callers * 2 + self.plan.nodes)
        return Step(self.moment(), action, node, self.rng.randrange(6), work)

    def fault_step(self) -> Step:
        plan, pick = self.plan, self.pick
        node = pick(plan.workers * 3 + plan.nodes)
        return Step(
            self.moment(),
            pick(FAULTS[plan.profile]),
            node,
            self.rng.randrange(6),
            peer=pick([other for other in plan.nodes if other != node]),
            seconds=pick([0, 0, 1, 1, 8, 8, 40, 128, 400, 1290, 1700]) * TICK,
        )

    def flood(self) -> list[Step]:
        """Overload one function with impatient calls."""
        action, function = self.pick([("run", "f"), ("run", "g"), ("stream", "items")])
        work = Work(function, seconds=(1 if self.plan.threads else 16) * TICK)
        return [
            self.call_step(
                action,
                replace(
                    work,
                    timeout=self.time_limit(0.6),
                    start_timeout=self.time_limit(0.6),
                    retries=self.pick([0, 1]),
                ),
            )
            for _ in range(30)
        ]

    def steady_load(self) -> list[Step]:
        """Call one function at about its capacity. Each node has a timeout of its own."""
        plan, rng = self.plan, self.rng
        function = self.pick("fg")
        seconds = self.pick([0.5, 0.8, 1.5]) * len(plan.workers) * plan.limits[function] / 8
        work = Work(function, seconds=TICK if plan.threads else min(seconds, 2) // TICK * TICK)
        timeouts = {node: self.pick([0.5, 1.5, 3, 8, math.inf]) for node in plan.nodes}
        return [
            Step(
                rng.randrange(int(FAULT_SECONDS / TICK)) * TICK,
                "run",
                node,
                work=replace(work, timeout=timeouts[node]),
            )
            for node in rng.choices(plan.nodes, k=8 * FAULT_SECONDS)
        ]

    def make_call(self, depth: int, function: str | None = None) -> tuple[str, Work]:
        plan, rng, pick = self.plan, self.rng, self.pick
        action = pick(["run"] * 5 + ["run_many"] * 2 + ["stream"] * (0 if function else 2))
        work = Work(
            function="items" if action == "stream" else function or pick("fg"),
            is_new=rng.random() < 0.5 and action != "run_many",  # That passes a single argument.
            seconds=pick([0, 0, 0, 1] if plan.threads else [0, 0, 1, 2, 8, 40]) * TICK,
            size=pick([0] * 8 + [2000, 40_000, 300_000]),
            error=pick([None] * 10 + ["listed", "unlisted"]),
            timeout=self.time_limit(0.2),
            start_timeout=self.time_limit(0.15),
            retries=pick([0, 0, 0, 1, 2]),
            node=pick(plan.workers) if rng.random() < 0.15 and not function else None,
            cancel_after=self.time_limit(0.2),
            count=1 if action == "run" else pick([0, 1, 3] if depth else [0, 1, 3, 8, 25]),
            read_delay=pick([0, 0, 0, 1, 16]) * TICK,
            read_limit=pick([math.inf] * 5 + [1, 2]),
        )
        if action == "stream" or function or depth == 2 or rng.random() > 0.25:
            return action, work

        # Under the lock, a function calls only itself. Anything else is the program's own deadlock.
        holds_lock = plan.uses_locks and work.function == "f" and rng.random() < 0.5
        only = "f" if holds_lock else None
        nested = tuple(self.make_call(depth + 1, only) for _ in range(rng.randint(1, 2)))
        work = replace(work, nested=nested, holds_lock=holds_lock, count=min(work.count, 3))
        if depth or rng.random() < 0.5 or (plan.batch and work.function == "g"):
            return action, work
        # Calls that wait for the pool can fill all slots. Only a timeout ends that deadlock, and
        # that of one call does not end a batch.
        return action, replace(work, uses_pool=True, timeout=min(work.timeout, 15))
