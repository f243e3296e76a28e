"""Locks, streams, `run_all`, calls by key and ``barnacle status``, beside a plain `run`."""

import asyncio
import json
import os
import random
import resource
import subprocess
import sys
from collections import defaultdict
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from time import perf_counter, sleep

import trio

import barnacle_trio
from barnacle_trio import aio, blocking
from tests.benchmarks.compare import feature_worker as worker
from tests.benchmarks.compare.programs import COOKIE, ask, cpu_seconds, read_reply, reply, start
from tests.benchmarks.compare.race import ratio
from tests.benchmarks.tables import median, print_table

WORKERS = 2
CLIENTS = {"Trio": "trio_client", "asyncio": "asyncio_client", "blocking": "blocking_client"}
TITLES = {
    "run": "run",
    "by_key": "a call by key",
    "stream": "a stream of one item",
    "run_all": f"run_all on {WORKERS} workers",
    "covers": "the same with covers=",
    "lock": "a lock",
}
# The entries of the argument, the keys that are open, and the locks that each client holds.
SIZES = (1, 2000)
TURNS = 3  # For each round, because the measurements are short and noisy.
SETTLE_SECONDS = 2  # For the shards to reach their owners.

SCRIPT = """
from barnacle_trio import blocking
from tests.benchmarks.compare.feature_worker import discover_workers, plain

assert blocking.Client(discover_workers()).run(plain, {}) == 0
"""


def prices_of(size):
    return {f"article {number}": number / 4 for number in range(size)}


# -- The clients, which run in their own processes -------------------------------------------------


class AsyncClient:
    """A feature is a method that uses it once, and returns the size that the worker has seen."""

    def __init__(self, node, stack):
        self.node = node
        self.stack = stack

    async def run(self, prices):
        return await self.node.run(worker.plain, prices)

    async def by_key(self, prices):
        return await self.node.run(worker.by_key, str(random.randrange(len(prices))), prices)

    async def stream(self, prices):
        async with self.node.stream(worker.one_item, prices) as items:
            return sum([item async for item in items])

    async def run_all(self, prices):
        return sum((await self.node.run_all(worker.plain, prices)).values()) / WORKERS

    async def covers(self, prices):
        return min((await self.node.run_all(worker.covering, prices)).values())

    async def lock(self, prices):
        async with self.node.lock("measured"):
            return len(prices)

    async def fill(self, size):
        """Open ``size`` keys, and hold as many locks."""
        for number in range(size):
            await self.node.run(worker.by_key, str(number), {})
            await self.stack.enter_async_context(self.node.lock((os.getpid(), size, number)))

    async def measure(self, feature, size, seconds):
        """Return the seconds of each use of a feature."""
        use, prices, times = getattr(self, feature), prices_of(size), []
        deadline = perf_counter() + seconds
        while (started_at := perf_counter()) < deadline:
            assert await use(prices) == size
            times.append(perf_counter() - started_at)
        return times


class BlockingClient:
    """Like `AsyncClient`, but without locks."""

    def __init__(self, client):
        self.client = client

    def run(self, prices):
        return self.client.run(worker.plain, prices)

    def by_key(self, prices):
        return self.client.run(worker.by_key, str(random.randrange(len(prices))), prices)

    def stream(self, prices):
        with self.client.stream(worker.one_item, prices) as items:
            return sum(items)

    def run_all(self, prices):
        return sum(self.client.run_all(worker.plain, prices).values()) / WORKERS

    def covers(self, prices):
        return min(self.client.run_all(worker.covering, prices).values())

    def measure(self, feature, size, seconds):
        use, prices, times = getattr(self, feature), prices_of(size), []
        deadline = perf_counter() + seconds
        while (started_at := perf_counter()) < deadline:
            assert use(prices) == size
            times.append(perf_counter() - started_at)
        return times


async def obey(api, run_in_thread):
    async with (
        api.open_client_node(worker.discover_workers(), cookie=COOKIE) as node,
        AsyncExitStack() as stack,
    ):
        client = AsyncClient(node, stack)
        while line := await run_in_thread(sys.stdin.readline):
            method, *arguments = json.loads(line)
            reply(await getattr(client, method)(*arguments))


def trio_client():
    trio.run(obey, barnacle_trio, trio.to_thread.run_sync)


def asyncio_client():
    asyncio.run(obey(aio, asyncio.to_thread))


def blocking_client():
    with blocking.Client(worker.discover_workers(), cookie=COOKIE) as cluster:
        client = BlockingClient(cluster)
        for line in sys.stdin:
            method, *arguments = json.loads(line)
            reply(getattr(client, method)(*arguments))


# -- The measurements ------------------------------------------------------------------------------


def time_feature(client, workers, feature, size, seconds):
    """Return the wall time and the CPU time of one use, in microseconds."""
    cpu = cpu_seconds([client, *workers])
    times = ask(client, "measure", feature, size, seconds)
    cpu = cpu_seconds([client, *workers]) - cpu
    return 1e6 * median(times), 1e6 * cpu / len(times)


def time_program(*arguments):
    """Return the wall time and the CPU time of a new interpreter, in milliseconds."""

    def children_cpu():
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    env = {**os.environ, "BARNACLE_COOKIE": COOKIE}
    wall, cpu = perf_counter(), children_cpu()
    subprocess.run([sys.executable, *arguments], env=env, stdout=subprocess.DEVNULL, check=True)
    return 1e3 * (perf_counter() - wall), 1e3 * (children_cpu() - cpu)


def compare(measurements, turns):
    """Return a row for each measurement: its times, and their ratios to those of the first."""
    times = defaultdict(list)
    for measure in measurements.values():
        measure()  # The first use connects and imports.
    for _ in range(turns):
        for title in random.sample(list(measurements), len(measurements)):
            times[title].append(measurements[title]())

    columns = {title: list(zip(*times[title], strict=True)) for title in measurements}
    first = next(iter(columns.values()))
    return [
        (title, *map(median, own), *map(ratio, own, first, strict=True))
        for title, own in columns.items()
    ]


def print_features(clients, workers, size, rounds, seconds):
    rows = []
    for name, client in clients.items():
        measurements = {
            f"{name}: {title}": partial(time_feature, client, workers, feature, size, seconds)
            for feature, title in TITLES.items()
            if name != "blocking" or hasattr(BlockingClient, feature)
        }
        rows += compare(measurements, rounds * TURNS)
    title = f"One use at a time, with {size:,} of each: entries of a dict, open keys, held locks"
    print_table(title, ("", "wall us", "CPU us", "ratio to run", "CPU ratio"), rows)


def print_status(size, rounds):
    status = "-m", "barnacle_trio", "status", worker.name_of(0)
    measurements = {
        "a script with one run": partial(time_program, "-c", SCRIPT),
        "barnacle status": partial(time_program, *status),
    }
    head = ("", "wall ms", "CPU ms", "ratio to script", "CPU ratio")
    print_table(f"A whole program, with {size:,} of each", head, compare(measurements, rounds))


def main(rounds, seconds=0.1, sizes=SIZES):
    with ExitStack() as stack:
        workers = []
        for number in range(WORKERS):
            workers.append(stack.enter_context(start("feature_worker.main", number)))
            read_reply(workers[-1])
        clients = {
            name: stack.enter_context(start(f"features.{program}"))
            for name, program in CLIENTS.items()
        }
        sleep(SETTLE_SECONDS)

        for size in sizes:
            ask(clients["Trio"], "fill", size)
            ask(clients["asyncio"], "fill", size)
            print_features(clients, workers, size, rounds, seconds)
            print_status(size, rounds)
