"""The callbacks of `subscribe`: patterns for their changes, and callbacks that are async."""

import asyncio
from functools import partial

import pytest
import trio

from barnacle_trio import ConfigurationError, NodeName, PeerDown, PeerUp, aio
from barnacle_trio.testing import FakeTransport, open_memory_nodes
from tests.aio.loops import in_loop
from tests.support.memory_pairs import A, B


async def handle(change):
    return change


def test_patterns_take_the_node_and_the_reason():
    match PeerUp(node=NodeName(A), creation=7), PeerDown(node=NodeName(B), reason="left"):
        case PeerUp(up), PeerDown(down, reason):
            assert (up, down, reason) == (A, B, "left")
        case _:
            pytest.fail("no match")


async def test_async_subscriber_is_refused(autojump_clock):
    send, receive = trio.open_memory_channel(10)
    async with open_memory_nodes(A, B) as (a, _):
        for transport in (a, FakeTransport()):
            for callback in (send.send, handle, partial(handle)):
                with pytest.raises(ConfigurationError, match=r"async function .* `send_nowait`"):
                    transport.subscribe(callback)

        a.subscribe(send.send_nowait)
        await a.connect(B)
        await a.disconnect(B)

    assert [type(receive.receive_nowait()) for _ in range(2)] == [PeerUp, PeerDown]


async def test_subscriber_that_returns_a_coroutine_is_reported(caplog):
    async with open_memory_nodes(A, B) as (a, _):
        unsubscribe = a.subscribe(lambda change: handle(change))
        await a.connect(B)
        unsubscribe()
    assert "returned a coroutine, which subscribe() never awaits: pass `send_nowait`" in caplog.text

    transport = FakeTransport()
    transport.come_back(B)
    transport.subscribe(lambda change: handle(change))
    with pytest.raises(ConfigurationError, match="returned a coroutine"):
        await transport.connect(B)


@in_loop
async def test_subscribers_on_asyncio():
    direct, through_task = asyncio.Queue(), asyncio.Queue()
    async with open_memory_nodes(A, B) as (a, _):
        for callback in (direct.put, aio.in_asyncio(handle)):
            with pytest.raises(ConfigurationError, match=r"async function .* `put_nowait`"):
                a.subscribe(callback)

        a.subscribe(direct.put_nowait)
        a.subscribe(lambda change: asyncio.create_task(through_task.put(change)))
        await a.connect(B)
        await a.disconnect(B)

        for queue in (direct, through_task):
            assert [type(await queue.get()) for _ in range(2)] == [PeerUp, PeerDown]
