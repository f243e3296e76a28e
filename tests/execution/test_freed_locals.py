"""The local variables of a served async function are freed when its call ends."""

import asyncio

import pytest
import trio

from barnacle_trio import aio, remote
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop
from tests.support.lifetimes import tracking_resources


@pytest.fixture
def resources():
    with tracking_resources() as resources:
        yield resources


async def test_function_that_sleeps_is_freed(resources, autojump_clock, nodes, nursery):
    """Only some versions of Python create the cycle, such as 3.12.1 and 3.13.0."""
    caller, server = nodes

    @remote
    async def work() -> None:
        _resource = resources.create()
        await trio.sleep(1)

    await nursery.start(server.serve, work)
    for _ in range(3):
        await caller.run(work.options(node=server.name))
    assert resources.alive_at_creation == [0, 0, 0]


@in_loop
async def test_asyncio_handler_that_raises_is_freed(resources):
    async def handle(_request):
        _resource = resources.create()
        raise ValueError("one bad input")

    async with open_memory_nodes("w@h") as (node,), asyncio.TaskGroup() as tasks:
        serving = tasks.create_task(
            node.serve_process("handler", aio.in_asyncio(handle), reply_errors=True)
        )
        await node.wait_for_process(("handler", node.name))
        for _ in range(3):
            await node.call(("handler", node.name), None)
        serving.cancel()
    assert resources.alive_at_creation == [0, 0, 0]
