"""The worker of `stored-features`. Its states are shopping carts, with nested records."""

from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal

import trio

from barnacle_trio import Stored, call_soon, open_node, remote
from tests.benchmarks.compare.programs import COOKIE, reply


@dataclass
class Item:
    article: str
    price: Decimal
    added_at: datetime
    tags: list[str]


@dataclass
class Cart:
    edits: int = 0
    items: list[Item] = field(default_factory=list)


carts = Stored("carts", str, Cart)
# These two are only scanned.
few = Stored("few", int, Cart)
many = Stored("many", int, Cart)


def create_cart(size):
    now = datetime.now(UTC)
    return Cart(0, [Item(f"article {n}", Decimal(n) / 4, now, ["sale"]) for n in range(size)])


@remote
async def plain(key: str) -> int:
    return 1


@remote(shards=carts)
async def fill(key: str, size: int) -> None:
    carts[key] = create_cart(size)


@remote(shards=carts)
async def write(key: str) -> int:
    carts[key].edits += 1
    return carts[key].edits


@remote(shards=carts)
async def read(key: str) -> int:
    return len(carts[key].items)


@remote(shards=carts)
async def plan_write(key: str, target: str) -> None:
    call_soon(write, target)


@remote(shards=few)
async def add_to_few(key: int) -> None:
    few[key] = create_cart(1)


@remote(shards=many)
async def add_to_many(key: int) -> None:
    many[key] = create_cart(1)


async def serve(name, store):
    async with open_node(name, cookie=COOKIE, store=store) as node, trio.open_nursery() as nursery:
        served = plain, fill, write, read, plan_write, add_to_few, add_to_many
        await nursery.start(node.serve, *served)
        reply()


def main(name, store):
    trio.run(serve, name, store)
