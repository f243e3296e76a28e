"""Measure remote functions beside the alternatives. See README.md in the folder above."""

import argparse
import os
import sys
from time import perf_counter

from tests.benchmarks.compare import isolation, race
from tests.benchmarks.compare.programs import run_to_end
from tests.benchmarks.compare.workloads import WORKLOADS

GROUPS = tuple(dict.fromkeys(workload.group for workload in WORKLOADS))
DEFAULT_NAMES = (*GROUPS, "workers", "distance")
STORED_NAMES = ("stored", "stored-calls", "stored-features")
NAMES = (
    *DEFAULT_NAMES,
    "cluster",
    "idle",
    "features",
    "keys",
    "shards",
    "partition",
    *STORED_NAMES,
)


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.compare", description=__doc__)
    add = parser.add_argument
    add("names", nargs="*", default=DEFAULT_NAMES, help=f"any of {', '.join(NAMES)}")
    add("--rounds", type=int, default=3, help="how often each program runs each workload")
    add("--seconds", type=float, default=0.25, help="the CPU time of one such run")
    add("--workers", type=int, default=20, help="the number of workers for `workers` and `idle`")

    options = parser.parse_args()
    if unknown := set(options.names) - set(NAMES):
        parser.error(f"unknown benchmark: {', '.join(sorted(unknown))}")
    if options.rounds < 1 or options.seconds <= 0 or options.workers < 2:
        parser.error("expected at least 1 round, more than 0 seconds and at least 2 workers")
    return options


def main():
    options = parse_arguments()
    if not isolation.is_isolated():
        sys.exit(isolation.run_isolated("-m", "tests.benchmarks.compare", *sys.argv[1:]))

    started_at = perf_counter()
    run_to_end("ours.print_version")
    print(f"{len(os.sched_getaffinity(0))} cores, load {os.getloadavg()[0]:.1f}", flush=True)

    workloads = [workload for workload in WORKLOADS if workload.group in options.names]
    race.run(workloads, options.rounds, options.seconds)
    if "workers" in options.names:
        run_to_end("many_workers.count_messages", options.workers)
    if "distance" in options.names:
        run_to_end("distance.main", options.rounds, options.seconds)
    if "cluster" in options.names:
        run_to_end("large_cluster.main", options.rounds)
    if "idle" in options.names:
        run_to_end("many_workers.measure_idle", options.workers)
    if "features" in options.names:
        run_to_end("features.main", options.rounds)
    if "keys" in options.names:
        run_to_end("keys.main", options.rounds, options.seconds)
    if "shards" in options.names:
        run_to_end("shards.main", options.rounds)
    if "partition" in options.names:
        run_to_end("partition.main", options.rounds)
    if "stored" in options.names:
        run_to_end("stored.main", options.rounds, 2 * options.seconds)
    elif "stored-calls" in options.names:
        run_to_end("stored.main_for_calls", options.rounds, 2 * options.seconds)
    if "stored-features" in options.names:
        run_to_end("stored_features.main", options.rounds, options.seconds / 5)
    print(f"\n{perf_counter() - started_at:.0f} s, load {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
