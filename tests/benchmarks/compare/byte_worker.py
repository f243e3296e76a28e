"""The functions and the worker for `many_workers` and `distance`."""

import time
from collections.abc import AsyncIterator

import trio

from barnacle_trio import open_node, remote
from tests.benchmarks.compare.programs import COOKIE, reply


@remote
def plain(data: bytes) -> int:
    return len(data)


@remote
async def coroutine(data: bytes) -> int:
    return len(data)


@remote
def work(seconds: float) -> float:
    """Return how long the call really took."""
    started_at = time.perf_counter()
    time.sleep(seconds)
    return time.perf_counter() - started_at


@remote
async def items(count: int, size: int) -> AsyncIterator[bytes]:
    for _ in range(count):
        yield bytes(size)


async def read_one_item(node):
    async with node.stream(items, 1, 10) as stream:
        assert [item async for item in stream] == [bytes(10)]


def main(name):
    async def serve():
        async with open_node(name, cookie=COOKIE) as node, trio.open_nursery() as nursery:
            await nursery.start(node.serve, plain, coroutine, work, items)
            reply()

    trio.run(serve)
