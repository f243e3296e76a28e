"""A seeded simulation of remote functions under faults, with real nodes in memory and a mock clock.

A seed gives a plan: a cluster, and timed steps that are calls or faults. The steps run, the network
heals, and every call must end. Search this folder for ``violate(`` to find the invariants.

    python -m tests.lab calls --seed 0 count=500        # seeds 0 to 499
    python -m tests.lab calls --seed 0 profile=drain    # only plans of one kind
    python -m tests.lab calls --seed 17 count=1 trace=1 # the plan and the history of a seed
    python -m tests.lab calls --seed 17 count=1 shrink=1  # the fewest steps that still fail

A seed reproduces its run exactly, unless ``threads=1`` makes the workers serve plain functions too.
Add each seed that has found a fault to ``tests/calls/remote/test_simulation.py``.
"""

import json
import os
import sys
from collections import Counter
from math import inf

import trio

from tests.lab.scenarios import Trial
from tests.support.process import ROOT


async def run_seeds(seeds, **options):
    """Return a report for each seed; see `replay.report` for that and for the options."""
    # The simulation patches modules, so it needs its own process. A fixed hash seed makes the
    # iteration order of sets reproducible.
    result = await trio.run_process(
        [sys.executable, "-m", "tests.lab.calls.replay"],
        stdin=json.dumps([list(seeds), options]).encode(),
        capture_stdout=True,
        env={**os.environ, "PYTHONHASHSEED": "0"},
        cwd=ROOT,
    )
    return [json.loads(line) for line in result.stdout.splitlines()]


async def calls(seed=0, *, count=100, profile="", threads=0, trace=0, shrink=0, jobs=2):
    """Simulate calls and streams under overload, faults and deployments, and check invariants."""
    options = {"profile": profile, "threads": threads, "trace": trace, "shrink": shrink}
    reports = []

    async def run_some(first):
        reports.extend(await run_seeds(range(first, seed + count, jobs), **options))

    async with trio.open_nursery() as nursery:
        for number in range(min(jobs, count)):
            nursery.start_soon(run_some, seed + number)

    totals = Counter()
    for report in sorted(reports, key=lambda report: report["seed"]):
        totals.update(report["counts"])
        for line in report["trace"] + report["violations"]:
            print(line)

    trial = Trial("calls", seed)
    trial.record("seeds", len(reports), inf)
    for label, total in sorted(totals.items()):
        trial.record(label, total, inf)
    trial.record("failed seeds", sum(bool(report["violations"]) for report in reports), 0)
    return trial
