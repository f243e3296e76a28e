"""Stored keys beside Casty and FastAPI, and what their other features and a large store cost."""

# ruff: noqa: S608 - only constants become SQL text

import asyncio
import random
import time
from collections import defaultdict
from contextlib import AsyncExitStack
from functools import partial
from importlib.util import find_spec
from itertools import count
from typing import NamedTuple

import psycopg
import trio

from barnacle_trio import aio, blocking
from barnacle_trio._calls.shards.keys import SHARD_COUNT
from tests.benchmarks.compare import postgres, stored_peers
from tests.benchmarks.compare import stored_worker as ours
from tests.benchmarks.compare.programs import (
    COOKIE,
    HOST,
    START_TIMEOUT,
    cpu_seconds,
    read_reply,
    start,
    with_children,
)
from tests.benchmarks.compare.race import ratio
from tests.benchmarks.tables import median, print_table
from tests.calls.stored.stores import create_store

OURS, FASTAPI, CASTY = "barnacle-trio", "FastAPI", "Casty"
KEY_DIGITS = 7
CALLERS = 100
POPULAR_KEY = "popular"
WATCHED_ROUNDS = 8  # Several states must reach all watchers during one measurement.

# All durations are in seconds.
POLL_INTERVAL = 0.02
CHANGE_INTERVAL = 0.1  # of the popular key

# These take a key's encoding without its digits, the bytes of a state, and the number of rows.
_KEY = f"%s::bytea || convert_to(lpad(n::text, {KEY_DIGITS}, '0'), 'UTF8')"
FILL_KEYS = f"""
    INSERT INTO barnacle_states SELECT 'counters', {_KEY}, 1, %s FROM generate_series(0, %s - 1) n
"""
FILL_TIMERS = f"""
    INSERT INTO barnacle_planned
        (id, name, key, shard, is_timer, due, planned_at, function, arguments)
    SELECT
        int8send(n), 'counters', {_KEY}, mod(n, {SHARD_COUNT}), true, barnacle_now() + 86400 + n,
        barnacle_now(), 'write', %s
    FROM generate_series(0, %s - 1) n
"""


class Sizes(NamedTuple):
    keys: int = 1000  # that are called
    rows: int = 1_000_000
    planned: int = 10_000
    watchers: int = 1000
    samples: int = 100  # of a latency
    longest_timer: float = 4.0


def key_of(number):
    return f"key{number:0{KEY_DIGITS}}"


class Cluster:
    """Workers with a store of their own, and a node that calls them."""

    def __init__(self, stack, name, node, store):
        self.name = name
        self.node = node
        self.workers = {}
        self._stack = stack
        self._store = store
        self._numbers = count()

    def caller(self, function):
        return partial(self.node.run, function)

    async def add_worker(self):
        number = next(self._numbers)
        program = start("stored_worker.main", self.name, number, self._store)
        process = self.workers[ours.name_of(self.name, number)] = self._stack.enter_context(program)
        await asyncio.to_thread(read_reply, process)
        async with asyncio.timeout(START_TIMEOUT):
            for name in self.workers:
                await self.node.connect(name)
                is_settled = ours.is_settled.options(node=name)
                while not await self.node.run(is_settled, len(self.workers)):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL)


class Bench:
    """The server, the clusters on it, and the ways to time them."""

    def __init__(self, stack, rounds, seconds, sizes):
        self.stack = stack
        self.rounds = rounds
        self.call_rounds = 2 * rounds - 1  # These are short and noisy.
        self.seconds = seconds
        self.sizes = sizes
        self.keys = [key_of(n * sizes.rows // sizes.keys) for n in range(sizes.keys)]
        self.server, self.folder = stack.enter_context(postgres.run_server())
        self.clusters = []
        self.programs = []

    async def open_cluster(self, name, store=None, fill=None):
        """Start a worker, by default on a new database with this name, and write each key once."""
        if store is None:
            postgres.execute("postgres", f"CREATE DATABASE {name}")
            store = postgres.url_of(name)
        await asyncio.to_thread(trio.run, create_store, store)
        if fill is not None:
            prefix = ours.counters._keys.locate(key_of(0))[1][:-KEY_DIGITS]
            state = ours.counters._codec.encode(0, {}, None)
            await asyncio.to_thread(postgres.execute, name, fill, prefix, state, self.sizes.rows)
            for statement in ("VACUUM ANALYZE", "CHECKPOINT"):  # They would disturb a later round.
                await asyncio.to_thread(postgres.execute, name, statement)

        # The first of these nodes runs the port mapper.
        opening = aio.open_node(f"{name}_caller@{HOST}", cookie=COOKIE, hidden=True)
        cluster = Cluster(self.stack, name, await self.stack.enter_async_context(opening), store)
        self.clusters.append(cluster)
        await cluster.add_worker()
        await self.warm_up(cluster.caller(ours.write), cluster.caller(ours.read))
        return cluster

    async def start(self, function, *arguments):
        self.programs.append(self.stack.enter_context(start(function, *arguments)))
        await asyncio.to_thread(read_reply, self.programs[-1])

    async def warm_up(self, write, read, keys=None):
        keys = keys or self.keys
        for first in range(0, len(keys), CALLERS):
            await asyncio.gather(*map(write, keys[first : first + CALLERS]))
        assert await write(keys[0]) == await read(keys[0]) > 1

    async def keep_calling(self, call, callers=1, keys=None, rounds=1):
        """Call random keys for the time of so many rounds, and return the number of calls."""

        async def call_until(deadline):
            calls = 0
            while not calls or time.perf_counter() < deadline:
                await call(random.choice(keys or self.keys))
                calls += 1
            return calls

        deadline = time.perf_counter() + rounds * self.seconds
        return sum(await asyncio.gather(*(call_until(deadline) for _ in range(callers))))

    def _totals(self, database):
        workers = [worker for cluster in self.clusters for worker in cluster.workers.values()]
        servers = cpu_seconds([*workers, *self.programs])
        return time.perf_counter(), time.process_time(), servers, cpu_seconds(database)

    async def take_turns(self, runs, rounds=None, preparations=None):
        """Run each function of a dict in each round, in a new order. Each returns its calls.

        ``preparations`` has what some of them need first, which is not timed. Returns, under the
        same keys, the `Times` of one call.
        """
        samples = defaultdict(list)
        for _ in range(rounds or self.call_rounds):
            for name in random.sample(list(runs), len(runs)):
                if preparations and name in preparations:
                    await preparations[name]()
                database = with_children(self.server)
                before = self._totals(database)
                calls = await runs[name]()
                totals = zip(before, self._totals(database), strict=True)
                samples[name].append([1e6 * (end - begin) / calls for begin, end in totals])
        return {name: Times(*zip(*samples[name], strict=True)) for name in runs}


class Times(NamedTuple):
    """The microseconds of each round. All but the first are CPU time."""

    wall: tuple[float, ...]
    caller: tuple[float, ...]
    server: tuple[float, ...]
    database: tuple[float, ...]


TIMES_HEAD = ("", "wall us", "CPU us: caller", "server", "PostgreSQL")


def print_against_first(title, times, goals):
    first = next(iter(times.values()))
    rows = [
        (name, *map(median, row), ratio(row.wall, first.wall), goals.get(name, ""))
        for name, row in times.items()
    ]
    print_table(title, (*TIMES_HEAD, "ratio to first", "goal"), rows)


# -- Calls -----------------------------------------------------------------------------------------


async def open_peers(bench, cluster, with_peers):
    """Return the functions to write and to read of each peer, which uses the cluster's database."""
    postgres.execute(
        cluster.name,
        "CREATE TABLE counters AS SELECT unnest(%s::text[]) AS key, 0 AS hits",
        bench.keys,
    )
    postgres.execute(cluster.name, "ALTER TABLE counters ADD PRIMARY KEY (key)")

    peers = {}
    for name, open_peer in ((FASTAPI, stored_peers.open_fastapi), (CASTY, stored_peers.open_casty)):
        if with_peers and find_spec(name.lower()):
            await bench.start(f"stored_peers.{name.lower()}_server", postgres.url_of(cluster.name))
            peers[name] = await bench.stack.enter_async_context(open_peer())
            await bench.warm_up(*peers[name])
        elif with_peers:
            print(f"{name} is left out, because it is not installed", flush=True)
    return peers


async def print_calls(bench, cluster, peers):
    on_sqlite = await bench.open_cluster("sqlite", f"sqlite:{bench.folder}/keys.db")
    contestants = {
        OURS: (cluster.caller(ours.write), cluster.caller(ours.read)),
        "  with def": (cluster.caller(ours.plain_write), cluster.caller(ours.plain_read)),
        "  on SQLite": (on_sqlite.caller(ours.write), on_sqlite.caller(ours.read)),
        **peers,
    }
    for title, is_read, callers, keys, goal in (
        ("A write, with one caller", False, 1, None, "0.8"),
        ("A read, with one caller", True, 1, None, "0.8"),
        (f"A write, with {CALLERS} callers", False, CALLERS, None, "0.3"),
        (f"A read, with {CALLERS} callers", True, CALLERS, None, "0.25"),
        (f"A write, with {CALLERS} callers of one key", False, CALLERS, bench.keys[:1], "1.1"),
    ):
        times = await bench.take_turns(
            {
                name: partial(bench.keep_calling, calls[is_read], callers, keys)
                for name, calls in contestants.items()
            }
        )
        rows = [
            (name, *map(median, row), *(ratio(row.wall, times[peer].wall) for peer in peers))
            for name, row in times.items()
        ]
        head = (*TIMES_HEAD, *(f"ratio to {peer}" for peer in peers))
        print_table(f"{title} (goal against FastAPI: {goal})", head, rows)


async def print_variants(bench, cluster):
    def call_blocking(function):
        calls, deadline = 0, time.perf_counter() + bench.seconds
        while not calls or time.perf_counter() < deadline:
            client.run(function, random.choice(bench.keys))
            calls += 1
        return calls

    few_keys = bench.keys[:10]
    await bench.warm_up(*map(cluster.caller, (ours.write_document, ours.read_document)), few_keys)
    with blocking.Client(ours.workers_of(cluster.name), cookie=COOKIE, host=HOST) as client:
        for kind, small, large in (
            ("write", ours.write, ours.write_document),
            ("read", ours.read, ours.read_document),
        ):
            await asyncio.to_thread(client.run, small, bench.keys[0])
            runs = {
                "a number, from asyncio": partial(bench.keep_calling, cluster.caller(small)),
                "the blocking client": partial(asyncio.to_thread, call_blocking, small),
                "a state of 100 KB": partial(
                    bench.keep_calling, cluster.caller(large), 1, few_keys
                ),
            }
            print_against_first(f"Other kinds of {kind}", await bench.take_turns(runs), {})


# -- Planned calls and watchers --------------------------------------------------------------------


async def print_backlogs(bench, cluster):
    async def wait_for_backlog(targets):
        while connection.execute("SELECT 1 FROM barnacle_planned LIMIT 1").fetchone():  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL)
        return len(targets)

    write, planned = cluster.caller(ours.write), bench.sizes.planned
    with psycopg.connect(postgres.url_of(cluster.name), autocommit=True) as connection:
        for title, keys, targets in (
            ("as many keys", None, [f"target{number}" for number in range(planned)]),
            ("one key", bench.keys[:1], bench.keys[:1] * (planned // 10)),
        ):
            runs = {
                f"writes, with {CALLERS} callers": partial(
                    bench.keep_calling, write, CALLERS, keys
                ),
                "planned calls": partial(wait_for_backlog, targets),
            }
            plan = partial(cluster.node.run, ours.plan_writes, "planner", targets)
            times = await bench.take_turns(runs, bench.rounds, {"planned calls": plan})
            title = f"{len(targets):,} planned calls that are due together, for {title}"
            print_against_first(title, times, {"planned calls": "2"})


async def wait_for_delay(cluster, key):
    async with asyncio.timeout(START_TIMEOUT):
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            if (delay := await cluster.node.run(ours.get_delay, key)) is not None:
                return 1e3 * delay


async def print_latencies(bench, cluster):
    writes, arrivals = [], []
    for number in range(bench.sizes.samples):
        await asyncio.sleep(POLL_INTERVAL)
        sent_at = time.time()
        await cluster.node.run(ours.write, random.choice(bench.keys))
        writes.append(1e3 * (time.time() - sent_at))

        await asyncio.sleep(POLL_INTERVAL)
        target = f"soon{number}"
        await cluster.node.run(ours.plan_arrival, random.choice(bench.keys), target, time.time())
        arrivals.append(await wait_for_delay(cluster, target))

    timers = [f"timer{number}" for number in range(bench.sizes.samples)]
    for key in timers:
        await cluster.node.run(ours.set_timer, key, random.uniform(0.1, bench.sizes.longest_timer))
    await asyncio.sleep(bench.sizes.longest_timer)
    lateness = await asyncio.gather(*(wait_for_delay(cluster, key) for key in timers))

    rows = [
        (title, median(times), max(times), median(times) / median(writes), goal)
        for title, times, goal in (
            ("a write", writes, ""),
            ("from sending a planner until its call_soon runs", arrivals, "3"),
            ("a timer's lateness", lateness, "50 ms"),
        )
    ]
    head = ("", "median ms", "max ms", "ratio to first", "goal")
    print_table(f"Latencies on two idle workers, with the store {cluster.name!r}", head, rows)


async def print_watchers(bench, cluster):
    async def keep_changing(cluster):
        while True:
            await cluster.node.run(ours.write, POPULAR_KEY)
            await asyncio.sleep(CHANGE_INTERVAL)

    async def write_beside_changes():
        changing = asyncio.create_task(keep_changing(watched))
        try:
            return await bench.keep_calling(watched.caller(ours.write), rounds=WATCHED_ROUNDS)
        finally:
            changing.cancel()

    watched = await bench.open_cluster("watched")
    await bench.start("stored_worker.watchers", watched.name, POPULAR_KEY, bench.sizes.watchers)
    runs = {
        "no watchers": partial(bench.keep_calling, cluster.caller(ours.write)),
        "their key is at rest": partial(bench.keep_calling, watched.caller(ours.write)),
        "it changes ten times a second": write_beside_changes,
    }
    title = f"A write beside {bench.sizes.watchers:,} watchers of another key"
    let_watchers_finish = partial(asyncio.sleep, WATCHED_ROUNDS / 2 * bench.seconds)
    times = await bench.take_turns(runs, bench.rounds, dict.fromkeys(runs, let_watchers_finish))
    print_against_first(title, times, dict.fromkeys(list(runs)[1:], "2"))
    bench.programs.pop().kill()
    await let_watchers_finish()


# -- A large store ---------------------------------------------------------------------------------


async def time_takeover(bench, cluster):
    """Kill the newer of two workers, and return the seconds until its keys have been written."""
    name, victim = cluster.workers.popitem()
    candidates = bench.keys[: 2 * CALLERS]
    pids = await asyncio.gather(*map(cluster.caller(ours.owner), candidates))
    keys = [key for key, pid in zip(candidates, pids, strict=True) if pid == victim.pid]
    assert keys, name

    victim.kill()
    killed_at = time.perf_counter()
    await asyncio.gather(*map(cluster.caller(ours.write.options(retries=1)), keys))
    return time.perf_counter() - killed_at


async def print_large_stores(bench):
    rows = bench.sizes.rows
    clusters = {
        f"{len(bench.keys):,} keys": await bench.open_cluster("few_keys"),
        f"{rows:,} keys": await bench.open_cluster("many_keys", fill=FILL_KEYS),
        f"{rows:,} future timers": await bench.open_cluster("many_timers", fill=FILL_TIMERS),
    }
    for cluster in clusters.values():  # After a checkpoint, a page's first change costs more.
        await bench.warm_up(cluster.caller(ours.write), cluster.caller(ours.read))

    goals = dict.fromkeys(list(clusters)[1:], "1.2")
    for title, function, callers in (
        ("A write, with one caller", ours.write, 1),
        ("A read, with one caller", ours.read, 1),
        (f"A write, with {CALLERS} callers", ours.write, CALLERS),
    ):
        runs = {
            name: partial(bench.keep_calling, cluster.caller(function), callers)
            for name, cluster in clusters.items()
        }
        print_against_first(f"{title}, by the store's size", await bench.take_turns(runs), goals)

    small, large, with_timers = clusters.values()
    all_keys = [key_of(number) for number in range(rows)]
    runs = {
        "a key in the cache": partial(bench.keep_calling, large.caller(ours.write)),
        "any key": partial(bench.keep_calling, large.caller(ours.write), 1, all_keys),
    }
    print_against_first(f"A write to one of {rows:,} keys", await bench.take_turns(runs), {})

    takeovers = defaultdict(list)
    for _ in range(bench.call_rounds):
        for cluster in random.sample(list(clusters.values()), len(clusters)):
            await cluster.add_worker()
            takeovers[cluster].append(1e3 * await time_takeover(bench, cluster))
    table = [
        (
            name,
            next(iter(cluster.workers.values())).memory_info().rss / 1e6,
            median(takeovers[cluster]),
            ratio(takeovers[cluster], takeovers[small]),
            goals.get(name, ""),
        )
        for name, cluster in clusters.items()
    ]
    head = ("", "MB of a worker", "takeover ms", "ratio to first", "goal")
    print_table("After kill -9 of one of two workers, until its keys are written", head, table)

    for cluster in (small, with_timers):
        await cluster.add_worker()
        await print_latencies(bench, cluster)


async def run_all(rounds, seconds, sizes, with_peers, only_calls):
    async with AsyncExitStack() as stack:
        bench = Bench(stack, rounds, seconds, sizes)
        cluster = await bench.open_cluster("usual")
        await print_calls(bench, cluster, await open_peers(bench, cluster, with_peers))
        if only_calls:
            return
        await print_variants(bench, cluster)
        await print_backlogs(bench, cluster)
        await print_watchers(bench, cluster)
        await print_large_stores(bench)


def main(rounds, seconds, sizes=(), with_peers=True, only_calls=False):
    asyncio.run(run_all(rounds, seconds, Sizes(*sizes), with_peers, only_calls))


def main_for_calls(rounds, seconds):
    main(rounds, seconds, only_calls=True)
