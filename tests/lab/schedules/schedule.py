"""Runs seeds, checks the invariants, and prints one line of JSON for each seed."""

import gc
import json
import logging
import random
import sys
import traceback
from itertools import permutations
from types import SimpleNamespace
from unittest.mock import patch

import trio
from trio.testing import MockClock

from barnacle_trio._calls.shards import holders
from tests.lab.calls.replay import make_deterministic
from tests.lab.schedules.counters import Counters
from tests.lab.schedules.faults import PROFILES, Faults
from tests.lab.schedules.limits import find_limit
from tests.lab.schedules.stored import StoredKeys
from tests.lab.schedules.workloads import MAX_PAUSE, Contenders
from tests.lab.simulation import open_simulation
from tests.lab.simulation.cluster import CURRENT_HOST
from tests.support.few_shards import few_shards

logger = logging.getLogger("lab")

WORKLOADS = {"contenders": Contenders, "shards": Counters, "stored": StoredKeys}

# All durations are in seconds.
START_TIME = 8  # The faults begin after this time.
MAX_GAP = MAX_PAUSE + 1.5  # between two owners in a healthy cluster
SETTLE_TIME = 25  # The cluster must be healthy this long after a fault.


class Schedule:
    """One random cluster, and one random sequence of faults."""

    def __init__(self, seed, profile, workload):
        self.seed = seed
        self.rng = random.Random(seed)
        self.profile_name = profile or [*PROFILES][seed % len(PROFILES)]
        self.profile = PROFILES[self.profile_name]
        self.discovery = self.rng.choice(self.profile.discoveries)
        self.problems = []
        self.limits = set()
        self.workload_name = workload or ("shards" if seed % 3 == 2 else "contenders")
        self.workload = WORKLOADS[self.workload_name](self.profile, self.problems, self.rng)

    async def run(self):
        async with open_simulation(
            self.workload.run, discovery=self.discovery, seed=self.seed
        ) as cluster:
            self.witness = cluster.witness
            self.faults = faults = Faults(cluster, self.rng, self.workload.node_options)
            await faults.start_cluster(self.rng.choice([3, 3, 4, 4, 5]))
            await trio.sleep(START_TIME)

            async with trio.open_nursery() as nursery:
                for _ in range(self.profile.count):
                    await trio.sleep(self.rng.expovariate(1 / self.profile.mean_interval))
                    nursery.start_soon(getattr(faults, self.rng.choice(self.profile.faults)))
                if self.profile.is_severe:
                    await trio.sleep(self.rng.uniform(0, 30))
                    await faults.heal()

            with trio.move_on_after(SETTLE_TIME):
                while not self.has_settled(cluster):  # noqa: ASYNC110
                    await trio.sleep(1)
            await trio.sleep(MAX_GAP + 1)
            if not _is_mesh(cluster):
                self.problems.append("the nodes have not connected again")
            await self.workload.check_at_end(cluster)

        self.check_overlaps()
        for thing in self.workload.things:
            self.check_gaps(thing)

    def has_settled(self, cluster):
        owner_counts = {len(self.witness.owners(thing)) for thing in self.workload.things}
        return owner_counts <= {1} and _is_mesh(cluster)

    def check_overlaps(self):
        for overlap in self.witness.overlaps():
            if limit := find_limit(overlap, self.faults):
                self.limits.add(limit)
            else:
                self.problems.append(str(overlap))

    def check_gaps(self, thing):
        """Find the times without an owner that no recent fault explains."""
        for begin, end in self.witness.gaps(thing):
            healthy_since = max(begin, START_TIME)
            for period in self.faults.periods:
                if period.kind != "hub exits" and period.begin <= healthy_since + MAX_GAP:
                    healthy_since = max(healthy_since, period.end + SETTLE_TIME)
            if end - healthy_since > MAX_GAP:
                self.problems.append(f"the {thing} has no owner from {begin:.3f} to {end:.3f}")


def _is_mesh(cluster):
    lists_hidden = cluster.discovery.__name__ != "seeds"  # `peers_of` lists no hidden node.
    return all(
        other.name in process.node._runtime.peers
        for process, other in permutations(cluster.living, 2)
        if lists_hidden or not (process.is_hidden and other.is_hidden)
    )


class Log(logging.Handler):
    """Keeps the log of a schedule, with the mock time and the host of each line."""

    def __init__(self, schedule):
        super().__init__()
        self._schedule = schedule
        self.lines = []
        self.errors = []

    def emit(self, record):
        witness = self._schedule.witness
        if not witness.is_closed:
            self.lines.append(f"{witness.now:8.3f} {CURRENT_HOST.get():1}  {self.format(record)}")
            is_unexpected = record.exc_info and not self._schedule.workload.may_log(
                record.exc_info[1]
            )
            if record.levelno >= logging.ERROR and is_unexpected:
                self.errors.append(f"an exception was logged: {record.getMessage()}")


def run_seed(seed, profile, workload, *, trace):
    make_deterministic(seed, threads=False)
    schedule = Schedule(seed, profile, workload)
    log = Log(schedule)
    logging.basicConfig(handlers=[log], format="%(message)s", level="ERROR", force=True)
    logger.setLevel("DEBUG" if trace else "INFO")
    logging.getLogger("barnacle_trio").setLevel("INFO" if trace else "ERROR")

    try:
        # The random tokens of calls decide which one ends a circle.
        with few_shards(8), patch.object(holders, "os", SimpleNamespace(urandom=random.randbytes)):
            trio.run(schedule.run, clock=MockClock(autojump_threshold=0))
    except Exception:
        schedule.problems.append(traceback.format_exc())
    schedule.problems += log.errors

    title = f"seed {seed}: {schedule.workload_name}, {schedule.profile_name}, {schedule.discovery}"
    if trace:
        print(title, *log.lines, *schedule.limits, sep="\n", file=sys.stderr)
    return {
        "profile": schedule.profile_name,
        "owners": len(schedule.witness.tenures),
        "counts": schedule.workload.counts,
        "limits": sorted(schedule.limits),
        "report": schedule.problems and "\n".join([title, *schedule.problems, *log.lines]),
    }


if __name__ == "__main__":
    gc.freeze()
    gc.disable()  # One collection for each seed is much cheaper.
    *seeds, profile, workload, trace = sys.argv[1:]
    for seed in range(*map(int, seeds)):
        print(json.dumps(run_seed(seed, profile, workload, trace=trace == "1")), flush=True)
        gc.collect()
