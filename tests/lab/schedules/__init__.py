"""Nodes own locks, names, singletons and shards during random faults, on a mock clock.

A seed decides the cluster and its faults, and repeats its run exactly. The invariants are:

- There is one running owner, outside the limits that the manual states.
- Unless a fault is severe, no owner is cancelled, and no update of a key is lost.
- While the cluster is healthy, everything soon gets an owner.
- Shards also keep the rules in `counters.py`.
- Stored keys keep those in `stored.py`, whatever the faults. Only ``workload=stored`` runs them.

`schedule.py` runs one seed. `workloads.py`, `counters.py` and `stored.py` have the nodes' programs,
`faults.py` the faults, and `limits.py` the stated limits.
"""

import json
import os
import sys
from collections import Counter
from math import inf

import trio

from tests.lab.scenarios import Trial
from tests.support.process import ROOT


async def schedules(seed=0, *, count=100, jobs=2, profile="", workload="", trace=0):
    """Run reproducible random schedules in memory, and check that there is one running owner."""
    results = []

    async def run_some(first):
        arguments = map(str, (first, seed + count, jobs, profile, workload, trace))
        command = [sys.executable, "-m", "tests.lab.schedules.schedule", *arguments]
        # A fixed hash seed makes the iteration order of sets reproducible.
        env = {**os.environ, "PYTHONHASHSEED": "0"}
        process = await trio.run_process(command, capture_stdout=True, env=env, cwd=ROOT)
        results.extend(map(json.loads, process.stdout.splitlines()))

    async with trio.open_nursery() as nursery:
        for number in range(min(jobs, count)):
            nursery.start_soon(run_some, seed + number)

    failures = [result["report"] for result in results if result["report"]]
    trial = Trial("schedules", seed)
    trial.history = "\n\n".join(failures)
    for name, number in sorted(Counter(result["profile"] for result in results).items()):
        trial.record(f"schedules of {name}", number, inf)
    trial.record("owners", sum(result["owners"] for result in results), inf)
    counts = sum((Counter(result["counts"]) for result in results), Counter())
    for name, number in sorted(counts.items()):
        trial.record(name, number, inf)
    limits = Counter(limit for result in results for limit in result["limits"])
    for limit, number in limits.most_common():
        trial.record(f"two owners: {limit}", number, inf)
    trial.record("failed schedules", len(failures), 0)
    return trial
