"""barnacle-trio's side of `keys`: the workers and the caller, on Trio and on asyncio."""

import asyncio
import logging
from contextlib import asynccontextmanager
from types import SimpleNamespace

import trio

import barnacle_trio
from barnacle_trio import Shards, aio, current_node, epmd, remote
from tests.benchmarks.compare.clients import OnTrio
from tests.benchmarks.compare.key_callers import EVENT, Event, KeyCaller, Total
from tests.benchmarks.compare.programs import COOKIE, POLL_INTERVAL, reply

ACCOUNTS = Shards("accounts", str)

# The workers start together, so their first dials fail.
logging.getLogger("barnacle_trio").setLevel(logging.ERROR)


@ACCOUNTS.implement
@asynccontextmanager
async def accounts(key):
    yield SimpleNamespace(count=0, amount=0)


@remote(shards=ACCOUNTS)
async def book(key: str, event: Event) -> Total:
    account = accounts[key]
    account.count += 1
    account.amount += event.amount
    return Total(account.count, account.amount)


@remote(shards=ACCOUNTS)
async def peek(key: str) -> int:
    return accounts[key].count


@remote(shards=ACCOUNTS)
async def relay(key: str, other: str, event: Event) -> Total:
    return await current_node().run(book, other, event)


SERVED = (accounts, book, peek, relay)


def names_of(cluster, host, size):
    return [f"{cluster}{number}@{host}" for number in range(size)]


def is_settled(node, size):
    """Return whether a worker sees all others, and owns exactly its share of the shards."""
    return any(
        shards.worker_count == size
        and shards.owned == shards.workers.get(node.name)
        and not (shards.acquiring or shards.releasing)
        for shards in node.status().shards
    )


@asynccontextmanager
async def open_worker(api, names, number):
    async with (
        api.open_node(names[number], cookie=COOKIE) as node,
        api.open_barnacle(epmd(names), node),
    ):
        yield node


async def reply_when_settled(node, size, sleep):
    while not is_settled(node, size):
        await sleep(POLL_INTERVAL)
    reply()


def trio_worker(host, size, number):
    async def serve():
        async with (
            open_worker(barnacle_trio, names_of("trio", host, size), number) as node,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(reply_when_settled, node, size, trio.sleep)
            await node.serve(*SERVED)

    trio.run(serve)


def asyncio_worker(host, size, number):
    async def serve():
        async with open_worker(aio, names_of("asyncio", host, size), number) as node:
            await asyncio.gather(node.serve(*SERVED), reply_when_settled(node, size, asyncio.sleep))

    asyncio.run(serve())


class AsyncioCaller(KeyCaller):
    api = aio

    async def main(self, names):
        async with self.api.open_client_node(epmd(names), cookie=COOKIE) as self.node:
            await self.obey()

    def book(self, key):
        return self.node.run(book, key, EVENT)

    def peek(self, key):
        return self.node.run(peek, key)

    def relay(self, key, other):
        return self.node.run(relay, key, other, EVENT)

    async def in_bulk(self, keys):
        async with self.node.run_many(peek, keys) as done:
            async for job in done:
                assert job.result >= 0


class TrioCaller(OnTrio, AsyncioCaller):
    api = barnacle_trio


def trio_caller(host, size):
    trio.run(TrioCaller().main, names_of("trio", host, size))


def asyncio_caller(host, size):
    asyncio.run(AsyncioCaller().main(names_of("asyncio", host, size)))
