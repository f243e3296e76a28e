"""A cordon moves singletons and shards, and leaves lock blocks alone."""

from collections import Counter
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from barnacle_trio import current_node, remote
from tests.calls.shards.keyed_cluster import TENANTS, key_of, open_cluster, where


async def test_singleton_moves_and_stays_away_until_uncordon(autojump_clock):
    running = []

    async def lead(name):
        running.append(name)
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(1)
            running.remove(name)

    async with open_cluster() as cluster:
        a = await cluster.node("a", [], member=True)
        b = await cluster.node("b", [a], member=True)
        for node in a, b:
            cluster.nursery.start_soon(node.run_singleton, "boss", partial(lead, node.name))
            await trio.sleep(2)
        assert running == [a.name]

        assert await a.cordon()
        assert a.name not in running
        await trio.sleep(1)
        assert running == [b.name]

        assert await b.cordon()
        await trio.sleep(60)
        assert running == []
        await a.uncordon()
        await trio.sleep(1)
        assert running == [a.name]


async def test_singleton_that_cordons_its_node_is_cancelled(autojump_clock):
    events = []

    async def lead():
        try:
            await node.cordon()
            events.append("returned")
        finally:
            events.append("ended")

    async with open_cluster() as cluster:
        node = await cluster.node("a", [], member=True)
        cluster.nursery.start_soon(node.run_singleton, "boss", lead)
        await trio.sleep(60)
        assert events == ["ended"]


async def test_cordoned_node_keeps_and_takes_locks(autojump_clock):
    async with open_cluster() as cluster:
        a = await cluster.node("a", [])
        b = await cluster.node("b", [a])
        async with a.lock("first"):
            assert await a.cordon()
            await trio.sleep(60)
            async with a.lock("second"), b.lock("first", wait=False) as is_held:
                assert not is_held


@pytest.mark.slow
async def test_shards_move_and_return_without_a_lost_update(autojump_clock):
    stored, sent, open_on = Counter(), Counter(), {}

    @asynccontextmanager
    async def open_counter(tenant):
        assert tenant not in open_on
        open_on[tenant] = current_node().name
        counter = SimpleNamespace(value=stored[tenant])
        yield counter
        await trio.sleep(0.1)
        stored[tenant] = counter.value
        del open_on[tenant]

    counters = TENANTS.implement(open_counter)

    @remote(shards=TENANTS)
    async def hit(tenant: str) -> int:
        await trio.sleep(0.2)
        counters[tenant].value += 1
        return counters[tenant].value

    async def keep_calling(tenant):
        while True:
            sent[tenant] += 1
            assert await caller.run(hit.options(timeout=5), tenant) == sent[tenant]

    async with open_cluster() as cluster:
        a = await cluster.worker("a", counters, hit)
        b = await cluster.worker("b", counters, hit)
        caller = await cluster.caller()
        for tenant in key_of(a, b), key_of(b, a):
            cluster.nursery.start_soon(keep_calling, tenant)
        await trio.sleep(1.1)

        assert await a.cordon()
        assert a.name not in open_on.values()
        await trio.sleep(6)
        assert list(open_on.values()) == [b.name] * 2
        await a.uncordon()
        await trio.sleep(6)
        assert sorted(open_on.values()) == [a.name, b.name]


@pytest.mark.slow
async def test_call_by_key_names_the_cordon_of_the_last_worker(autojump_clock):
    async with open_cluster() as cluster:
        worker = await cluster.worker("a", where)
        caller = await cluster.caller()
        assert await worker.cordon()
        with pytest.raises(TimeoutError, match="cordoned"):
            await caller.run(where.options(timeout=5), "acme")
        await worker.uncordon()
        assert await caller.run(where.options(timeout=5), "acme") == worker.name
