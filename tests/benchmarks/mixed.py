"""Measure what it costs if the binary beside many floats grows by one byte, to 64 KiB.

From that size on, a binary is sent without being copied. Both nodes run in this process.
"""

from dataclasses import dataclass
from time import process_time

import trio

from barnacle_trio import open_node, remote
from tests.benchmarks.tables import print_table
from tests.support.beam import COOKIE, unique

SIZES = (65_535, 65_536)
FLOATS = 100_000
ROUNDS = 15
GOAL = 1.2


@dataclass
class Result:
    image: bytes
    scores: list[float]


@remote
async def echo(result: Result) -> Result:
    return result


async def best_times(action):
    """Return the least CPU time for each of `SIZES`, in milliseconds. The sizes take turns."""
    scores = [float(number) for number in range(FLOATS)]
    times = {size: [] for size in SIZES}

    for _ in range(ROUNDS):
        for size in SIZES:
            image = bytes(size)
            started_at = process_time()
            await action(image, scores)
            times[size].append(1000 * (process_time() - started_at))

    return [min(times[size]) for size in SIZES]


async def main():
    async def message(image, scores):
        await sender.send(mailbox.pid, (image, scores))
        await mailbox.receive()

    async def call(image, scores):
        await sender.run(echo, Result(image, scores))

    rows = []
    async with (
        open_node(unique("sender"), cookie=COOKIE) as sender,
        open_node(unique("receiver"), cookie=COOKIE) as receiver,
        receiver.open_mailbox() as mailbox,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(receiver.serve, echo)
        await sender.connect(receiver.name)
        for action in message, call:
            smaller, larger = await best_times(action)
            rows.append((action.__name__, smaller, larger, larger / smaller, GOAL))
        nursery.cancel_scope.cancel()

    print_table(
        f"mixed: milliseconds of CPU time for a binary beside {FLOATS:,} floats, best of {ROUNDS}",
        ("", *(f"{size:,} bytes" for size in SIZES), "ratio", "goal"),
        rows,
    )
