"""Each feature of stored keys through each interface: small and large, nearby and distant."""

import asyncio
import random
import subprocess
from collections import defaultdict
from contextlib import asynccontextmanager
from functools import partial
from time import perf_counter, process_time
from uuid import uuid4

import psutil
import trio

import barnacle_trio
from barnacle_trio import aio, blocking, epmd
from tests.benchmarks.compare import cart_worker as worker
from tests.benchmarks.compare import postgres
from tests.benchmarks.compare.programs import COOKIE, command, cpu_seconds, read_reply, start
from tests.benchmarks.compare.slow_link import FAR, NEAR, ROUND_TRIP_SECONDS, open_link
from tests.benchmarks.tables import median, print_table
from tests.calls.stored.stores import create_store

DATABASE = "postgres"
WATCHED_KEY = "watched"


class Features:
    """Each method is a block, which yields a function that uses one feature once."""

    def __init__(self, node):
        self.node = node

    @asynccontextmanager
    async def call(self, function, size):
        key = f"cart of {size}"
        await self.node.run(worker.fill, key, size)
        yield partial(self.node.run, function, key)

    @asynccontextmanager
    async def call_with_new_key(self, size):
        key = f"cart of {size}"
        await self.node.run(worker.fill, key, size)
        yield lambda: self.node.run(worker.write.options(idempotency_key=str(uuid4())), key)

    @asynccontextmanager
    async def start_watching(self, size):
        async def read_first_state():
            async with self.node.stream(worker.carts.watch, WATCHED_KEY) as states:
                assert len((await anext(states)).items) == size

        await self.node.run(worker.fill, WATCHED_KEY, size)
        yield read_first_state

    @asynccontextmanager
    async def watch_change(self, call, size):
        async def change_and_wait():
            await self.node.run(*call)
            assert (await anext(states)).edits > 0

        await self.node.run(worker.fill, WATCHED_KEY, size)
        async with self.node.stream(worker.carts.watch, WATCHED_KEY) as states:
            await anext(states)
            yield change_and_wait

    @asynccontextmanager
    async def scan(self, stored, key_count):
        async def read_all():
            async with self.node.stream(stored.scan) as rows:
                assert sum([1 async for _ in rows]) == key_count

        yield read_all

    @asynccontextmanager
    async def lock(self):
        async def take_and_release():
            async with self.node.lock("measured"):
                pass

        yield take_and_release


def list_cases(features, item_count, key_count):
    """Return the block of each row, by its title."""
    with_retries = worker.write.options(retries=1)
    repeat = worker.write.options(idempotency_key="always the same")
    by_size = {
        "a read": partial(features.call, worker.read),
        "a write": partial(features.call, worker.write),
        "a write with retries": partial(features.call, with_retries),
        "a write with an idempotency key": features.call_with_new_key,
        "its repeat": partial(features.call, repeat),
        "the start of a watch": features.start_watching,
        "a write, then a watcher's read": partial(
            features.watch_change, (worker.write, WATCHED_KEY)
        ),
        "a planned write, then the same": partial(
            features.watch_change, (worker.plan_write, "planner", WATCHED_KEY)
        ),
    }
    cases = {"a call without a key": partial(features.call, worker.plain, 1)}
    for title, case in by_size.items():
        cases |= {
            title: partial(case, 1),
            f"{title}, {item_count:,} items": partial(case, item_count),
        }
    cases["a scan of one key"] = partial(features.scan, worker.few, 1)
    cases[f"a scan of {key_count:,} keys"] = partial(features.scan, worker.many, key_count)
    if hasattr(features.node, "lock"):
        cases["a lock"] = features.lock
    return cases


class BlockingNode:
    """Lets `Features` use the blocking client. These methods block instead of yielding."""

    def __init__(self, client):
        self._client = client

    @staticmethod
    @asynccontextmanager
    async def open(strategy, cookie):
        with blocking.Client(strategy, cookie=cookie) as client:
            yield BlockingNode(client)

    async def run(self, *call):
        return self._client.run(*call)

    @asynccontextmanager
    async def stream(self, *call):
        with self._client.stream(*call) as items:
            yield BlockingItems(items)


class BlockingItems:
    def __init__(self, items):
        self._items = items

    def __aiter__(self):
        return self

    async def __anext__(self):
        try:
            return next(self._items)
        except StopIteration:
            raise StopAsyncIteration from None


def run_without_loop(function):
    """Run an async function that never yields. The blocking client refuses an event loop."""
    try:
        function().send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("the function has yielded")


INTERFACES = {
    "Trio": (trio.run, barnacle_trio.open_client_node),
    "asyncio": (lambda function: asyncio.run(function()), aio.open_client_node),
    "blocking": (run_without_loop, BlockingNode.open),
}


async def time_use(use, server, seconds):
    """Return the seconds of one use: wall time, and the CPU time of caller and worker."""
    await use()
    cpu, times = process_time() + cpu_seconds([server]), []
    while not times or sum(times) < seconds:
        started_at = perf_counter()
        await use()
        times.append(perf_counter() - started_at)
    return median(times), (process_time() + cpu_seconds([server]) - cpu) / len(times)


async def time_cases(open_node, name, server, seconds, sizes):
    times = {}
    async with open_node(epmd([name]), cookie=COOKIE) as node:
        for title, open_case in list_cases(Features(node), *sizes).items():
            async with open_case() as use:
                times[title] = await time_use(use, server, seconds)
    return times


def caller(title, is_distant, name, pid, rounds, seconds, sizes):
    """Print one table, for the worker with this name and PID."""
    samples = defaultdict(lambda: defaultdict(list))
    for _ in range(rounds):
        for interface in random.sample(list(INTERFACES), len(INTERFACES)):
            run, open_node = INTERFACES[interface]
            times = run(partial(time_cases, open_node, name, psutil.Process(pid), seconds, sizes))
            for case, pair in times.items():
                samples[case][interface].append(pair)

    def list_cells(by_interface, column, unit):
        return [
            median(pair[column] for pair in by_interface[interface]) / unit
            if interface in by_interface
            else "-"
            for interface in INTERFACES
        ]

    label, unit = ("round trips", ROUND_TRIP_SECONDS) if is_distant else ("wall ms", 1e-3)
    rows = [
        (case, *list_cells(own, 0, unit), *list_cells(own, 1, 1e-3))
        for case, own in samples.items()
    ]
    head = ("", f"{label}: Trio", "asyncio", "blocking", "CPU ms: Trio", "asyncio", "blocking")
    print_table(title, head, rows)


def fill_store(key_count):
    """Insert the rows that the scans read. Calls would take much longer."""
    state = worker.many._codec.encode(worker.create_cart(1), {}, None)
    for stored, count in ((worker.few, 1), (worker.many, key_count)):
        keys = [stored._keys.locate(number)[1] for number in range(count)]
        insert = "INSERT INTO barnacle_states SELECT %s, unnest(%s::bytea[]), 1, %s"
        postgres.execute(DATABASE, insert, stored.name, keys, state)


def main(rounds, seconds=0.05, sizes=(500, 5000)):
    """``sizes`` are the items of a large cart, and the keys of a large scan."""

    def print_for(process, name, title, prefix=()):
        arguments = title, bool(prefix), name, process.pid, rounds, seconds, sizes
        subprocess.run([*prefix, *command("stored_features.caller", *arguments)], check=True)

    distance = f"a round trip of {1e3 * ROUND_TRIP_SECONDS:g} ms"
    with open_link() as far, postgres.run_server(NEAR):
        store = postgres.url_of(DATABASE, NEAR)
        trio.run(create_store, store)
        fill_store(sizes[1])

        with start("cart_worker.main", name := f"worker@{NEAR}", store) as process:
            read_reply(process)
            print_for(process, name, "One use at a time")
            print_for(process, name, f"With {distance} between caller and worker", far)
        with start("cart_worker.main", name := f"worker@{FAR}", store, prefix=far) as process:
            read_reply(process)
            print_for(process, name, f"With {distance} between worker and PostgreSQL", far)
