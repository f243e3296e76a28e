"""Round trips and throughput to a worker that is 20 ms away, beside gRPC if it is installed."""

from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from itertools import repeat
from time import perf_counter

import trio

from barnacle_trio import Job, open_node
from tests.benchmarks.compare.byte_worker import coroutine, items, plain, work
from tests.benchmarks.compare.programs import COOKIE, read_reply, start
from tests.benchmarks.compare.slow_link import FAR, NEAR, ROUND_TRIP_SECONDS, open_link
from tests.benchmarks.compare.values import PAYLOAD
from tests.benchmarks.tables import median, print_table

WORKER = f"worker@{FAR}"
ATTEMPTS = 5
WORK_SECONDS = 0.005
MAX_WORK_CALLS = 5000
ENDLESS = 10**9
RUN_LENGTH_FACTOR = 5  # Windows take several round trips to grow, so these runs are longer.


class Client:
    def __init__(self, node):
        self.node = node

    async def call(self, function, data):
        assert await self.node.run(function, data) == len(data)

    def work(self, durations):
        return self.node.run_many(work, durations)

    def lengths(self, function, arguments):
        return self.node.run_many(function, arguments)

    def items(self, count, size):
        return self.node.stream(items, count, size)


async def round_trips(action):
    """Return the shortest of several attempts, because other programs can only add time."""
    times = []
    for _ in range(ATTEMPTS):
        started_at = perf_counter()
        await action()
        times.append(perf_counter() - started_at)
    return min(times) / ROUND_TRIP_SECONDS


async def call_round_trips(function, size, client):
    return await round_trips(partial(client.call, function, bytes(size)))


async def stream_round_trips(client):
    async def read_one_item():
        async with client.items(1, 10) as stream:
            assert [item async for item in stream] == [bytes(10)]

    return await round_trips(read_one_item)


async def sum_per_second(block, weigh, seconds):
    """Return the sum of the results' weights per second, from the first result on."""
    async with block as results:
        await anext(results)
        started_at = perf_counter()
        total = 0
        async for result in results:
            total += weigh(result)
            if perf_counter() - started_at > seconds:
                break
        return total / (perf_counter() - started_at)


async def busy_percent(seconds, client):
    def busy_seconds(result):
        return result.result if isinstance(result, Job) else float(result)

    block = client.work(repeat(WORK_SECONDS, MAX_WORK_CALLS))
    return 100 * await sum_per_second(block, busy_seconds, seconds)


async def calls_per_second(function, seconds, client):
    def count_call(result):
        assert (result.result if isinstance(result, Job) else int(result)) == len(PAYLOAD)
        return 1

    return await sum_per_second(client.lengths(function, repeat(PAYLOAD)), count_call, seconds)


async def megabytes_per_second(size, seconds, client):
    return await sum_per_second(client.items(ENDLESS, size), len, seconds) / 1e6


def list_cases(seconds):
    """Return the title, the measurement and the goal of each row."""
    kinds = [("def", plain), ("async def", coroutine)]
    calls = [
        (f"round trips, {kind}, {size:,} B", partial(call_round_trips, function, size), goal)
        for size, goal in [(10, "1"), (2000, "1"), (64_000, "1"), (100_000, "-")]
        for kind, function in kinds
    ]
    bulk_calls = [
        (f"calls/s, run_many of 20 KB, {kind}", partial(calls_per_second, function, seconds), "-")
        for kind, function in kinds
    ]
    return [
        *calls,
        ("round trips, a stream of one item", stream_round_trips, "-"),
        ("% busy, run_many of 5 ms calls", partial(busy_percent, seconds), "85"),
        *bulk_calls,
        ("MB/s, a stream of 1 KB items", partial(megabytes_per_second, 1000, seconds), "-"),
        (
            "MB/s, a stream of 100 KB items",
            partial(megabytes_per_second, 100_000, seconds),
            "ratio 1",
        ),
    ]


async def print_results(peer, rounds, seconds):
    rows = []
    async with open_node(f"caller@{NEAR}", cookie=COOKIE) as node:
        await node.connect(WORKER)
        for title, measure, goal in list_cases(seconds):
            ours, theirs = [], []
            for _ in range(rounds):
                ours.append(await measure(Client(node)))
                if peer:
                    theirs.append(await measure(peer))
            beside = (median(theirs), median(ours) / median(theirs)) if peer else ("-", "-")
            rows.append((title, median(ours), *beside, goal))

    title = f"With a round trip of {1000 * ROUND_TRIP_SECONDS:g} ms"
    print_table(title, ("", "ours", "gRPC", "ratio", "goal"), rows)


def main(rounds, seconds):
    with open_link() as far, ExitStack() as stack:
        read_reply(stack.enter_context(start("byte_worker.main", WORKER, prefix=far)))
        peer = None
        if find_spec("grpc"):
            from tests.benchmarks.compare import distance_grpc

            read_reply(stack.enter_context(start("distance_grpc.server", prefix=far)))
            peer = distance_grpc.Client()
        trio.run(print_results, peer, rounds, seconds * RUN_LENGTH_FACTOR)
