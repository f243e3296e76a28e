"""Runs seeds reproducibly, and shrinks the plans that fail. `run_seeds` starts this program."""

import gc
import hashlib
import itertools
import json
import random
import sys
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import trio

from barnacle_trio._beam.protocol import control
from barnacle_trio._calls.jobs.scheduler import Grant
from tests.lab.calls.goals import PLANNERS
from tests.lab.calls.ledger import Ledger
from tests.lab.calls.plan import FAULTS, Plan, RandomPlanner, Step, Work
from tests.lab.calls.world import World

# Random steps find the most, and above all with many faults.
PROFILE_MIX = (
    *(name for name in PLANNERS if name != "repair"),  # Its few variants need no random draws.
    *[*FAULTS, "drain", "deploy", "network", "chaos", "chaos", "chaos"] * 2,
)


def make_plan(seed: int, profile: str, *, threads: bool) -> Plan:
    rng = random.Random(seed)
    drawn = rng.choice(PROFILE_MIX)
    profile = profile or drawn
    if profile in PLANNERS:
        return PLANNERS[profile](rng, seed)
    if profile not in FAULTS:
        sys.exit(f"expected one of the profiles {', '.join([*FAULTS, *PLANNERS])}, got {profile}")
    return RandomPlanner(rng, seed, profile, threads=threads).make_plan()


def make_deterministic(seed: int, *, threads: bool) -> None:
    """Patch every source of nondeterminism in this process, other than threads."""
    # Trio shuffles the runnable tasks. These two names are its hook for testing tools.
    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True
    trio._core._run._r.seed(seed)

    random.seed(seed)  # The choice of a worker, and backoffs.
    control.randbelow = lambda _limit: 0  # A node's references start at a random number.
    Grant.__hash__ = lambda grant: grant.number  # Sets of grants are iterated over.

    if not threads:  # Time slices are measured with the real clock.
        readings = itertools.count(step=random.choice([1e-6, 1e-4, 7e-4]))
        for name, module in list(sys.modules.items()):
            if name.startswith("barnacle_trio") and "perf_counter" in vars(module):
                module.perf_counter = partial(next, readings)


def simulate(plan: Plan, schedule: int = 0) -> Ledger:
    """Run a plan. Each value of ``schedule`` gives another order of simultaneous events."""
    make_deterministic(plan.seed + schedule, threads=plan.threads)
    return World(plan).run()


def _simpler_plans(plan: Plan, index: int) -> Iterator[Plan]:
    def with_steps(*steps: Step) -> Plan:
        return replace(plan, steps=(*plan.steps[:index], *steps, *plan.steps[index + 1 :]))

    yield with_steps()
    step = plan.steps[index]
    if step.work is not None:
        for name, default in vars(Work(step.work.function)).items():
            if getattr(step.work, name) != default:
                yield with_steps(replace(step, work=replace(step.work, **{name: default})))


def shrink_plan(plan: Plan, kind: str) -> tuple[Plan, int]:
    """Simplify a plan while one of a few schedules still violates ``kind``. Return both."""
    best_schedule = 0
    previous = None
    while plan != previous:
        previous = plan
        for index in reversed(range(len(plan.steps))):
            schedules = dict.fromkeys([best_schedule, 0, 1])
            for candidate, schedule in itertools.product(_simpler_plans(plan, index), schedules):
                if kind in simulate(candidate, schedule).violations:
                    plan, best_schedule = candidate, schedule
                    break
    return plan, best_schedule


def report(seed: int, *, profile="", threads=False, trace=False, shrink=False) -> dict:
    """Run a seed, and return its violations, its counts, a digest of its history, and its trace."""
    plan = make_plan(seed, profile, threads=bool(threads))
    ledger = simulate(plan)
    lines = []
    if shrink and ledger.violations:
        kind = next(iter(ledger.violations))
        plan, schedule = shrink_plan(plan, kind)
        ledger = simulate(plan, schedule)
        trace = True
    if trace:
        lines = [str(replace(plan, steps=())), *map(str, plan.steps), *ledger.history]

    prefix = f"seed {seed} ({plan.profile})"
    return {
        "seed": seed,
        "violations": [f"{prefix} {kind}: {text}" for kind, text in ledger.violations.items()],
        "counts": ledger.counts,
        "digest": hashlib.sha256("\n".join(ledger.history).encode()).hexdigest(),
        "trace": lines,
    }


if __name__ == "__main__":
    seeds, options = json.load(sys.stdin)
    simulate(make_plan(0, "calm", threads=bool(options.get("threads"))))  # Finishes lazy imports.
    gc.collect()
    gc.freeze()  # This makes the search for leaks fast.
    for number in seeds:
        print(json.dumps(report(number, **options)), flush=True)
