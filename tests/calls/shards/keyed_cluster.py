"""A small cluster in memory for the tests of calls by key."""

from contextlib import asynccontextmanager
from itertools import count

import trio

from barnacle_trio import Shards, current_node, remote
from barnacle_trio._calls.shards.placement import place
from barnacle_trio.testing import MemoryNetwork
from tests.support.few_shards import few_shards

TENANTS = Shards("tenants", str)


@remote(shards=TENANTS)
async def where(tenant: str) -> str:
    return str(current_node().name)


def key_of(owner, *others, shards=TENANTS, skip=0):
    """Return a key that belongs to the node ``owner``, if it and ``others`` are the workers."""
    placement = place(shards.name, tuple(sorted(node.name for node in (owner, *others))))
    keys = (f"key {number}" for number in count())
    owned = (key for key in keys if placement[shards._keys.shard_of(key)] == owner.name)
    return [next(owned) for _ in range(skip + 1)][-1]


class Cluster:
    def __init__(self, nursery):
        self.nursery = nursery
        self.network = MemoryNetwork()
        self.workers = []

    async def _run_node(self, name, options, *, task_status):
        async with self.network.open_node(name, **options) as node:
            task_status.started(node)
            await trio.sleep_forever()

    async def node(self, name, peers, **options):
        node = await self.nursery.start(self._run_node, f"{name}@memory", options)
        for peer in peers:
            await node.connect(peer.name)
        return node

    async def worker(self, name, *served, peers=None, **options):
        node = await self.node(name, self.workers if peers is None else peers, **options)
        await self.nursery.start(node.serve, *served)
        self.workers.append(node)
        return node

    async def caller(self, name="caller", peers=None):
        node = await self.node(name, self.workers if peers is None else peers, hidden=True)
        await trio.sleep(1)  # The shards have settled.
        return node


@asynccontextmanager
async def open_cluster():
    with few_shards(16):
        async with trio.open_nursery() as nursery:
            yield Cluster(nursery)
            nursery.cancel_scope.cancel()
