"""Remote functions for the tests, and a small cluster that serves them."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from decimal import Decimal

import trio

from barnacle_trio import remote
from barnacle_trio.testing import open_memory_nodes

CALLER = "caller@h"
ONE = "one@h"
TWO = "two@h"


@dataclass
class Order:
    customer: str
    total: Decimal


ORDER = Order("Ann", Decimal(200))


class OutOfStock(Exception):
    def __init__(self, order: Order, missing: int):
        super().__init__(f"{missing} missing for {order.customer}")
        self.order = order
        self.missing = missing


@remote(raises=(OutOfStock,))
def discount(order: Order, *, percent: int = 10) -> Order:
    if percent > 100:
        raise OutOfStock(order, percent)
    return Order(order.customer, order.total * (100 - percent) / 100)


@remote
async def nap(seconds: float) -> float:
    await trio.sleep(seconds)
    return seconds


@remote
async def tokens(text: str, *, pause: float = 0) -> AsyncIterator[str]:
    for word in text.split():
        await trio.sleep(pause)
        yield word


@remote(raises=OutOfStock)
def split(order: Order, parts: int) -> Iterator[Order]:
    for _ in range(parts):
        yield Order(order.customer, order.total / parts)
    raise OutOfStock(order, 1)


@asynccontextmanager
async def open_cluster(*functions, workers=(ONE,)):
    """Yield a calling node, and the nodes that serve the functions."""
    async with open_memory_nodes(CALLER, *workers) as nodes, trio.open_nursery() as nursery:
        for node in nodes[1:]:
            await nursery.start(node.serve, *functions)
            await nodes[0].connect(node.name)
        yield nodes
        nursery.cancel_scope.cancel()


async def read(node, function, *args, **kwargs):
    async with node.stream(function, *args, **kwargs) as items:
        return [item async for item in items]
