"""Shards beside Casty: a call by key, a crash, a deployment, many keys and many workers."""

import asyncio
import random
import time
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from importlib.util import find_spec
from itertools import count, cycle, islice

import psutil

from tests.benchmarks.compare import shard_worker as ours
from tests.benchmarks.compare.programs import START_TIMEOUT, cpu_seconds, read_reply, start
from tests.benchmarks.compare.race import ratio
from tests.benchmarks.tables import median, print_table

OURS = "barnacle-trio"
CASTY = "Casty"
KEYS = [f"key{number}" for number in range(100)]
WORKERS = 3
CALL_ROUNDS = 5  # For each round of the other measurements, because these are short and noisy.

# All durations are in seconds.
POLL_INTERVAL = 0.05
# After a crash, a call is repeated this soon, so that no library's own timeout counts.
ATTEMPT_TIMEOUT = 0.5
CASTY_SETTLE_SECONDS = 2


class Cluster:
    """The worker processes of one library. ``call(key)`` returns the PID of the key's owner."""

    def __init__(self, stack, program, *arguments):
        self.workers = {}
        self._stack = stack
        self._program = program
        self._arguments = arguments
        self._numbers = count()

    async def add_worker(self):
        """Start a worker. Return its number, and the time at which its imports had ended."""
        number = next(self._numbers)
        program = start(self._program, number, list(self.workers), *self._arguments)
        process = self.workers[number] = self._stack.enter_context(program)
        return number, await asyncio.to_thread(read_reply, process)

    async def stop_worker(self, number):
        """Stop a worker gracefully, and return all the CPU time that it has used."""
        process = self.workers.pop(number)
        process.terminate()
        return await asyncio.to_thread(read_reply, process)

    def cpu_seconds(self):
        return cpu_seconds(self.workers.values())


class OurCluster(Cluster):
    def __init__(self, stack, node, has_shards):
        super().__init__(stack, "shard_worker.main", has_shards)
        self.node = node
        self.call = partial(node.run, ours.coroutine_by_key)

    async def wait_settled(self, numbers=None):
        async with asyncio.timeout(START_TIMEOUT):
            for name in map(ours.name_of, numbers or self.workers):
                await self.node.connect(name)
                is_settled = ours.is_settled.options(node=name)
                while not await self.node.run(is_settled, len(self.workers)):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL)

    async def count_messages(self):
        return sum((await self.node.run_all(ours.sent_messages)).values())


class CastyCluster(Cluster):
    async def wait_settled(self):
        await asyncio.sleep(CASTY_SETTLE_SECONDS)


@asynccontextmanager
async def open_ours(size=WORKERS, has_shards=True):
    async with ours.open_caller() as node, AsyncExitStack() as stack:
        cluster = OurCluster(stack, node, has_shards)
        await asyncio.gather(*(cluster.add_worker() for _ in range(size)))
        await cluster.wait_settled()
        yield cluster


@asynccontextmanager
async def open_casty():
    from tests.benchmarks.compare import peer_casty

    async with AsyncExitStack() as stack:
        cluster = CastyCluster(stack, "peer_casty.main")
        for _ in range(WORKERS):
            await cluster.add_worker()
        await cluster.wait_settled()
        # The seeds include the addresses of the workers that a deployment starts.
        async with peer_casty.open_client(range(2 * WORKERS)) as client:
            cluster.call = partial(peer_casty.call, client)
            yield cluster


# -- A call ----------------------------------------------------------------------------------------


async def time_calls(cluster, call, calls):
    """Return the wall time and the CPU time of one call, in microseconds."""
    wall, cpu = time.perf_counter(), time.process_time() + cluster.cpu_seconds()
    for key in islice(cycle(KEYS), calls):
        await call(key)
    wall, cpu = time.perf_counter() - wall, time.process_time() + cluster.cpu_seconds() - cpu
    return 1e6 * wall / calls, 1e6 * cpu / calls


async def take_turns(cluster, callers, rounds, calls):
    """Return the wall times and the CPU times of each caller, for all rounds."""
    times = defaultdict(list)
    for call in callers:
        await time_calls(cluster, call, len(KEYS))  # This opens the keys.
    for _ in range(rounds * CALL_ROUNDS):
        for call in random.sample(callers, len(callers)):
            times[call].append(await time_calls(cluster, call, calls))
    return [list(zip(*times[call], strict=True)) for call in callers]


async def print_calls(libraries, rounds, calls):
    pairs = {
        "async def": (ours.coroutine_by_key, ours.coroutine),
        "def": (ours.plain_by_key, ours.plain),
    }
    rows = []
    for size in (1, WORKERS):
        async with open_ours(size) as cluster:
            for kind, functions in pairs.items():
                callers = [partial(cluster.node.run, function) for function in functions]
                keyed, unkeyed = await take_turns(cluster, callers, rounds, calls)
                ratios = [ratio(*times) for times in zip(keyed, unkeyed, strict=True)]
                rows.append((kind, size, *map(median, keyed), *ratios, "1.15"))

    if CASTY in libraries:
        async with open_casty() as cluster:
            [times] = await take_turns(cluster, [cluster.call], rounds, calls)
            rows.append((CASTY, WORKERS, *map(median, times), "", "", ""))
    head = ("", "workers", "wall us", "CPU us", "ratio to unkeyed", "CPU ratio", "goal")
    print_table("One call by key at a time, from asyncio", head, rows)


# -- A crash and a deployment ----------------------------------------------------------------------


async def time_crash(cluster):
    """Kill a worker, and return the seconds until all of its keys have answered again."""

    async def wait_for_answer(key):
        while True:
            with suppress(Exception):
                return await asyncio.wait_for(cluster.call(key), ATTEMPT_TIMEOUT)
            await asyncio.sleep(POLL_INTERVAL)

    victim = cluster.workers[WORKERS - 1]
    keys = [key for key in KEYS if await cluster.call(key) == victim.pid]
    victim.kill()
    killed_at = time.monotonic()
    async with asyncio.timeout(START_TIMEOUT):
        await asyncio.gather(*map(wait_for_answer, keys))
    return time.monotonic() - killed_at


async def print_crashes(libraries, rounds):
    times = defaultdict(list)
    for _ in range(rounds):
        for name, open_cluster in libraries.items():
            async with open_cluster() as cluster:
                times[name].append(await time_crash(cluster))

    goals = {OURS: "1 s, and half of Casty's", CASTY: ""}
    rows = [(name, median(times[name]), max(times[name]), goals[name]) for name in libraries]
    title = f"After kill -9 of one of {WORKERS} workers, until all of its keys answer"
    print_table(title, ("", "median s", "max s", "goal"), rows)


async def deploy(cluster):
    """Replace all workers under load. Return the calls, the failures and the longest wait."""
    waits, errors = [], []
    is_deploying = True

    async def keep_calling(key):
        while is_deploying:
            started_at = time.monotonic()
            try:
                await cluster.call(key)
            except Exception as error:
                errors.append(error)
            waits.append(time.monotonic() - started_at)
            await asyncio.sleep(random.uniform(0, 4 * POLL_INTERVAL))

    async with asyncio.TaskGroup() as tasks:
        for key in KEYS:
            tasks.create_task(keep_calling(key))
        for number in list(cluster.workers):
            await cluster.add_worker()
            await cluster.wait_settled()
            await cluster.stop_worker(number)
        await cluster.wait_settled()
        is_deploying = False
    return len(waits), len(errors), max(waits)


async def print_deployments(libraries):
    goals = {OURS: "0 failed, 0.5 s", CASTY: ""}
    rows = []
    for name, open_cluster in libraries.items():
        async with open_cluster() as cluster:
            rows.append((name, *await deploy(cluster), goals[name]))
    title = f"A rolling deployment of {WORKERS} workers, with calls for {len(KEYS)} keys"
    print_table(title, ("", "calls", "failed", "longest wait s", "goal"), rows)


# -- Many keys and many workers --------------------------------------------------------------------


async def measure_keys(key_count):
    """Return a worker's CPU seconds to open the keys and to close them, and their megabytes."""
    async with open_ours(1) as cluster:
        [(number, worker)] = cluster.workers.items()
        cpu, memory = cluster.cpu_seconds(), worker.memory_info().rss
        keys = map(str, range(key_count))
        async with cluster.node.run_many(ours.coroutine_by_key, keys) as done:
            assert {job.result async for job in done} == {worker.pid}
        opened_cpu, opened_memory = cluster.cpu_seconds(), worker.memory_info().rss
        closed_cpu = await cluster.stop_worker(number)
    return (
        opened_cpu - cpu,
        closed_cpu - opened_cpu,
        closed_cpu - cpu,
        (opened_memory - memory) / 1e6,
    )


async def print_keys(key_count):
    few, many = await measure_keys(key_count // 10), await measure_keys(key_count)
    titles = ("CPU s to open", "CPU s to close", "CPU s in total", "MB")
    rows = [(title, a, b, b / a, 12) for title, a, b in zip(titles, few, many, strict=True)]
    head = ("", f"{key_count // 10:,} keys", f"{key_count:,} keys", "ratio", "goal")
    print_table("The open keys of one worker", head, rows)


async def measure_join(cluster):
    """Return the seconds until a new worker has its share, the others' CPU time, and messages."""
    others = list(cluster.workers.values())
    messages, cpu = await cluster.count_messages(), cpu_seconds(others)
    number, started_at = await cluster.add_worker()
    await cluster.wait_settled([number])
    seconds, cpu = time.monotonic() - started_at, cpu_seconds(others) - cpu
    await cluster.wait_settled()
    return seconds, cpu, await cluster.count_messages() - messages


async def measure_idle(cluster, seconds):
    """Return the workers' messages, all packets, and the workers' CPU milliseconds, per second."""

    def totals():
        return psutil.net_io_counters().packets_sent, 1e3 * cluster.cpu_seconds()

    await asyncio.sleep(seconds / 3)  # For the messages that follow a join.
    messages, before = await cluster.count_messages(), totals()
    await asyncio.sleep(seconds)
    changes = [end - begin for begin, end in zip(before, totals(), strict=True)]
    return [change / seconds for change in (await cluster.count_messages() - messages, *changes)]


async def print_large_cluster(size, idle_seconds):
    joins, idles = [], []
    for title, has_shards in (("with shards", True), ("without", False)):
        async with open_ours(size - 1, has_shards) as cluster:
            joins.append((title, *await measure_join(cluster), "3 s" if has_shards else ""))
            idles.append((title, *await measure_idle(cluster, idle_seconds)))

    head = ("", "settled after s", "CPU s of the others", "messages", "goal")
    print_table(f"The last of {size} workers joins", head, joins)
    head = ("", "messages", "packets", "CPU ms")
    print_table(f"{size} idle workers, per second (goal: no more traffic with shards)", head, idles)


def main(rounds, calls=500, key_count=100_000, large_size=25, idle_seconds=15, with_casty=True):
    libraries = {OURS: open_ours}
    if with_casty and find_spec("casty"):
        libraries[CASTY] = open_casty
    elif with_casty:
        print("Casty is left out, because casty is not installed", flush=True)

    asyncio.run(print_calls(libraries, rounds, calls))
    asyncio.run(print_crashes(libraries, rounds))
    asyncio.run(print_deployments(libraries))
    asyncio.run(print_keys(key_count))
    asyncio.run(print_large_cluster(large_size, idle_seconds))
