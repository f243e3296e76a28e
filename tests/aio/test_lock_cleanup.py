"""A node that leaves does not interrupt the cleanup code of a lock's block on asyncio."""

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from barnacle_trio import Atom, PeerUnreachable, aio, epmd
from barnacle_trio._owners.locks import blocks as locks
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop
from tests.support.beam import COOKIE, unique
from tests.support.memory_pairs import A, B

LONG_GRACE = 600  # seconds. A drain that waits for this runs into the timeout of the test.


async def wait_forever():
    await asyncio.Event().wait()


async def lead(node, is_leading, log, *, cleanup=0.3, name="leader"):
    async with node.lock(name):
        try:
            is_leading.set()
            await wait_forever()
        finally:
            await asyncio.sleep(cleanup)
            log.append("saved")


async def run_in_task_groups(function, depth=3):
    """Nest task groups, so that a cancellation needs several passes to reach ``function``."""
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(run_in_task_groups(function, depth - 1) if depth else function())


async def start(function, node, *args, **options):
    is_leading = asyncio.Event()
    task = asyncio.create_task(function(node, is_leading, *args, **options))
    await is_leading.wait()
    return task


@pytest.mark.parametrize("drained", ["node", "barnacle"])
@in_loop
async def test_cancelled_block_finishes_before_the_next_owner_starts(drained):
    log = []

    async def take_over():
        async with b.lock("leader"):
            log.append("next owner")

    async with open_memory_nodes(A, B) as (a, b), aio.open_barnacle(epmd([]), a) as barnacle:
        await a.connect(B)
        leader = await start(lead, a, log)
        successor = asyncio.create_task(take_over())
        leader.cancel()
        await (a if drained == "node" else barnacle).drain(LONG_GRACE)
        await asyncio.wait([leader, successor])

    assert leader.cancelled()
    assert log == ["saved", "next owner"]


@in_loop
async def test_cancelled_block_finishes_while_the_node_closes():
    log = []
    async with open_memory_nodes(A) as (node,):
        leader = await start(lead, node, log)
        leader.cancel()

    await asyncio.wait([leader])
    assert leader.cancelled()
    assert log == ["saved"]


@in_loop
async def test_cleanup_that_outlasts_the_grace_ends_as_cancelled():
    log = []
    async with open_memory_nodes(A) as (node,):
        leader = await start(lead, node, log, cleanup=LONG_GRACE)
        leader.cancel()
        await node.drain(0.2)
        await asyncio.wait([leader])
    assert leader.cancelled()
    assert log == []


@pytest.mark.parametrize("is_withdrawn", [False, True])
@in_loop
async def test_block_that_survives_a_cancellation_is_stopped(is_withdrawn):
    log = []

    async def keep_leading(node, is_leading):
        async with node.lock("leader"):
            with suppress(asyncio.CancelledError):
                is_leading.set()
                await wait_forever()
            try:
                if is_withdrawn:  # as by a timeout
                    await asyncio.sleep(0.1)
                    asyncio.current_task().uncancel()
                await wait_forever()
            finally:
                log.append("stopped")

    async with open_memory_nodes(A) as (node,):
        leader = await start(keep_leading, node)
        leader.cancel()
        await node.drain(LONG_GRACE if is_withdrawn else 0.4)
        await asyncio.gather(leader, return_exceptions=True)
    assert log == ["stopped"]


@pytest.mark.parametrize("outer", ["lock", "singleton"])
@in_loop
async def test_lock_in_a_task_group_of_other_work_is_cancelled_once(outer):
    log = []

    async def supervise(node, is_leading):
        async def run_children():
            await run_in_task_groups(partial(lead, node, is_leading, log))

        if outer == "singleton":
            await node.run_singleton(Atom("job"), aio.in_asyncio(run_children))
        async with node.lock("outer"):
            await run_children()

    async with open_memory_nodes(A, member=True) as (node,):
        task = await start(supervise, node)
        await node.drain(LONG_GRACE)
        task.cancel()
        await asyncio.wait([task])
    assert log == ["saved"]


@in_loop
async def test_block_that_the_drain_cancels_raises():
    log = []
    async with open_memory_nodes(A) as (node,):
        leader = await start(lead, node, log)
        await node.drain(LONG_GRACE)
        with pytest.raises(trio.ClosedResourceError, match="the lock was lost"):
            await leader
    assert log == ["saved"]


@in_loop
async def test_block_that_has_lost_its_lock_can_be_cancelled_while_the_node_is_open():
    log = []
    async with open_memory_nodes(A) as (node,), node.drain_on_signal(LONG_GRACE):
        leader = await start(lead, node, log, cleanup=0)
        drain = asyncio.create_task(node.drain(LONG_GRACE))
        try:
            await wait_forever()
        finally:
            # The node stays open until this block ends, and the lock's error waits for that.
            await asyncio.sleep(1)  # As while a web server finishes its requests.
            assert log == ["saved"]
            leader.cancel()
            await asyncio.wait([leader, drain], timeout=10)
            assert leader.cancelled()


# -- a client loses its last peer ------------------------------------------------------------------


@asynccontextmanager
async def open_worker_and_client():
    async with (
        aio.open_node(unique("worker"), cookie=COOKIE) as worker,
        aio.open_client_node(epmd([worker.name]), cookie=COOKIE) as client,
    ):
        await client.connect(worker.name)
        yield worker, client


@in_loop
async def test_cancelled_block_finishes_while_its_client_loses_the_lock(monkeypatch):
    monkeypatch.setattr(locks, "LOST_LOCK_CLEANUP_TIMEOUT", LONG_GRACE)
    log = []

    async def outlast_the_worker(client, is_leading):
        async with client.lock("leader"):
            try:
                is_leading.set()
                await wait_forever()
            finally:
                await worker.drain()
                await asyncio.sleep(0.3)
                log.append("saved")

    async with open_worker_and_client() as (worker, client):
        leader = await start(outlast_the_worker, client)
        leader.cancel()
        await asyncio.wait([leader])

    assert leader.cancelled()
    assert log == ["saved"]


@in_loop
async def test_lost_lock_in_a_task_group_of_another_is_cancelled_once():
    log = []

    async def supervise(client, is_leading):
        async with client.lock("outer"):
            await run_in_task_groups(partial(lead, client, is_leading, log))

    async with open_worker_and_client() as (worker, client):
        task = await start(supervise, client)
        await worker.drain()
        with pytest.raises(PeerUnreachable, match="has lost the lock"):
            await task
    assert log == ["saved"]


@in_loop
async def test_lost_lock_stops_a_block_that_survived_a_cancellation(monkeypatch):
    monkeypatch.setattr(locks, "LOST_LOCK_CLEANUP_TIMEOUT", 0.2)
    async with open_worker_and_client() as (worker, client):
        leader = await start(lead, client, [], cleanup=LONG_GRACE)
        leader.cancel()
        await worker.drain()
        await asyncio.wait([leader])
    assert leader.cancelled()
