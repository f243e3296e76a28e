"""Shapes of load, each on real nodes with a mock clock, beside one ideal shared queue.

    python -m tests.lab shapes                      # all shapes, in about ten minutes
    python -m tests.lab shapes only='^batch.*1.5'   # those whose names match

Every line has the figures of the nodes, and in parentheses those of the ideal queue. Use it to
judge any change to the rules in ``barnacle_trio/_calls/jobs``.
"""

import logging
import math
import random
import re
from typing import NamedTuple

import trio
from trio.testing import MockClock

from tests.lab.scenarios import Trial
from tests.lab.shapes.catalog import SHAPES
from tests.lab.shapes.ideal import run_ideal
from tests.lab.shapes.model import Call, Outcome, Shape
from tests.lab.shapes.nodes import run_on_nodes

# Where the ideal queue serves this share of some traffic, `Shape.max_success_gap` applies.
FULL_SERVICE = 0.99
# The nodes must reach this fraction of the ideal queue's useful slot time.
MIN_USEFUL_RATIO = 0.9


class Figures(NamedTuple):
    success: list[float]  # The share of each traffic's calls that have succeeded.
    useful: float  # The share of the slots' time that went to such calls.
    mean_wait: float  # The seconds that they took, besides their own run time.
    p99_wait: float


def summarize(shape: Shape, calls: list[Call], outcomes: dict[int, Outcome]) -> Figures:
    measured = [call for call in calls if call.at >= shape.warm_up]
    success = []
    for traffic in shape.traffic:
        results = [outcomes[call.number].is_ok for call in measured if call.traffic is traffic]
        success.append(sum(results) / len(results))

    useful = sum(
        call.seconds
        for call in calls
        if outcomes[call.number].is_ok
        and shape.warm_up < outcomes[call.number].ended_at <= shape.seconds
    )
    capacity = (shape.seconds - shape.warm_up) * shape.workers * shape.slots * shape.calls_at_once
    waits = sorted(
        outcomes[call.number].ended_at - call.at - call.seconds
        for call in measured
        if outcomes[call.number].is_ok
    ) or [math.nan]
    p99_wait = waits[int(0.99 * len(waits))]
    return Figures(success, useful / capacity, sum(waits) / len(waits), p99_wait)


def measure(shape: Shape, seed: int) -> tuple[str, list[str]]:
    """Run a shape. Return its figures as a line of text, and the goals that it has missed."""
    random.seed(seed)  # The choice of a worker.
    trio._core._run._r.seed(seed)  # The order of runnable tasks.
    calls = shape.draw_calls(random.Random(seed))
    clock = MockClock(autojump_threshold=0)
    logging.disable(logging.ERROR)  # Overload and broken workers are logged.
    try:
        outcomes, messages = trio.run(run_on_nodes, shape, calls, clock=clock)
    finally:
        logging.disable(logging.NOTSET)
    real = summarize(shape, calls, outcomes)
    ideal = summarize(shape, calls, run_ideal(shape, calls))

    pairs = list(zip(real.success, ideal.success, strict=True))
    goals = {
        "success": all(a >= b - shape.max_success_gap for a, b in pairs if b >= FULL_SERVICE),
        "useful time": real.useful >= MIN_USEFUL_RATIO * ideal.useful,
        "messages": messages <= shape.max_messages,
        "wait": not real.mean_wait > shape.max_mean_wait,
    }
    line = (
        f"ok {', '.join(f'{a:6.1%} ({b:6.1%})' for a, b in pairs)}  "
        f"useful {real.useful:4.0%} ({ideal.useful:4.0%})  "
        f"wait in ms: mean {1000 * real.mean_wait:6.1f} ({1000 * ideal.mean_wait:6.1f}), "
        f"p99 {1000 * real.p99_wait:6.1f} ({1000 * ideal.p99_wait:6.1f})  "
        f"messages {messages:4.1f}"
    )
    return line, [goal for goal, is_met in goals.items() if not is_met]


async def shapes(seed=0, *, only=""):
    """Compare the success, useful time and waiting of calls with those of one shared queue."""
    names = [name for name in SHAPES if re.search(str(only), name)]
    if not names:
        raise SystemExit(f"expected a pattern for the names in {__name__}.catalog, got {only!r}")

    misses = 0
    for name in names:
        # A mock clock needs an event loop of its own.
        line, missed = await trio.to_thread.run_sync(measure, SHAPES[name], seed)
        print(f"{name:44} {line}", *(f" MISSED: {goal}" for goal in missed), flush=True)
        misses += bool(missed)

    trial = Trial("shapes", seed)
    trial.record("shapes", len(names), math.inf)
    trial.record("shapes that miss a goal", misses, 0)
    return trial
