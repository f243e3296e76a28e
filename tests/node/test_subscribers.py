"""The callbacks of `subscribe`: patterns for their changes, and callbacks that are async."""

import asyncio

import pytest
import trio

from barnacle_trio import NodeName, PeerDown, PeerUp, aio
from barnacle_trio.testing import FakeTransport, open_memory_nodes
from tests.aio.loops import in_loop
from tests.support.memory_pairs import A, B

ADVICE = "returned a coroutine, which subscribe() never awaits"


async def handle(change):
    return change


def test_patterns_take_the_node_and_the_reason():
    match PeerUp(node=NodeName(A), creation=7), PeerDown(node=NodeName(B), reason="left"):
        case PeerUp(up), PeerDown(down, reason):
            assert (up, down, reason) == (A, B, "left")
        case _:
            pytest.fail("no match")


async def test_each_async_subscriber_is_logged_once(autojump_clock, caplog):
    send, receive = trio.open_memory_channel(10)
    async with open_memory_nodes(A, B) as (a, _):
        for callback in (send.send, handle, send.send_nowait):
            a.subscribe(callback)
        await a.connect(B)
        await a.disconnect(B)

    assert [type(receive.receive_nowait()) for _ in range(2)] == [PeerUp, PeerDown]
    first, second = caplog.messages
    assert f"MemorySendChannel.send {ADVICE}" in first
    assert f"handle {ADVICE}" in second
    assert "`send_nowait`" in first


async def test_coroutine_of_a_plain_subscriber_is_logged_but_stays_usable(caplog):
    transport = FakeTransport()
    kept = {}
    transport.subscribe(lambda change: kept.setdefault(change.node, handle(change)))
    transport.dial_in(B)

    [message] = caplog.messages
    assert f"<lambda> {ADVICE}" in message
    assert (await kept[B]).node == B


@in_loop
async def test_subscribers_on_asyncio(caplog):
    direct, through_task = asyncio.Queue(), asyncio.Queue()
    async with open_memory_nodes(A, B) as (a, _):
        a.subscribe(direct.put)
        a.subscribe(aio.in_asyncio(handle))
        a.subscribe(direct.put_nowait)
        a.subscribe(lambda change: asyncio.create_task(through_task.put(change)))
        await a.connect(B)
        await a.disconnect(B)

        for queue in (direct, through_task):
            assert [type(await queue.get()) for _ in range(2)] == [PeerUp, PeerDown]

    first, second = caplog.messages
    assert f"Queue.put {ADVICE}" in first
    assert f"handle {ADVICE}" in second
