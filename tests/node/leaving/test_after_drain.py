"""Tests of what the methods of a node do right after `drain` has returned."""

import pytest
import trio

from barnacle_trio import ConnectError, open_barnacle
from barnacle_trio.testing import open_memory_nodes

A, B = "a@127.0.0.1", "b@127.0.0.1"


async def echo(request):
    return request


@pytest.mark.parametrize(
    "use",
    [
        pytest.param(lambda node: node.serve_process("echo", echo), id="serve_process"),
        pytest.param(lambda node: node.serve_jobs("echo", echo), id="serve_jobs"),
        pytest.param(lambda node: node.serve_singleton("echo", echo), id="serve_singleton"),
        pytest.param(lambda node: node.lock("x"), id="lock"),
        pytest.param(lambda node: node.open_mailbox(), id="open_mailbox"),
        pytest.param(lambda node: node.expose({}), id="expose"),
        pytest.param(lambda node: node.connect(B), id="connect"),
        pytest.param(lambda node: node.send(("echo", B), 1), id="send"),
        pytest.param(lambda node: node.rpc(B, "m", "f"), id="rpc"),
    ],
)
async def test_use_after_drain_raises(use, autojump_clock):
    async with open_memory_nodes(A, B) as (a, _):
        await a.drain(0)
        drained_at = trio.current_time()

        with pytest.raises(trio.ClosedResourceError):
            await use(a)

        assert trio.current_time() == drained_at


async def test_lock_raises_after_barnacle_drain(autojump_clock):
    async def strategy(_local):
        return []

    async with open_memory_nodes(A) as (a,), open_barnacle(strategy, a) as barnacle:
        await barnacle.drain(0)

        with pytest.raises(trio.ClosedResourceError):
            a.lock("x")


async def test_serve_process_raises_after_drain_in_other_task(autojump_clock):
    async with open_memory_nodes(A) as (a,):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.drain, 0)

        with pytest.raises(trio.ClosedResourceError):
            await a.serve_process("echo", echo)


async def test_running_tasks_can_be_cancelled_after_drain(autojump_clock):
    failures = []

    async def keep_sending():
        while True:
            try:
                await a.send(("echo", B), 1)
            except ConnectError as error:
                failures.append(error)
            await trio.sleep(0.01)

    async with open_memory_nodes(A, B) as (a, _), trio.open_nursery() as nursery:
        nursery.start_soon(keep_sending)
        await a.drain(0)
        await trio.sleep(0.1)
        nursery.cancel_scope.cancel()

    assert failures
