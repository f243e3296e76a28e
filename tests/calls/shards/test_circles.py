"""Calls, entries and exits that wait for each other's keys, and tasks that only seem to."""

import asyncio
import queue
import threading
from contextlib import asynccontextmanager, contextmanager
from contextvars import copy_context

import pytest
import trio

from barnacle_trio import Overloaded, RemoteError, Shards, current_node, remote
from barnacle_trio._calls.shards.circles import SCOPE
from barnacle_trio.blocking import current_client
from barnacle_trio.testing import open_memory_nodes
from tests.calls.shards.owners import TENANTS, A, B, cheap_shards, keys_of, open_mesh
from tests.support.process import until

__all__ = ["cheap_shards"]
pytestmark = pytest.mark.usefixtures("cheap_shards")

OWN_KEY = "one of its callers holds"


@remote(shards=TENANTS)
async def touch(key: str, seconds: float = 0) -> str:
    await trio.sleep(seconds)
    return "done"


@remote
async def relay(key: str) -> str:
    return await current_node().run(touch, key)


@remote(shards=TENANTS)
async def transfer(key: str, to: str, delay: float = 0.01) -> str:
    await trio.sleep(delay)
    try:
        return await current_node().run(touch, to)
    except Overloaded as error:
        return str(error)


async def go_round(node, keys, *arguments):
    results = []

    async def call(key, to):
        results.append(await node.run(transfer, key, to, *arguments))

    async with trio.open_nursery() as calls:
        for key, to in zip(keys, [*keys[1:], keys[0]], strict=True):
            calls.start_soon(call, key, to)
    return sorted(results)


@asynccontextmanager
async def with_nursery(_key):
    async with trio.open_nursery() as tasks:
        yield tasks
        tasks.cancel_scope.cancel()


@pytest.mark.parametrize("size", [2, 3, 10])
async def test_one_call_of_a_circle_is_refused(autojump_clock, size):
    async with open_mesh(A, B) as (nursery, a, b):
        for node in (a, b):
            await nursery.start(node.serve, touch, transfer)
        await trio.sleep(1)
        with trio.fail_after(1):
            *others, refused = await go_round(a, [f"key{number}" for number in range(size)])
        assert others == ["done"] * (size - 1)
        assert refused.startswith("touch() was refused to end a deadlock")

        await trio.sleep(1)
        assert not a._runtime.groups.scope(SCOPE).names()


async def test_circle_does_not_hold_up_a_hand_over(autojump_clock):
    keys = keys_of(A, [A, B])
    async with open_mesh(A, B) as (nursery, a, b):
        for node in (a, b):
            await nursery.start(node.serve, touch, transfer)
        await trio.sleep(1)

        async def cordon_soon():
            await trio.sleep(0.5)
            await a.cordon(100)

        nursery.start_soon(cordon_soon)
        with trio.fail_after(5):
            done, refused = await go_round(b, [next(keys), next(keys)], 1)
        assert (done, "deadlock" in refused) == ("done", True)


async def test_circle_through_an_entry_and_another_shards_is_refused(autojump_clock):
    others = Shards("others", str)

    @asynccontextmanager
    async def open_other(key):
        yield await current_node().run(touch, key)

    @remote(shards=others, name="read")
    async def read(key: str) -> None:
        pass

    @remote(shards=TENANTS, name="begin")
    async def begin(key: str) -> None:
        await current_node().run(read, key)

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, others.implement(open_other), touch, read, begin)
        with trio.fail_after(2), pytest.raises(RemoteError, match="deadlock"):
            await a.run(begin, "acme")


@pytest.mark.slow
async def test_long_waits_without_a_circle_end_by_themselves(autojump_clock):
    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, touch, transfer)
        nursery.start_soon(a.run, touch, "slow", 1000)
        await trio.sleep(1)
        nursery.start_soon(a.run, transfer, "middle", "slow")
        await trio.sleep(1)
        assert await a.run(transfer, "first", "middle") == "done"


@pytest.mark.parametrize("way", ["direct", "nursery", "relay", "run_many"])
async def test_call_that_waits_for_its_own_key_fails_at_once(autojump_clock, way):
    @remote(shards=TENANTS, name="outer")
    async def outer(key: str) -> str:
        async def call():
            with pytest.raises(RemoteError, match=OWN_KEY):
                await node.run(relay if way == "relay" else touch, key)

        node = current_node()
        await trio.sleep(0.1)
        if way == "nursery":
            async with trio.open_nursery() as nursery:
                nursery.start_soon(call)
        elif way == "run_many":
            async with node.run_many(touch, [key]) as done:
                with pytest.raises(RemoteError, match=OWN_KEY):
                    _ = (await anext(done)).result
        else:
            await call()
        return "refused"

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, outer, touch, relay)
        assert await a.run(outer.options(timeout=2), "acme") == "refused"


@pytest.mark.parametrize("step", ["entry", "exit"])
async def test_block_that_calls_its_own_key_fails_at_once(autojump_clock, step):
    refusals = []

    async def call_itself(key):
        with pytest.raises(RemoteError, match=OWN_KEY):
            await current_node().run(touch.options(timeout=1), key)
        refusals.append(key)

    @asynccontextmanager
    async def open_key(key):
        if step == "entry":
            await call_itself(key)
        yield
        if step == "exit":
            await call_itself(key)

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, TENANTS.implement(open_key, idle_timeout=1), touch)
        await a.run(touch, "acme")
        await trio.sleep(5)
    assert refusals == ["acme"]


@pytest.mark.parametrize("starter", ["the call", "a function without a key"])
async def test_task_for_which_no_call_waits_may_call_its_key(autojump_clock, starter):
    results = []

    async def timer(node, key):
        results.append(await node.run(touch, key))

    @remote(name="start_timer")
    async def start_timer(key: str) -> None:
        nursery.start_soon(timer, current_node(), key)
        await trio.sleep(1)

    @remote(shards=TENANTS, name="start")
    async def start(key: str) -> None:
        await (start_timer(key) if starter == "the call" else current_node().run(start_timer, key))
        await trio.sleep(90)

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, start, start_timer, touch)
        await a.run(start, "acme")
        await trio.sleep(1)
    assert results == ["done"]


@pytest.mark.real_time
@pytest.mark.parametrize("is_plain", [False, True])
async def test_thread_that_an_entry_has_started_waits_for_its_key(is_plain):
    has_called, results = threading.Event(), queue.SimpleQueue()

    def call(key):
        try:
            results.put(current_client().run(touch, key))
        except Exception as error:
            results.put(error)
            has_called.set()

    @contextmanager
    def open_plain(key):
        threading.Thread(target=copy_context().run, args=(call, key)).start()
        has_called.wait()
        yield

    @asynccontextmanager
    async def open_async(key):
        async with trio.open_nursery() as tasks:
            tasks.start_soon(trio.to_thread.run_sync, call, key)
            await trio.to_thread.run_sync(has_called.wait)
            yield

    states = TENANTS.implement(open_plain if is_plain else open_async, keys=["acme"])
    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states, touch)
        worker = a._runtime.function_statistics.served["touch"].worker
        await until(lambda: worker.held or has_called.is_set())
        has_called.set()
        assert await trio.to_thread.run_sync(results.get) == "done"


async def test_timers_of_blocks_wait_at_their_caller(autojump_clock):
    @asynccontextmanager
    async def open_key(key):
        async with trio.open_nursery() as tasks:
            tasks.start_soon(current_node().run, touch, "total", 100)
            yield

    others = Shards("others", int)
    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, others.implement(open_key, keys=range(20)), touch)
        await trio.sleep(5)
        assert not a._runtime.function_statistics.served["touch"].worker.held


async def test_wait_that_no_task_tree_shows_fails_after_five_minutes(autojump_clock):
    states = TENANTS.implement(with_nursery)

    @remote(shards=TENANTS, name="outer")
    async def outer(key: str) -> None:
        async def call():
            with pytest.raises(Overloaded):
                await current_node().run(touch, key)
            has_failed.set()

        has_failed = trio.Event()
        states[key].start_soon(call)
        await has_failed.wait()

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states, outer, touch)
        await a.run(outer.options(timeout=310), "acme")
        assert trio.current_time() >= 300


@pytest.mark.real_time
def test_asyncio_tells_awaited_tasks_from_timers():
    async def main():
        timers = []

        @remote(shards=TENANTS, name="inner")
        async def inner(key: str) -> str:
            return "done"

        async def call_many(key):
            async with current_node().run_many(inner, [key]) as done:
                return (await anext(done)).result

        @remote(shards=TENANTS, name="outer")
        async def outer(key: str) -> None:
            node = current_node()
            timers.extend(map(asyncio.ensure_future, [node.run(inner, key), call_many(key)]))
            for call in (node.run(inner, key), call_many(key)):
                with pytest.raises(RemoteError, match=OWN_KEY):
                    await asyncio.gather(call)

        async with open_memory_nodes(A) as (node,):
            serving = asyncio.create_task(node.serve(inner, outer))
            await node.run(outer, "acme")
            assert await asyncio.gather(*timers) == ["done", "done"]
        await asyncio.gather(serving, return_exceptions=True)

    asyncio.run(main())
