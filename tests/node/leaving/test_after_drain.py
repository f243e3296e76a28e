"""Tests of what the methods of a node do right after `drain` has returned."""

from contextlib import suppress

import anyio
import pytest
import trio

from barnacle_trio import ConnectError, open_barnacle, open_pubsub
from barnacle_trio._beam.connections.peers import ConnectionManager
from barnacle_trio._node.node import runtime_of
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop
from tests.support.process import until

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


async def send(node, dest, term):
    await node.send(dest, term)


async def send_nowait(node, dest, term):
    node.send_nowait(dest, term)


async def check_sends_around_the_goodbye(method, monkeypatch):
    sent = 0

    async def keep_sending():
        nonlocal sent
        with suppress(ConnectError, trio.ClosedResourceError, trio.WouldBlock):
            while True:
                await anyio.lowlevel.checkpoint()
                if phase.is_delivering:
                    await method(a, box.pid, sent)
                    sent += 1

    async def withdraw_after_a_send(withdrawals):
        await until(lambda: sent)  # A busy machine can use up the grace period before that.
        await withdraw(withdrawals)

    async with open_memory_nodes(A, B) as (a, b), b.open_mailbox() as box:
        runtime = runtime_of(getattr(a, "_target", a))
        phase = runtime.phase
        withdraw = type(runtime.withdrawals).run
        monkeypatch.setattr(type(runtime.withdrawals), "run", withdraw_after_a_send)
        await a.connect(B)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(keep_sending)
            await a.drain(0.01)
        assert len(box) >= sent > 0  # The message that raised may have arrived.


@pytest.mark.parametrize("method", [send, send_nowait])
async def test_send_that_returns_during_a_drain_is_delivered(method, monkeypatch):
    await check_sends_around_the_goodbye(method, monkeypatch)


@pytest.mark.parametrize("method", [send, send_nowait])
@in_loop
async def test_send_that_returns_during_a_drain_is_delivered_on_asyncio(method, monkeypatch):
    await check_sends_around_the_goodbye(method, monkeypatch)


async def test_broadcast_after_the_goodbye_raises_no_exception_group(autojump_clock, monkeypatch):
    say_goodbye = ConnectionManager.say_goodbye

    async def say_goodbye_slowly(*arguments):
        await trio.sleep(1)
        await say_goodbye(*arguments)

    monkeypatch.setattr(ConnectionManager, "say_goodbye", say_goodbye_slowly)
    async with (
        open_memory_nodes(A, B) as (a, b),
        open_pubsub(a, "app") as pubsub,
        open_pubsub(b, "app"),
        trio.open_nursery() as nursery,
    ):
        await a.connect(B)
        await pubsub.broadcast("topic", "before")
        nursery.start_soon(a.drain, 0.01)
        await until(lambda: runtime_of(a).phase.is_saying_goodbye)

        with pytest.raises(trio.ClosedResourceError, match="has drained"):
            await pubsub.broadcast("topic", "after")
