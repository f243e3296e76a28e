"""Clusters and keys for the tests of the owner's side of shards."""

from contextlib import asynccontextmanager
from itertools import combinations, count

import pytest
import trio

from barnacle_trio import NodeName, Shards, current_node
from barnacle_trio._calls.shards.placement import place
from barnacle_trio._calls.shards.snapshot import take_snapshot
from barnacle_trio.testing import open_memory_nodes
from tests.support.few_shards import few_shards

A, B, C = "a@memory", "b@memory", "c@memory"
TENANTS = Shards("tenants", str)


@pytest.fixture
def cheap_shards():
    with few_shards():
        yield


@asynccontextmanager
async def open_mesh(*names):
    """Yield a nursery and connected nodes. The nursery is cancelled at the end."""
    async with open_memory_nodes(*names) as nodes, trio.open_nursery() as nursery:
        for one, other in combinations(nodes, 2):
            await one.connect(other.name)
        yield nursery, *nodes
        nursery.cancel_scope.cancel()


def keys_of(owner, among, shards=TENANTS):
    """Yield keys that ``owner`` gets among these workers. The first ones differ in their shards."""
    placement = place(shards.name, tuple(sorted(map(NodeName, among))))
    seen = set()
    for number in count():
        key = f"key{number}"
        shard = shards._keys.shard_of(key)
        if placement[shard] == owner and (shard not in seen or number > 1000):
            seen.add(shard)
            yield key


def key_of(owner, among, shards=TENANTS):
    return next(keys_of(owner, among, shards))


def neighbours_of(owner, among, shards=TENANTS):
    """Return two keys of one shard that ``owner`` gets among these workers."""
    keys = keys_of(owner, among, shards)
    first = next(keys)
    shard_of = shards._keys.shard_of
    return first, next(key for key in keys if shard_of(key) == shard_of(first))


def snapshot(node, shards=TENANTS):
    return take_snapshot(node._runtime.shard_owners[shards.name])


class Journal(list):
    """Records each step of a key's block as ``(step, key, node)``."""

    def add(self, step, key):
        self.append((step, key, current_node().name))

    def steps(self):
        return [(step, node) for step, _key, node in self]

    @asynccontextmanager
    async def block(self, key):
        self.add("enter", key)
        try:
            yield [key]
        except trio.Cancelled:
            self.add("cancelled", key)
            raise
        self.add("exit", key)
