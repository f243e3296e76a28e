"""What type checkers must infer of calls by key. Each line with "error" must be reported."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import assert_type

from barnacle_trio import Node, Shards, remote

TENANTS = Shards("tenants", str)


@remote(shards=TENANTS, raises=KeyError)
async def hit(tenant: str, amount: int = 1) -> int:
    raise NotImplementedError


@remote(shards=TENANTS)
async def watch(tenant: str) -> AsyncIterator[float]:
    yield 1.0


@remote(shards=TENANTS)  # error
def by_number(tenant: int) -> None:
    raise NotImplementedError


@remote(shards=TENANTS)  # error
def without_key() -> None:
    raise NotImplementedError


@remote(covers=TENANTS)
def active() -> int:
    raise NotImplementedError


@asynccontextmanager
async def open_counter(tenant: str) -> AsyncIterator[list[int]]:
    yield []


async def main(node: Node) -> None:
    await node.serve(TENANTS.implement(open_counter), hit, active)
    assert_type(await node.run(hit.options(timeout=1), "acme", amount=2), int)
    await node.run(hit, 7)  # error
    async with node.stream(watch, "acme") as items:
        assert_type(await anext(items), float)
    async with node.run_many(hit, ["acme"]) as done:
        assert_type((await anext(done)).result, int)
