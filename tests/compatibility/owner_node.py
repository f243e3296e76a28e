"""A node that owns locks, a singleton and shards. It connects only when it is told to.

Usage: ``python owner_node.py NAME COOKIE member|hidden``. Each input line is a JSON list with the
name of a `Commands` method and its arguments. Each output line is the JSON result.
"""

import itertools
import json
import math
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

import barnacle_trio
from barnacle_trio import Atom, PeerUnreachable, RemoteError, Shards, open_node, remote

NAME, COOKIE, ROLE = sys.argv[1:]
# Longer than any wait of a test, so a lock never becomes free just because its grant has expired.
FAILURE_TIMEOUT = 120
TENANTS = Shards("tenants", int)
SINGLETON = Atom("leader")


@asynccontextmanager
async def open_tenant(_key):
    yield


tenants = TENANTS.implement(open_tenant)


@remote(name="owner", shards=TENANTS)
async def owner(key: int) -> str:
    assert key in tenants
    return NAME


@remote(name="owner")
async def owner_without_shards(key: int) -> str:
    """What Elixir, Gleam and ``barnacle call`` know of `owner`."""


@remote(name="stream_owner", shards=TENANTS)
async def stream_owner(key: int) -> AsyncIterator[str]:
    assert key in tenants
    yield NAME


@remote(name="visit", shards=TENANTS)
async def visit(key: int, further_keys: list[int]) -> list[str]:
    """Return the owner of each key, by nested calls."""
    if not further_keys:
        return [NAME]
    node = barnacle_trio.current_node()
    return [NAME, *await node.run(visit, further_keys[0], further_keys[1:])]


is_holding, may_return = trio.Event(), trio.Event()


@remote(name="hold", shards=TENANTS)
async def hold(key: int) -> str:
    is_holding.set()
    await may_return.wait()
    return NAME


numbers = itertools.count(1)


@remote(name="next_number", shards=TENANTS)
async def next_number(key: int) -> int:
    return next(numbers)


@remote(name="next_number_in_thread", shards=TENANTS)
def next_number_in_thread(key: int) -> int:
    return next(numbers)


@remote(name="open_keys", covers=TENANTS)
async def open_keys() -> list[int]:
    return sorted(tenants)


@remote(name="worker_name")
async def worker_name() -> str:
    return NAME


class Commands:
    def __init__(self, node, nursery):
        self._node = node
        self._nursery = nursery
        self._releases = {}
        self._lost_locks = []
        self._singleton_starts = 0
        self._hold_results = []

    async def connect(self, peer):
        await self._node.connect(peer)

    async def disconnect(self, peer):
        await self._node.disconnect(peer)

    async def peers(self):
        return sorted(self._node.nodes.value | self._node.hidden_nodes.value)

    # -- Locks -------------------------------------------------------------------------------------

    async def _hold(self, name, *, task_status):
        release = self._releases[repr(name)] = trio.Event()
        try:
            async with self._node.lock(name):
                task_status.started()
                await release.wait()
        except PeerUnreachable:
            self._lost_locks.append(name)

    async def lock(self, name):
        await self._nursery.start(self._hold, name)

    async def unlock(self, name):
        self._releases.pop(repr(name)).set()

    async def is_free(self, name):
        async with self._node.lock(name, wait=False) as is_held:
            return is_held

    async def lost_locks(self):
        return self._lost_locks

    # -- The singleton -----------------------------------------------------------------------------

    async def _lead(self):
        self._singleton_starts += 1
        await trio.sleep_forever()

    async def run_singleton(self):
        self._nursery.start_soon(self._node.run_singleton, SINGLETON, self._lead)

    async def singleton_starts(self):
        return self._singleton_starts

    async def singleton_owner(self):
        """Return the node that runs the singleton, once this node has tried to."""
        singletons = self._node.status().singletons
        return singletons and singletons.listed[0].owner

    async def is_singleton_lock_free(self):
        return await self.is_free((Atom("barnacle_singleton"), SINGLETON))

    # -- Functions ---------------------------------------------------------------------------------

    async def serve(self):
        functions = (tenants, owner, stream_owner, visit, hold, open_keys, worker_name)
        await self._nursery.start(self._node.serve, *functions, next_number, next_number_in_thread)

    async def owners(self, keys):
        async with self._node.run_many(owner, keys) as done:
            results = {job.argument: job.result async for job in done}
        return [results[key] for key in keys]

    async def count_in_two_functions(self, key, count):
        """Make concurrent calls, and return their results in the order of the calls."""
        positions, results = itertools.count(), {}

        async def call():
            position = next(positions)
            results[position] = await self._node.run(functions[position % 3 == 0], key)

        functions = (next_number, next_number_in_thread)
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(call)
        return [results[position] for position in range(count)]

    async def owner_through(self, worker, key):
        return await self._node.run(owner_without_shards.options(node=worker), key)

    async def stream_owner(self, key):
        async with self._node.stream(stream_owner, key) as items:
            return [item async for item in items]

    async def visit(self, key, *further_keys):
        try:
            return await self._node.run(visit, key, list(further_keys))
        except RemoteError as error:
            return str(error)

    async def start_holding(self, key):
        """Start a call that keeps its key busy, until its worker gets `end_holding`."""

        async def call():
            self._hold_results.append(await self._node.run(hold.options(timeout=math.inf), key))

        self._nursery.start_soon(call)

    async def wait_until_holding(self):
        await is_holding.wait()

    async def end_holding(self):
        may_return.set()

    async def hold_results(self):
        return self._hold_results

    async def open_keys(self):
        return await self._node.run_all(open_keys)

    async def worker_name(self, worker=None):
        return await self._node.run(worker_name.options(node=worker))

    async def all_worker_names(self):
        return sorted((await self._node.run_all(worker_name)).values())


async def main():
    options = {ROLE: True, "allow_cordon": True, "failure_timeout": FAILURE_TIMEOUT}
    # A hidden node would otherwise stop when it disconnects its only peer.
    options["allow_minority"] = "hidden" in options
    async with open_node(NAME, cookie=COOKIE, **options) as node, trio.open_nursery() as nursery:
        commands = Commands(node, nursery)
        print(json.dumps(barnacle_trio.__file__))

        async for line in trio.wrap_file(sys.stdin):
            method, *arguments = json.loads(line)
            print(json.dumps(await getattr(commands, method)(*arguments)))
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main)
