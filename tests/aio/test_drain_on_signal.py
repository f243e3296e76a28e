"""Tests of `Node.drain_on_signal` on asyncio. This process sends the signals to itself."""

import asyncio
import signal

import pytest
import trio

from barnacle_trio import PeerUnreachable, aio, remote
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop
from tests.node.leaving.test_drain_on_signal import Announcer
from tests.support.memory_pairs import A, B

C = "c@memory"


def stop():
    signal.raise_signal(signal.SIGTERM)


async def wait_forever():
    await asyncio.Event().wait()


@remote
async def stop_and_finish() -> str:
    stop()
    await asyncio.sleep(0.3)
    return "done"


@in_loop
async def test_server_in_block_finishes_its_call():
    async with open_memory_nodes(A, B) as (a, b):
        await a.connect(B)
        call = asyncio.create_task(b.run(stop_and_finish))
        async with a.drain_on_signal(60) as scope:
            await a.serve(stop_and_finish)

        assert await call == "done"
        assert scope.cancelled_caught
        assert asyncio.current_task().cancelling() == 0


@in_loop
async def test_nested_tasks_are_cancelled_before_their_calls_fail():
    @remote
    async def stop_caller() -> None:
        stop()
        await wait_forever()

    async def call(depth):
        if not depth:
            await a.run(stop_caller)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(call(depth - 1))

    async with open_memory_nodes(A, B) as (a, b):
        await a.connect(B)
        serving = asyncio.create_task(b.serve(stop_caller))
        async with a.drain_on_signal(0) as scope:
            await call(depth=10)

        assert scope.cancelled_caught
        await b.drain()
        await serving


@pytest.mark.parametrize("task", ["same", "child"])
@in_loop
async def test_cleanup_under_a_lock_is_not_interrupted(task):
    log = []

    async def lead():
        async with a.lock("leader"):
            try:
                stop()
                await wait_forever()
            finally:
                await asyncio.sleep(0.5)
                log.append("saved")

    async with open_memory_nodes(A) as (a,), a.drain_on_signal(60), asyncio.TaskGroup() as tasks:
        await (lead() if task == "same" else tasks.create_task(lead()))

    assert log == ["saved"]


@pytest.mark.parametrize("error", [ZeroDivisionError, TimeoutError])
@in_loop
async def test_error_of_cleanup_is_raised_after_the_drain(error):
    async def fail_in_cleanup():
        try:
            stop()
            await wait_forever()
        finally:
            raise error("cleanup")

    async with open_memory_nodes(A) as (a,):
        with pytest.raises(error, match="cleanup"):
            async with a.drain_on_signal():
                await fail_in_cleanup()
        assert a.status().headline.level == "stopped"


@in_loop
async def test_block_that_returns_is_not_cancelled_afterwards():
    async with open_memory_nodes(A) as (a,):
        async with a.drain_on_signal() as scope:
            pass
        await asyncio.sleep(0.01)

        assert not scope.cancelled_caught
        with pytest.raises(trio.ClosedResourceError):
            a.open_mailbox()


@in_loop
async def test_block_that_starts_during_a_drain_is_cancelled():
    async with open_memory_nodes(A, B) as (a, b), asyncio.TaskGroup() as tasks:
        is_running, may_finish = asyncio.Event(), asyncio.Event()

        @remote
        async def hold() -> None:
            is_running.set()
            await may_finish.wait()

        await a.connect(B)
        tasks.create_task(a.serve(hold))
        tasks.create_task(b.run(hold))
        await is_running.wait()
        tasks.create_task(a.drain(60))
        await asyncio.sleep(0.01)

        async with a.drain_on_signal(60) as scope:
            try:
                await wait_forever()
            finally:
                may_finish.set()
        assert scope.cancelled_caught


@in_loop
async def test_timeout_passes_through_without_a_drain():
    async with open_memory_nodes(A) as (a,):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01), a.drain_on_signal():
                await wait_forever()
        assert a.status().headline.level == "alone"


@in_loop
async def test_cancellation_during_the_cleanup_is_not_swallowed():
    async def work():
        async with a.drain_on_signal():
            try:
                stop()
                await wait_forever()
            finally:
                task.cancel()
                await wait_forever()

    async with open_memory_nodes(A) as (a,):
        task = asyncio.create_task(work())
        await asyncio.wait([task])
        assert task.cancelled()


async def await_task(server):
    await server


async def cancel_in_cleanup(server):
    try:
        await wait_forever()
    finally:
        server.cancel()


@pytest.mark.parametrize("block", [await_task, cancel_in_cleanup])
@in_loop
async def test_earlier_server_finishes_its_call(block):
    async with open_memory_nodes(A, B) as (a, b):
        await a.connect(B)
        server = asyncio.create_task(a.serve(stop_and_finish))
        await b.workers(stop_and_finish)
        await asyncio.sleep(0.01)
        async with a.drain_on_signal(60):
            call = asyncio.create_task(b.run(stop_and_finish))
            await block(server)

        assert await call == "done"
        await asyncio.wait([server])


@in_loop
async def test_earlier_server_can_be_cancelled_before_the_signal():
    async with open_memory_nodes(A) as (a,):
        server = asyncio.create_task(a.serve(stop_and_finish))
        await asyncio.sleep(0.01)
        async with a.drain_on_signal(60):
            server.cancel()
            await asyncio.wait([server])
        assert server.cancelled()


@in_loop
async def test_owner_is_announced_until_it_is_done():
    log = []

    class QuickAnnouncer(Announcer):
        async def leave(self, _local):
            await trio.lowlevel.checkpoint()
            log.append("goodbye")

    async with open_memory_nodes(A) as (a,), a.drain_on_signal(60), a.lock("leader"):
        try:
            async with aio.open_barnacle(QuickAnnouncer(log), a):
                stop()
                await wait_forever()
        finally:
            await asyncio.sleep(0.3)
            log.append("saved")

    assert log == ["saved", "goodbye", "silent"]


@pytest.mark.parametrize("task", ["same", "child"])
@in_loop
async def test_nested_blocks_finish_the_call_and_the_cleanup(task):
    log = []

    async def inner(c, b):
        async with c.drain_on_signal(60):
            calls.append(asyncio.create_task(b.run(stop_and_finish)))
            try:
                await c.serve(stop_and_finish)
            finally:
                await asyncio.sleep(0.1)
                log.append("saved")

    calls = []
    async with open_memory_nodes(A, B, C) as (a, b, c):
        await b.connect(C)
        async with a.drain_on_signal(60) as scope, asyncio.TaskGroup() as tasks:
            await (inner(c, b) if task == "same" else tasks.create_task(inner(c, b)))
            await wait_forever()

        assert await calls[0] == "done"
        assert log == ["saved"]
        assert scope.cancelled_caught
        assert asyncio.current_task().cancelling() == 0
        assert not b.nodes.value


@in_loop
async def test_block_in_a_task_that_the_outer_block_does_not_cancel():
    async def inner():
        async with b.drain_on_signal(60) as scope:
            stop()
            await wait_forever()
        return scope.cancelled_caught

    async with open_memory_nodes(A, B) as (a, b):
        async with a.drain_on_signal(60):
            task = asyncio.create_task(inner())
            await wait_forever()
        assert await task


@in_loop
async def test_message_of_late_cleanup_fails():
    async with open_memory_nodes(A, B) as (a, _b), a.drain_on_signal(60):
        await a.connect(B)
        try:
            stop()
            await wait_forever()
        finally:
            await a.nodes.wait_value(lambda nodes: not nodes)
            with pytest.raises(PeerUnreachable, match="cannot be delivered"):
                await a.send(("box", B), 1)
