"""What a partition costs in CPU time, among workers that share one process and a mock clock.

All workers serve one `Shards`. Two fifths of them are cut off from the others for a while.
The figures include the ticks and probes of all connections, whose number grows with the square of
the workers.
"""

import logging
import time
from itertools import pairwise, product

import trio
import trio.testing

from barnacle_trio import Shards, epmd, open_barnacle, remote
from barnacle_trio.testing import MemoryNetwork
from tests.benchmarks.tables import median, print_table

WORKER_COUNTS = (25, 50)
STEP_SECONDS = 25  # On the mock clock. Shards move two failure timeouts after the split.
STEPS = ("all workers start", "the split", "the healing")
KEYS = [f"key{number}" for number in range(20)]


@remote(shards=Shards("partition", str))
async def touch(key: str) -> None:
    pass


async def run_worker(network, name, names, task_status):
    async with (
        network.open_node(name) as node,
        open_barnacle(epmd(names), node),
    ):
        task_status.started(node)
        await node.serve(touch)


async def measure(worker_count):
    """Return the CPU seconds of each step."""
    network = MemoryNetwork()
    names = [f"worker{number:02}@memory" for number in range(worker_count)]
    minority = names[: 2 * worker_count // 5]
    links = list(product(minority, names[len(minority) :]))
    marks = [time.process_time()]

    async def finish_step(caller):
        await trio.sleep(STEP_SECONDS)
        marks.append(time.process_time())
        with trio.fail_after(1):  # The shards must have owners by now.
            for key in KEYS:
                await caller.run(touch, key)

    async with trio.open_nursery() as nursery:
        nodes = [await nursery.start(run_worker, network, name, names) for name in names]
        await finish_step(nodes[-1])
        for link in links:
            network.cut(*link)
        await finish_step(nodes[-1])
        for link in links:
            network.heal(*link)
        await finish_step(nodes[0])
        nursery.cancel_scope.cancel()
    return [end - begin for begin, end in pairwise(marks)]


def main(rounds):
    def run(worker_count):
        return trio.run(measure, worker_count, clock=trio.testing.MockClock(autojump_threshold=0))

    logging.disable(logging.WARNING)  # Each worker reports each lost peer.
    try:
        runs = [[run(count) for count in WORKER_COUNTS] for _ in range(rounds)]
    finally:
        logging.disable(logging.NOTSET)

    few, many = (map(median, zip(*column, strict=True)) for column in zip(*runs, strict=True))
    rows = [(step, a, b, b / a) for step, a, b in zip(STEPS, few, many, strict=True)]
    head = ("", *(f"{count} workers" for count in WORKER_COUNTS), "ratio")
    print_table("A partition in memory: CPU seconds of all workers", head, rows)
