"""Annotations of functions that Python evaluates late."""

from barnacle_trio import remote
from tests.calls.remote.shop import ONE, open_cluster

FORWARD_REFERENCES = """
from dataclasses import dataclass
from typing import ClassVar

@remote
def total(order: Order) -> int:
    raise NotImplementedError

def add_up(order: Order, context: OnlyForTypeCheckers = None) -> int:
    return sum(order.prices)

def double(number, context: OnlyForTypeCheckers = None):
    return 2 * number

served = total.implement(add_up)

@dataclass
class Order:
    prices: list[int]
    registry: ClassVar[OnlyForTypeCheckers]
"""

TYPE_PARAMETERS = """
from __future__ import annotations

@remote
def first[T](items: list[T]) -> T:
    return items[0]
"""


def define(source):
    """Run source code that older versions of Python cannot run as part of this module."""
    names = {"remote": remote, "__name__": __name__}
    exec(source, names)  # noqa: S102
    return names


async def test_forward_references():
    module = define(FORWARD_REFERENCES)
    async with open_cluster(module["served"]) as (caller, worker):
        assert await caller.run(module["total"], module["Order"]([1, 2])) == 3
        with worker.expose({("m", "double"): module["double"]}):
            assert await caller.rpc(ONE, "m", "double", 2) == 4


async def test_type_parameters_with_future_annotations():
    first = define(TYPE_PARAMETERS)["first"]
    async with open_cluster(first) as (caller, _):
        assert await caller.run(first, ["a", "b"]) == "a"
