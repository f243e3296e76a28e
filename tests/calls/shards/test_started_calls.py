"""A call by key that has started runs to its end."""

import asyncio
from contextlib import suppress

import pytest
import trio

from barnacle_trio import Shards, current_node, remote
from barnacle_trio.testing import MemoryNetwork, open_memory_nodes
from tests.calls.shards.owners import TENANTS, A, B, Journal, cheap_shards, open_mesh

__all__ = ["cheap_shards"]
pytestmark = pytest.mark.usefixtures("cheap_shards")


def recorder(steps, shards=TENANTS, **options):
    @remote(shards=shards, name="work", **options)
    async def work(key: str, label: str = "first", seconds: float = 30) -> None:
        steps.append(f"{label} starts")
        await trio.sleep(seconds)
        steps.append(f"{label} ends")

    return work


async def call_until_closed(node, function):
    with pytest.raises(trio.ClosedResourceError):
        await node.run(function, "acme")


@pytest.mark.parametrize("how", ["timeout", "cancellation", "run_many", "exit"])
async def test_caller_that_gives_up_does_not_halve_its_call(autojump_clock, how):
    steps = []
    work = recorder(steps)
    network = MemoryNetwork()
    async with network.open_node(A) as worker, trio.open_nursery() as nursery:
        await nursery.start(worker.serve, work)
        await trio.sleep(1)
        async with network.open_node(B, hidden=True) as caller:
            await caller.connect(A)
            with suppress(TimeoutError), trio.move_on_after(5):
                if how == "exit":
                    nursery.start_soon(call_until_closed, caller, work)
                    await trio.sleep_forever()
                elif how == "run_many":
                    async with caller.run_many(work, ["acme"]) as done:
                        await anext(done)
                else:
                    timeout = 2 if how == "timeout" else 100
                    await caller.run(work.options(timeout=timeout), "acme")
            if how != "exit":
                await caller.run(work, "acme", "second", 0)
        if how == "exit":
            await worker.run(work, "acme", "second", 0)
        nursery.cancel_scope.cancel()
    assert steps == ["first starts", "first ends", "second starts", "second ends"]


async def test_hung_call_is_cancelled_after_a_minute_and_its_key_loads_again(
    autojump_clock, caplog
):
    steps, journal = [], Journal()
    work = recorder(steps)
    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, TENANTS.implement(journal.block), work)
        with pytest.raises(TimeoutError):
            await a.run(work.options(timeout=5), "acme", "hung", 1e6)
        gave_up_at = trio.current_time()
        await a.run(work, "acme", "next", 0)
        assert trio.current_time() - gave_up_at == pytest.approx(60, abs=0.1)
        assert journal.steps() == [("enter", A), ("exit", A), ("enter", A)]
    assert steps == ["hung starts", "next starts", "next ends"]
    assert "a call for the key 'acme' has not ended 60 s after its caller gave up" in caplog.text


async def test_higher_concurrency_cancels_a_call_with_its_caller(autojump_clock):
    shards = Shards("polls", str, concurrency=2)
    steps, journal = [], Journal()
    work = recorder(steps, shards)
    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, shards.implement(journal.block), work)
        with pytest.raises(TimeoutError):
            await a.run(work.options(timeout=5), "acme", "poll", 10)
        await trio.sleep(70)
        assert (steps, journal.steps()) == (["poll starts"], [("enter", A)])


async def test_abandoned_call_waits_for_its_slot_after_a_nested_call(autojump_clock):
    running, overlaps = set(), []

    @remote(name="look_up")
    async def look_up() -> None:
        await trio.sleep(2)

    @remote(shards=TENANTS, name="save", max_concurrent=1)
    async def save(key: str) -> None:
        if key == "nested":
            await current_node().run(look_up)
        overlaps.extend(running)
        running.add(key)
        await trio.sleep(5)
        running.remove(key)

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, save, look_up)
        await trio.sleep(1)
        with pytest.raises(TimeoutError):
            await a.run(save.options(timeout=1), "nested")
        await a.run(save, "other")
        await trio.sleep(20)
    assert not overlaps


async def test_hanging_keys_leave_the_default_slots_to_others(autojump_clock):
    work = recorder([])

    async def hang(key):
        with pytest.raises(TimeoutError):
            await a.run(work.options(timeout=1), key, "hung", 1e6)

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, work)
        for number in range(150):
            nursery.start_soon(hang, f"key{number}")
            await trio.sleep(0.1)
        await a.run(work.options(timeout=0.1), "healthy", "quick", 0)

        await trio.sleep(70)
        assert a._runtime.function_statistics.served["work"].worker.slots == 100


async def test_abandoned_nested_call_may_call_the_key_of_its_former_caller(autojump_clock):
    steps = []
    work = recorder(steps)

    @remote(shards=TENANTS, name="inner")
    async def inner(key: str, caller: str) -> None:
        await trio.sleep(2)
        await current_node().run(work, caller, "back", 0)

    @remote(shards=TENANTS, name="outer")
    async def outer(key: str) -> None:
        with suppress(TimeoutError):
            await current_node().run(inner.options(timeout=1), "globex", key)
        await trio.sleep(5)

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, work, inner, outer)
        await a.run(outer, "acme")
        await trio.sleep(1)
    assert steps == ["back starts", "back ends"]


async def test_cancelling_serve_cancels_an_abandoned_call(autojump_clock):
    work = recorder([])
    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, work)
        with pytest.raises(TimeoutError):
            await a.run(work.options(timeout=5), "acme", "hung", 1e6)
        gave_up_at = trio.current_time()
    assert trio.current_time() - gave_up_at < 1


@pytest.mark.real_time
def test_cancelled_caller_on_asyncio_does_not_halve_its_call():
    steps = []

    async def main():
        has_started, may_end = asyncio.Event(), asyncio.Event()

        @remote(shards=TENANTS, name="work")
        async def work(key: str) -> None:
            has_started.set()
            await may_end.wait()
            steps.append(key)

        async with open_memory_nodes(A) as (node,):
            serving = asyncio.create_task(node.serve(work))
            first = asyncio.ensure_future(node.run(work, "acme"))
            await has_started.wait()
            first.cancel()
            # This follows the cancellation to the worker.
            has_started.clear()
            other = asyncio.ensure_future(node.run(work, "globex"))
            await has_started.wait()
            may_end.set()
            await asyncio.gather(other, node.run(work, "acme"))
        await asyncio.gather(serving, return_exceptions=True)

    asyncio.run(main())
    assert sorted(steps) == ["acme", "acme", "globex"]
