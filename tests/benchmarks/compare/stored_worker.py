"""barnacle-trio's side of `stored`: the functions, a worker, and a program with many watchers."""

import logging
import os
import time
from dataclasses import dataclass

import trio

from barnacle_trio import (
    Stored,
    call_later,
    call_soon,
    local_epmd,
    open_barnacle,
    open_client_node,
    open_node,
    remote,
)
from tests.benchmarks.compare.programs import COOKIE, HOST, reply

# The benchmark kills workers on purpose.
logging.getLogger("barnacle_trio").setLevel(logging.ERROR)


@dataclass
class Document:
    edits: int
    lines: list[str]


counters = Stored("counters", str, int)
documents = Stored("documents", str, Document)
delays = Stored("delays", str, float)


@remote(shards=counters)
async def write(key: str) -> int:
    counters[key] = counters.get(key, 0) + 1
    return counters[key]


@remote(shards=counters)
async def read(key: str) -> int:
    return counters.get(key, 0)


@remote(shards=counters)
def plain_write(key: str) -> int:
    counters[key] = counters.get(key, 0) + 1
    return counters[key]


@remote(shards=counters)
def plain_read(key: str) -> int:
    return counters.get(key, 0)


@remote(shards=counters)
async def owner(key: str) -> int:
    counters[key] = counters.get(key, 0) + 1
    return os.getpid()


@remote(shards=documents)
async def write_document(key: str) -> int:
    if key not in documents:  # It has 100 KB that cannot be compressed much.
        documents[key] = Document(0, [os.urandom(48).hex() for _ in range(1000)])
    documents[key].edits += 1
    return documents[key].edits


@remote(shards=documents)
async def read_document(key: str) -> int:
    return documents[key].edits


@remote(shards=counters)
async def plan_writes(key: str, targets: list[str]) -> None:
    for target in targets:
        call_soon(write, target)


@remote(shards=delays)
async def arrive(key: str, expected_at: float) -> None:
    delays[key] = time.time() - expected_at


@remote(shards=counters)
async def plan_arrival(key: str, target: str, sent_at: float) -> None:
    call_soon(arrive, target, sent_at)


@remote(shards=delays)
async def set_timer(key: str, seconds: float) -> None:
    call_later(seconds, arrive, key, time.time() + seconds)


@remote(shards=delays)
async def get_delay(key: str) -> float | None:
    return delays.get(key)


@remote
def is_settled(worker_count: int) -> bool:
    """Return whether this worker sees so many workers, and owns exactly its share of the shards."""
    raise NotImplementedError


SERVED = (
    *(write, read, plain_write, plain_read, owner, write_document, read_document),
    *(plan_writes, arrive, plan_arrival, set_timer, get_delay),
)


def workers_of(cluster):
    return local_epmd(match=f"{cluster}_worker*")


def name_of(cluster, number):
    return f"{cluster}_worker{number}@{HOST}"


async def serve(cluster, number, store):
    name = name_of(cluster, number)
    async with (
        open_node(name, cookie=COOKIE, store=store) as node,
        open_barnacle(workers_of(cluster), node),
        trio.open_nursery() as nursery,
    ):

        @is_settled.implement
        async def check_shares(worker_count: int) -> bool:
            return all(
                shards.worker_count == worker_count and shards.owned == shards.workers.get(name)
                for shards in node.status().shards
            )

        await nursery.start(node.serve, *SERVED, check_shares)
        reply()


def main(cluster, number, store):
    trio.run(serve, cluster, number, store)


async def watch(cluster, key, count):
    async def keep_watching(*, task_status):
        async with node.stream(counters.watch, key) as states:
            await anext(states)
            task_status.started()
            async for _ in states:
                pass

    async with (
        open_client_node(workers_of(cluster), cookie=COOKIE, host=HOST) as node,
        trio.open_nursery() as nursery,
    ):
        for _ in range(count):
            await nursery.start(keep_watching)
        reply()


def watchers(cluster, key, count):
    trio.run(watch, cluster, key, count)
