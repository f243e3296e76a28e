"""Blocks, tasks and lists of keys run on the loop of an asyncio program."""

import asyncio
import signal
from contextlib import asynccontextmanager, contextmanager

import pytest

from barnacle_trio import RemoteError, current_node, remote
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop
from tests.calls.shards.owners import TENANTS, A, B, cheap_shards, key_of

__all__ = ["cheap_shards"]
pytestmark = pytest.mark.usefixtures("cheap_shards")


@remote(shards=TENANTS)
async def where(key: str) -> str:
    await asyncio.sleep(0)
    return current_node().name


@asynccontextmanager
async def running(coroutine):
    task = asyncio.create_task(coroutine)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled() or task.result() is None


def logged_block(steps):
    @asynccontextmanager
    async def open_key(key):
        name = current_node().name
        async with asyncio.TaskGroup():
            steps.put_nowait(("enter", name))
            try:
                yield name
                await asyncio.sleep(0.01)
                steps.put_nowait(("save", name))
            finally:
                await asyncio.sleep(0.01)
                steps.put_nowait(("close", name))

    return open_key


async def take(steps, count):
    return [await steps.get() for _ in range(count)]


@in_loop
async def test_block_moves_and_is_cancelled_with_its_server():
    steps = asyncio.Queue()
    key = key_of(B, [A, B])
    states = TENANTS.implement(logged_block(steps))

    async def read(key):
        return states[key]

    async with open_memory_nodes(A, B) as (a, b):
        await a.connect(B)
        async with running(a.serve(states, where.implement(read))):
            assert await b.run(where, key) == A
            async with running(b.serve(states, where.implement(read))):
                assert await take(steps, 3) == [("enter", A), ("save", A), ("close", A)]
                assert await a.run(where, key) == B

            assert [steps.get_nowait(), steps.get_nowait()] == [("enter", B), ("close", B)]
            assert await b.run(where, key) == A


@in_loop
async def test_drain_on_signal_runs_the_exits():
    steps = asyncio.Queue()

    async def list_keys():
        await asyncio.sleep(0)
        return ["acme"]

    async def stop_when_open():
        await steps.get()
        signal.raise_signal(signal.SIGTERM)

    async with open_memory_nodes(A) as (a,), running(stop_when_open()):
        async with a.drain_on_signal():
            await a.serve(TENANTS.implement(logged_block(steps), keys=list_keys))
        assert [steps.get_nowait(), steps.get_nowait()] == [("save", A), ("close", A)]


@in_loop
async def test_failed_entry_fails_the_call_and_a_plain_block_exits():
    errors = [LookupError("no such tenant")]
    saved = []

    @contextmanager
    def open_key(key):
        if errors:
            raise errors.pop()
        yield
        saved.append(key)

    async with open_memory_nodes(A) as (a,), running(a.serve(TENANTS.implement(open_key), where)):
        with pytest.raises(RemoteError, match="no such tenant"):
            await a.run(where, "acme")
        assert await a.run(where, "acme") == A
        await a.cordon()
        assert saved == ["acme"]


@pytest.mark.parametrize("is_lambda", [False, True])
@in_loop
async def test_task_restarts_and_cleans_up_before_it_moves(is_lambda):
    steps = asyncio.Queue()
    errors = [OSError("the feed is down")]
    keys = [key_of(B, [A, B])]

    async def poll(key):
        if errors:
            raise errors.pop()
        steps.put_nowait(("start", current_node().name))
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.02)
            steps.put_nowait(("end", current_node().name))

    task = (lambda key: poll(key)) if is_lambda else poll
    async with open_memory_nodes(A, B) as (a, b):
        await a.connect(B)
        async with running(a.run_sharded(TENANTS, task, keys)):
            assert await steps.get() == ("start", A)
            async with running(b.run_sharded(TENANTS, task, keys)):
                assert await take(steps, 2) == [("end", A), ("start", B)]
            assert steps.get_nowait() == ("end", B)
