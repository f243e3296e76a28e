"""How served functions share an asyncio loop, and how they end with it."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

from barnacle_trio import remote
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop
from tests.calls.remote.shop import read


@asynccontextmanager
async def open_worker(function):
    async with open_memory_nodes("w@h") as (node,), asyncio.TaskGroup() as tasks:
        serving = tasks.create_task(node.serve(function))
        yield node
        serving.cancel()


@in_loop
async def test_generator_that_never_awaits_lets_the_loop_run():
    made = []

    @remote
    async def tokens() -> AsyncIterator[int]:
        for item in range(500):
            time.sleep(0.002)  # noqa: ASYNC251 - it stands for one step of a model
            made.append(item)
            yield item

    async with open_worker(tokens) as node, node.stream(tokens) as items:
        assert await anext(items) == 0
        assert len(made) < 500


@in_loop
async def test_generator_can_yield_inside_its_own_timeout():
    @remote
    async def tokens() -> AsyncIterator[str]:
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                while True:
                    yield "more"
        yield "end"

    async with open_worker(tokens) as node:
        assert (await read(node, tokens))[-1] == "end"


@pytest.mark.parametrize("is_stream", [False, True])
def test_end_of_asyncio_run_cancels_a_function_once(is_stream, caplog):
    started = asyncio.Event()
    cleaned_up = []

    async def work() -> None:
        try:
            started.set()
            await asyncio.Future()
        finally:
            await asyncio.sleep(0.05)
            cleaned_up.append(True)

    async def items() -> AsyncIterator[None]:
        yield await work()

    async def background():
        function = remote(items if is_stream else work)
        async with open_worker(function) as node:
            await (read(node, function) if is_stream else node.run(function))

    async def main():
        task = asyncio.create_task(background())
        await started.wait()
        return task

    assert asyncio.run(main()).cancelled()
    assert cleaned_up
    assert not caplog.records
