"""`Node.workers` lists the nodes that serve a function."""

import pytest
import trio

from barnacle_trio import ConfigurationError
from tests.calls.remote.shop import CALLER, ONE, TWO, discount, nap, open_cluster, tokens


async def test_workers_are_sorted_and_listed_once(autojump_clock):
    async with open_cluster(nap, tokens, workers=(TWO, ONE)) as (caller, _two, one):
        assert await caller.workers(nap) == [ONE, TWO]
        assert await caller.workers(tokens.options(node=TWO)) == [ONE, TWO]
        assert await caller.workers(discount) == []
        assert await one.workers(nap) == [ONE]  # It is not connected to the other worker.

        await caller.disconnect(ONE)
        assert await caller.workers(nap) == [TWO]


async def test_draining_worker_is_not_listed(autojump_clock):
    async with (
        open_cluster(nap, tokens, workers=(ONE, TWO)) as (caller, one, _two),
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(caller.run, nap.options(node=ONE), 5)
        await trio.sleep(1)
        nursery.start_soon(one.drain, 20)
        await trio.sleep(1)

        assert one.status().peers[CALLER].condition == "up"
        assert await caller.workers(nap) == await caller.workers(tokens) == [TWO]
        assert await one.workers(nap) == []


async def test_workers_needs_remote_function(autojump_clock):
    async with open_cluster(nap) as (caller, _worker):
        with pytest.raises(ConfigurationError, match=r"workers\(\) expects .* @remote"):
            await caller.workers("nap")
