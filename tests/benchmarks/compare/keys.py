"""Calls by key beside Casty: a hot key, many keys, nested calls, and a distant worker."""

import random
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from typing import NamedTuple

from tests.benchmarks.compare.programs import HOST, ask, cpu_seconds, read_reply, start
from tests.benchmarks.compare.race import ratio
from tests.benchmarks.compare.slow_link import FAR, ROUND_TRIP_SECONDS, open_link
from tests.benchmarks.compare.workloads import TASKS
from tests.benchmarks.tables import median, print_table

TRIO, ASYNCIO, CASTY = "Trio", "asyncio", "Casty"
PROGRAMS = {
    TRIO: ("key_ours.trio_worker", "key_ours.trio_caller"),
    ASYNCIO: ("key_ours.asyncio_worker", "key_ours.asyncio_caller"),
    CASTY: ("key_casty.worker", "key_casty.caller"),
}
WORKERS = 3


class Case(NamedTuple):
    """``method`` is a measurement of `key_callers`. ``goal`` is a ratio to ``peer``'s CPU time."""

    title: str
    method: str
    key_count: int
    goal: str = "-"
    peer: str = CASTY


def list_near_cases(many_keys):
    return [
        Case("one caller", "one_by_one", 100),
        Case(f"{TASKS} callers, one key", "in_tasks", 1, "1.8"),
        Case("the same, two functions mixed", "mixed", 1, "2"),
        Case("run_many on five keys", "in_bulk", 5, "1.2"),
        Case("a key calls a key", "nested", 100, "1.15", peer=TRIO),
        # This comes last, because its open keys slow down the garbage collector.
        Case(f"{TASKS} callers, {many_keys:,} keys", "in_tasks", many_keys, "1.3"),
    ]


FAR_CASES = [
    Case("one caller", "one_by_one", 100),
    Case(f"{TASKS} callers, one key", "in_tasks", 1),
]


class Cluster(NamedTuple):
    caller: object
    workers: list

    def measure(self, case, seconds):
        """Return the microseconds of one call: wall time, CPU time, and the caller's CPU time."""
        everyone = [self.caller, *self.workers]
        cpu, caller_cpu = cpu_seconds(everyone), cpu_seconds([self.caller])
        calls, wall = ask(self.caller, "measure", case.method, case.key_count, seconds)
        totals = wall, cpu_seconds(everyone) - cpu, cpu_seconds([self.caller]) - caller_cpu
        return [1e6 * total / calls for total in totals]


@contextmanager
def open_cluster(name, host, size, prefix):
    """Start the workers with the command ``prefix``, and the caller without it."""
    worker_program, caller_program = PROGRAMS[name]
    with ExitStack() as stack:
        workers = [
            stack.enter_context(start(worker_program, host, size, number, prefix=prefix))
            for number in range(size)
        ]
        for worker in workers:
            read_reply(worker)
        caller = stack.enter_context(start(caller_program, host, size))
        read_reply(caller)
        yield Cluster(caller, workers)


def measure_case(case, clusters, rounds, seconds):
    """Return a row for each cluster."""
    for cluster in clusters.values():
        ask(cluster.caller, "open_keys", case.key_count)
        cluster.measure(case, seconds / 2)

    samples = defaultdict(list)
    for _ in range(rounds):
        for name in random.sample(list(clusters), len(clusters)):
            samples[name].append(clusters[name].measure(case, seconds))
    times = {name: list(zip(*samples[name], strict=True)) for name in clusters}

    rows = []
    for name, own in times.items():
        beside = [""] * 4
        if case.peer in times and name not in (case.peer, CASTY):
            (wall, cpu, _), (peer_wall, peer_cpu, _) = own, times[case.peer]
            beside = [case.peer, ratio(wall, peer_wall), ratio(cpu, peer_cpu), case.goal]
        rows.append(("" if rows else case.title, name, *map(median, own), *beside))
    return rows


def print_cases(title, cases, names, rounds, seconds, host=HOST, size=WORKERS, prefix=()):
    with ExitStack() as stack:
        clusters = {
            name: stack.enter_context(open_cluster(name, host, size, prefix)) for name in names
        }
        rows = [row for case in cases for row in measure_case(case, clusters, rounds, seconds)]
    head = ("", "", "wall us", "CPU us", "of the caller", "peer", "ratio", "CPU ratio", "goal")
    print_table(title, head, rows)


def main(rounds, seconds, many_keys=10_000, with_casty=True):
    names = [TRIO, ASYNCIO]
    if with_casty and find_spec("casty"):
        names.append(CASTY)
    elif with_casty:
        print("Casty is left out, because casty is not installed", flush=True)

    title = f"A call by key, with {WORKERS} workers"
    near_rounds = 2 * rounds + 1  # These are short and noisy.
    print_cases(title, list_near_cases(many_keys), names, near_rounds, seconds)
    with open_link() as far:
        title = (
            f"A call by key, with one worker and a round trip of {1e3 * ROUND_TRIP_SECONDS:g} ms"
        )
        print_cases(title, FAR_CASES, names, rounds, 2 * seconds, FAR, 1, far)
