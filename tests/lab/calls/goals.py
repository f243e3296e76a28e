"""Plans that each put one promise about healing to the test, and the checks of their results."""

import math
import random
from dataclasses import replace

from tests.lab.calls.ledger import Ledger
from tests.lab.calls.plan import FUNCTIONS, TICK, Plan, Step, Work, names

RUN_TIME = 32 * TICK
# Under overload, successes are counted between these times after the first call.
STEADY_STATE = (16 * RUN_TIME, 40 * RUN_TIME)
MIN_GOODPUT = 0.85  # Of the capacity.
MAX_TIMEOUTS = {"frozen": 2, "turns": 0}  # By profile.


def _cluster(rng, seed, profile, *, callers, workers, slots) -> Plan:
    limits = dict.fromkeys(FUNCTIONS, slots)
    latency = rng.choice([0, TICK])
    return Plan(seed, profile, names("c", callers), names("w", workers), limits, latency)


def plan_overload(rng: random.Random, seed: int) -> Plan:
    """Calls with a timeout arrive at 1.5 or 10 times the rate that the workers can handle."""
    workers, slots = rng.choice([(1, 1), (1, 2), (2, 1)])
    plan = _cluster(rng, seed, "overload", callers=rng.randint(1, 3), workers=workers, slots=slots)
    work = Work("f", seconds=RUN_TIME, timeout=rng.choice([4, 6, 10]) * RUN_TIME)
    interval = RUN_TIME / (workers * slots * rng.choice([1.5, 10]))
    steps = (
        Step((number + rng.random()) * interval, "run", rng.choice(plan.callers), work=work)
        for number in range(int(STEADY_STATE[1] / interval))
    )
    return replace(plan, steps=tuple(steps))


def plan_web(rng: random.Random, seed: int) -> Plan:
    """Many callers with one call each, like web workers, overload one slot."""
    plan = _cluster(rng, seed, "web", callers=rng.randint(6, 16), workers=1, slots=1)
    work = Work("f", seconds=RUN_TIME, timeout=4 * RUN_TIME, count=20)
    steps = (Step(rng.random() * work.timeout, "series", name, work=work) for name in plan.callers)
    return replace(plan, steps=tuple(steps))


def plan_frozen(rng: random.Random, seed: int) -> Plan:
    """One caller makes one call at a time, and one of the workers freezes."""
    workers, slots = rng.randint(2, 3), rng.choice([1, 8])
    plan = _cluster(rng, seed, "frozen", callers=1, workers=workers, slots=slots)
    work = Work("f", seconds=rng.choice([1, 4]) * TICK, timeout=RUN_TIME, count=99)
    freeze = Step(rng.randrange(72) * TICK, "freeze", plan.workers[0], seconds=rng.choice([5, 30]))
    return replace(plan, steps=(Step(0, "series", plan.callers[0], work=work), freeze))


def plan_backlog(rng: random.Random, seed: int) -> Plan:
    """A worker has little time to drain, and its calls wait for a slower function."""
    plan = _cluster(rng, seed, "backlog", callers=1, workers=2, slots=rng.randint(1, 2))
    work = Work("f", nested=(("run", Work("g", seconds=RUN_TIME)),))
    calls = [Step(0, "run", plan.callers[0], work=work)] * 150
    drain = Step(rng.randrange(256) * TICK, "drain", plan.workers[0], seconds=1)
    return replace(plan, drain_grace=24 * RUN_TIME, steps=(*calls, drain))


def plan_streams(rng: random.Random, seed: int) -> Plan:
    """Long and short streams compete for few slots. None may wait beside a free one."""
    workers, slots = rng.randint(2, 3), rng.randint(1, 2)
    plan = _cluster(rng, seed, "streams", callers=1, workers=workers, slots=slots)
    works = (Work("items", seconds=RUN_TIME, count=rng.choice([1, 2, 12])) for _ in range(16))
    steps = (Step(rng.randrange(256) * TICK, "stream", plan.callers[0], work=w) for w in works)
    return replace(plan, max_idle=4 * plan.latency + TICK, steps=tuple(steps))


def plan_pool(rng: random.Random, seed: int) -> Plan:
    """More calls than slots hold a pooled connection during a nested call. None may hang."""
    workers, slots = rng.randint(1, 2), rng.choice([2, 3, 8])
    plan = _cluster(rng, seed, "pool", callers=rng.randint(1, 3), workers=workers, slots=slots)
    nested = (("run", Work("g", seconds=rng.choice([0, TICK, RUN_TIME]))),) * rng.randint(1, 2)
    work = Work("f", seconds=rng.choice([0, TICK]), nested=nested, uses_pool=True, count=3)
    steps = (
        Step(rng.randrange(32) * TICK, action, rng.choice(plan.callers), work=work)
        for action in rng.choices(["run", "run", "run_many"], k=3 * workers * slots)
    )
    return replace(plan, pool_size=rng.randint(1, slots), steps=tuple(steps))


def plan_turns(rng: random.Random, seed: int) -> Plan:
    """Callers have different timeouts, beside a backlog without one. All suffice for a turn."""
    plan = _cluster(rng, seed, "turns", callers=rng.randint(2, 5), workers=1, slots=1)
    one_round = (len(plan.callers) + 1) * (RUN_TIME + 4 * plan.latency)
    work = Work("f", seconds=RUN_TIME, count=8)
    bulk, *others = plan.callers
    steps = [Step(0, "run_many", bulk, work=replace(work, count=30))]
    for name in others:
        timeout = rng.choice([1, 1, 2, math.inf]) * one_round
        steps.append(Step(rng.random(), "series", name, work=replace(work, timeout=timeout)))
    return replace(plan, steps=tuple(steps))


def plan_repair(rng: random.Random, seed: int) -> Plan:
    """A broken worker recovers while calls wait for the other one. It must not stay avoided."""
    plan = _cluster(rng, seed, "repair", callers=1, workers=2, slots=1)
    fault = Step(0, "break", plan.workers[0], seconds=rng.choice([1, 2]))
    calls = [Step(0.5, "run", plan.callers[0], work=Work("f", seconds=4))] * 20
    return replace(plan, steps=(fault, *calls))


PLANNERS = {
    "overload": plan_overload,
    "web": plan_web,
    "frozen": plan_frozen,
    "backlog": plan_backlog,
    "streams": plan_streams,
    "pool": plan_pool,
    "turns": plan_turns,
    "repair": plan_repair,
}


def check_goal(plan: Plan, ledger: Ledger) -> None:
    """Check the goals that concern a whole run. The others are invariants of every plan."""
    if plan.profile in ("overload", "web") and ledger.calls:
        start, end = (ledger.calls[0].submitted_at + offset for offset in STEADY_STATE)
        successes = sum(c.outcome == "ok" and start < c.ended_at <= end for c in ledger.calls)
        capacity = len(plan.workers) * plan.limits["f"] * (end - start) / RUN_TIME
        if successes < MIN_GOODPUT * capacity:
            ledger.violate("goodput", f"{successes} calls succeeded, of {capacity:g} possible ones")

    timeouts = sum(call.outcome == "JobTimeoutError" for call in ledger.calls)
    if timeouts > MAX_TIMEOUTS.get(plan.profile, math.inf):
        ledger.violate("timeouts", f"{timeouts} of {len(ledger.calls)} calls timed out")
