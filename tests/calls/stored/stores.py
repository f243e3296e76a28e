"""Stores of each kind for tests, and a small cluster of in-memory nodes on one of them."""

import sqlite3
from contextlib import asynccontextmanager, closing
from uuid import uuid7

import trio

from barnacle_trio._calls.stored.databases.urls import parse_store
from barnacle_trio._node.node import runtime_of
from barnacle_trio.testing import MemoryNetwork
from tests.support.few_shards import few_shards

SHARD_COUNT = 16


async def create_store(url):
    with closing(await parse_store(url).connect(may_create=True)) as connection:
        await connection.create(uuid7().bytes)
    return url


class SqliteStore:
    def __init__(self, path):
        self.path = path
        self.url = f"sqlite:{path}"

    async def execute(self, statement):
        def run():
            with closing(sqlite3.connect(self.path, autocommit=True)) as connection:
                return connection.execute(statement).fetchall()

        return await trio.to_thread.run_sync(run)


class PostgresStore:
    def __init__(self, server):
        self.server = server
        self.url = server.dsn()

    async def execute(self, statement):
        return await self.server.execute(statement)


class Cluster:
    """Without a ``url``, the nodes have the network's store."""

    def __init__(self, nursery, url):
        self.nursery = nursery
        self.url = url
        self.network = MemoryNetwork()
        self.workers = []
        self._scopes = {}

    async def _run_node(self, name, options, *, task_status):
        with trio.CancelScope() as scope:
            async with (
                self.network.open_node(name, **options) as node,
                trio.open_nursery() as tasks,
            ):
                self._scopes[node] = scope, trio.Event()
                task_status.started((node, tasks))
                await trio.sleep_forever()
        self._scopes[node][1].set()

    async def node(self, name, peers=(), served=(), **options):
        name = name if "@" in name else f"{name}@memory"
        options = {"store": self.url, **options}
        node, tasks = await self.nursery.start(self._run_node, name, options)
        for peer in peers:
            await node.connect(peer.name)
        if served:
            await tasks.start(node.serve, *served)
        return node

    async def worker(self, name, *served, peers=None, **options):
        """Start a worker, by default with connections to the others."""
        node = await self.node(name, self.workers if peers is None else peers, served, **options)
        self.workers.append(node)
        return node

    async def caller(self, name="caller", peers=None):
        return await self.node(name, self.workers if peers is None else peers, hidden=True)

    async def stop(self, node):
        """End a worker without a drain."""
        self.workers.remove(node)
        scope, ended = self._scopes[node]
        scope.cancel()
        await ended.wait()

    async def settle(self, stored, *workers):
        """Wait until some workers, by default all, have divided the shards among themselves."""
        workers = workers or self.workers
        owners = [runtime_of(worker).shard_owners[stored.name] for worker in workers]

        def is_settled(owner):
            chosen = {i for i, name in enumerate(owner.view.placement) if name == owner._host.name}
            return len(owner.view.workers) == len(workers) and owner.served == chosen

        with trio.fail_after(60):
            while not all(map(is_settled, owners)):  # noqa: ASYNC110
                await trio.sleep(0.001)


@asynccontextmanager
async def open_cluster(store=None):
    with few_shards(SHARD_COUNT):
        async with trio.open_nursery() as nursery:
            yield Cluster(nursery, None if store is None else store.url)
            nursery.cancel_scope.cancel()
