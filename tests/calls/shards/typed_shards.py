"""What type checkers must infer. Nothing here runs. Each line with "error" must be reported."""

from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from typing import assert_type

from barnacle_trio import Node, OpenKeys, Shards, remote

TENANTS = Shards("tenants", str)
ROOMS = Shards("rooms", tuple[str, int], concurrency=2)
assert_type(TENANTS, Shards[str])
assert_type(ROOMS, Shards[tuple[str, int]])


@asynccontextmanager
async def open_counter(tenant: str) -> AsyncIterator[list[int]]:
    yield [len(tenant)]


@contextmanager
def open_room(room: tuple[str, int]) -> Iterator[set[str]]:
    yield {room[0]}


async def poll(tenant: str) -> None:
    raise NotImplementedError


async def list_tenants() -> list[str]:
    return ["acme"]


def list_numbers() -> list[int]:
    return [1]


counters = TENANTS.implement(open_counter, keys=list_tenants)
rooms = ROOMS.implement(open_room, keys=[("lobby", 1)])
assert_type(counters, OpenKeys[str, list[int]])
assert_type(counters["acme"], list[int])
assert_type(rooms["lobby", 1], set[str])
as_mapping: Mapping[str, list[int]] = counters

counters[1]  # error
counters["acme"] = [1]  # error
counters["acme"].add(1)  # error
TENANTS.implement(open_room)  # error
TENANTS.implement(poll)  # error
TENANTS.implement(open_counter, keys=list_numbers)  # error


@remote(shards=TENANTS)
async def hit(tenant: str) -> int:
    return counters[tenant][0]


async def main(node: Node) -> None:
    await node.serve(counters, rooms, hit)
    await node.run_sharded(TENANTS, poll, list_tenants)
    await node.run_sharded(TENANTS, print, ["acme"])
    await node.run_sharded(ROOMS, poll, [("lobby", 1)])  # error
    await node.run_sharded(TENANTS, poll, list_numbers)  # error
