"""The list of workers and the counts of streams say what has really happened."""

from collections.abc import AsyncIterator

import pytest
import trio

from barnacle_trio import ProcessDown, open_barnacle, remote
from barnacle_trio.testing import open_memory_nodes
from tests.calls.remote.shop import CALLER, ONE, TWO, nap


@remote
async def ticks() -> AsyncIterator[int]:
    yield 1
    await trio.sleep_forever()


async def test_workers_waits_for_slow_discovery(autojump_clock):
    async def discover(_local):
        await trio.sleep(5)
        return [ONE, TWO]

    async with (
        open_memory_nodes(CALLER, ONE, TWO) as (caller, *workers),
        trio.open_nursery() as nursery,
    ):
        for worker in workers:
            await nursery.start(worker.serve, nap)
        async with open_barnacle(discover, caller):
            assert await caller.workers(nap) == [ONE, TWO]
        nursery.cancel_scope.cancel()


async def test_cut_stream_counts_as_failed(autojump_clock):
    async with open_memory_nodes(CALLER, ONE) as (reader, worker):
        await reader.connect(ONE)
        for _ in range(20):  # Trio cancels the generator and its job in a random order.
            async with trio.open_nursery() as outer:
                serving = await outer.start(hold_nursery)
                await serving.start(worker.serve, ticks)
                async with reader.stream(ticks) as items:
                    assert await anext(items) == 1
                    await trio.sleep(1)
                    serving.cancel_scope.cancel()
                    with pytest.raises(ProcessDown):
                        await anext(items)

        counts = worker.status().processes.jobs["remote-stream:ticks"]
        assert (counts.done, counts.failed) == (0, 20)


async def hold_nursery(task_status):
    async with trio.open_nursery() as nursery:
        task_status.started(nursery)
        await trio.sleep_forever()
