"""barnacle-trio's side of `shards`: the functions, the worker and the caller."""

import logging
import os
import time
from contextlib import asynccontextmanager

import trio

from barnacle_trio import Shards, aio, local_epmd, open_barnacle, open_node, remote
from tests.benchmarks.compare.programs import COOKIE, HOST, reply

KEYS = Shards("keys", str)
WORKERS = local_epmd(match="worker*")

# The benchmark stops workers on purpose.
logging.getLogger("barnacle_trio").setLevel(logging.ERROR)


@remote(shards=KEYS)
async def coroutine_by_key(key: str) -> int:
    return os.getpid()


@remote(shards=KEYS)
def plain_by_key(key: str) -> int:
    return os.getpid()


@remote
async def coroutine(key: str) -> int:
    return os.getpid()


@remote
def plain(key: str) -> int:
    return os.getpid()


@remote
def sent_messages() -> int:
    """Return how many messages this worker has sent to the other workers."""
    raise NotImplementedError


@remote
def is_settled(worker_count: int) -> bool:
    """Return whether this worker sees so many workers, and owns exactly its share of the shards."""
    raise NotImplementedError


@asynccontextmanager
async def open_key(key):
    yield key


async def serve(name, has_shards):
    started_at = time.monotonic()
    async with (
        open_node(name, cookie=COOKIE) as node,
        open_barnacle(WORKERS, node),
        node.drain_on_signal(),
        trio.open_nursery() as nursery,
    ):

        @sent_messages.implement
        async def count_messages() -> int:
            peers = node.status().peers
            return sum(
                peers[peer].sent_messages or 0 for peer in peers if peer.startswith("worker")
            )

        @is_settled.implement
        async def check_share(worker_count: int) -> bool:
            if not has_shards:
                return len(await node.workers(plain)) == worker_count
            [shards] = node.status().shards
            is_moving = shards.acquiring or shards.releasing
            has_share = shards.owned == shards.workers.get(name)
            return shards.worker_count == worker_count and has_share and not is_moving

        served = [coroutine, plain, count_messages, check_share]
        if has_shards:
            served += [KEYS.implement(open_key), coroutine_by_key, plain_by_key]
        await nursery.start(node.serve, *served)
        reply(started_at)


def main(number, _other_numbers, has_shards=True):
    trio.run(serve, name_of(number), has_shards)
    reply(time.process_time())


def name_of(number):
    return f"worker{number}@{HOST}"


@asynccontextmanager
async def open_caller():
    """Open a hidden node, as a client is. It also runs the port mapper, so open it first."""
    async with (
        aio.open_node(f"caller@{HOST}", cookie=COOKIE, hidden=True) as node,
        aio.open_barnacle(WORKERS, node),
    ):
        yield node
