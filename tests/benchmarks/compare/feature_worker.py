"""The workers of `features`. Each function takes a table of prices, and returns its size."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from barnacle_trio import Shards, local_epmd, open_barnacle, open_node, remote
from tests.benchmarks.compare.programs import COOKIE, HOST, reply

type Prices = dict[str, float]

SHOPS = Shards("shops", str)


@remote
async def plain(prices: Prices) -> int:
    return len(prices)


@remote
async def one_item(prices: Prices) -> AsyncIterator[int]:
    yield len(prices)


@remote(shards=SHOPS)
async def by_key(shop: str, prices: Prices) -> int:
    return len(prices)


@remote(covers=SHOPS)
async def covering(prices: Prices) -> int:
    return len(prices)


@asynccontextmanager
async def open_shop(shop):
    yield shop


def discover_workers():
    return local_epmd(match="worker*")


def name_of(number):
    return f"worker{number}@{HOST}"


async def serve(name):
    async with (
        open_node(name, cookie=COOKIE) as node,
        open_barnacle(discover_workers(), node),
        trio.open_nursery() as nursery,
    ):
        served = SHOPS.implement(open_shop), plain, one_item, by_key, covering
        await nursery.start(node.serve, *served)
        reply()


def main(number):
    trio.run(serve, name_of(number))
