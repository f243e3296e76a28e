"""What more workers cost: messages and CPU time per call, and CPU time and memory while idle."""

import sys
import time
from contextlib import ExitStack
from functools import partial

import trio

from barnacle_trio import blocking, local_epmd, open_node
from tests.benchmarks.compare.byte_worker import coroutine, plain, read_one_item
from tests.benchmarks.compare.programs import (
    COOKIE,
    HOST,
    START_TIMEOUT,
    cpu_seconds,
    read_reply,
    reply,
    start,
)
from tests.benchmarks.tables import print_table

CALLS = 50
DISCOVERY_SECONDS = 2  # For the caller to learn what new workers serve.
SETTLE_SECONDS = 0.1  # For the messages that follow a call's result.
CLIENTS_PER_WORKER = 2.5
IDLE_SECONDS = 15


def start_workers(stack, count):
    """Return the workers' processes by node name. The first also runs the port mapper."""
    first, *others = [f"worker{number}@{HOST}" for number in range(count)]
    workers = {}
    for names in ([first], others):
        workers |= {name: stack.enter_context(start("byte_worker.main", name)) for name in names}
        for name in names:
            read_reply(workers[name])
    return workers


async def measure_cost(node, processes, call):
    """Return the caller's messages in both directions, and all CPU microseconds, per call."""

    async def totals():
        await trio.sleep(SETTLE_SECONDS)
        peers = node.status().peers.values()
        messages = sum(peer.sent_messages + peer.received_messages for peer in peers)
        return messages, 1e6 * (time.process_time() + cpu_seconds(processes))

    for _ in range(2 * len(processes)):  # The first call to each worker costs more.
        await call()
    before = await totals()
    for _ in range(CALLS):
        await call()
    return [(end - begin) / CALLS for begin, end in zip(before, await totals(), strict=True)]


async def print_costs(workers):
    async with open_node(f"caller@{HOST}", cookie=COOKIE) as node:
        cases = [
            ("def, 10 B", partial(node.run, plain, bytes(10)), "at most 4"),
            ("def, 2 KB", partial(node.run, plain, bytes(2000)), "at most 4"),
            ("async def, 10 B", partial(node.run, coroutine, bytes(10)), "at most 4"),
            ("async def, 2 KB", partial(node.run, coroutine, bytes(2000)), "at most 4"),
            ("a stream of one item", partial(read_one_item, node), "ratio 1"),
        ]

        async def measure_with(names):
            for name in names:
                await node.connect(name)
            await trio.sleep(DISCOVERY_SECONDS)
            processes = [workers[name] for name in names]
            return [await measure_cost(node, processes, call) for _, call, _ in cases]

        with_one = await measure_with(list(workers)[:1])
        with_all = await measure_with(list(workers))

    rows = [
        (title, one, many, many / one, goal, many_cpu / one_cpu)
        for (title, _, goal), (one, one_cpu), (many, many_cpu) in zip(
            cases, with_one, with_all, strict=True
        )
    ]
    head = ("", "1 worker", f"{len(workers)} workers", "ratio", "goal", "CPU ratio")
    print_table("Messages for one call, with idle workers", head, rows)


def count_messages(worker_count):
    with ExitStack() as stack:
        trio.run(print_costs, start_workers(stack, worker_count))


def idle_client():
    client = blocking.Client(local_epmd(), cookie=COOKIE, connect_timeout=START_TIMEOUT)
    client.run(plain, b"")
    reply()
    sys.stdin.read()


def count_connections(process):
    return sum(connection.status == "ESTABLISHED" for connection in process.net_connections())


def measure_idle(worker_count):
    with ExitStack() as stack:
        workers = list(start_workers(stack, worker_count).values())
        clients = []
        for _ in range(int(worker_count * CLIENTS_PER_WORKER)):
            clients.append(stack.enter_context(start("many_workers.idle_client")))
            read_reply(clients[-1])
        time.sleep(IDLE_SECONDS)  # For the last connections.

        groups = {"a worker": workers[1:], "a blocking client": clients}
        before = {title: cpu_seconds(group) for title, group in groups.items()}
        time.sleep(IDLE_SECONDS)

        rows = []
        for title, group in groups.items():
            share = (cpu_seconds(group) - before[title]) / IDLE_SECONDS / len(group)
            megabytes = group[0].memory_info().rss / 1e6
            rows.append((title, 100 * share, megabytes, count_connections(group[0])))
        head = ("", "% of a core", "resident MB", "connections")
        print_table(f"{len(workers)} workers and {len(clients)} clients, idle", head, rows)
