"""Reading a channel from asyncio: after a timeout, and after the last `aio` block has ended."""

import asyncio
from contextlib import suppress

import anyio
import pytest
import trio
import trio.testing

from barnacle_trio import Atom, Draining, NodeDown, NodeUp, Refreshed, ShutDown, aio, epmd, remote
from barnacle_trio.testing import FakeTransport, open_memory_nodes
from tests.aio.loops import in_loop

LOCAL, PEER = "local@h", "peer@h"


async def iterate(channel):
    return [item async for item in channel]


async def receive_all(channel):
    items = []
    with suppress(trio.EndOfChannel):
        while True:
            items.append(await channel.receive())
    return items


async def receive_all_nowait(channel):
    items = []
    with suppress(trio.EndOfChannel):
        while True:
            items.append(channel.receive_nowait())
    return items


@pytest.mark.parametrize("read", [iterate, receive_all, receive_all_nowait])
@in_loop
async def test_slow_listener_gets_its_last_events(read):
    has_ended = asyncio.Event()

    async def listen(barnacle):
        with barnacle.open_listener() as events:
            await has_ended.wait()
            return await read(events)

    async with asyncio.TaskGroup() as outer:
        async with (
            open_memory_nodes(LOCAL, PEER) as (node, _),
            aio.open_barnacle(epmd([PEER]), node) as barnacle,
        ):
            listener = outer.create_task(listen(barnacle))
            await barnacle.wait_for_nodes(1)
            await barnacle.drain(1)
        has_ended.set()

    kinds = [type(event) for event in listener.result() if not isinstance(event, Refreshed)]
    assert kinds == [NodeUp, Draining, NodeDown, ShutDown]


@pytest.mark.parametrize("read", [iterate, receive_all, receive_all_nowait])
@in_loop
async def test_reader_of_abandoned_channel_does_not_wait_for_ever(read):
    send, receive = trio.open_memory_channel(1)

    async def job():
        await send.send("last")
        return receive

    async with open_memory_nodes(LOCAL, member=True) as (node,):
        channel = await node.run_singleton(Atom("job"), job)

    assert await channel.receive() == "last"
    with pytest.raises(trio.ClosedResourceError):
        await read(channel)


@in_loop
async def test_listener_that_closed_its_channel_gets_no_more_events():
    async with aio.open_barnacle(epmd([PEER]), FakeTransport(LOCAL, [PEER])) as barnacle:
        await barnacle.wait_for_nodes(1)
        with barnacle.open_listener() as events:
            pass

    with pytest.raises(trio.ClosedResourceError):
        await events.receive()


async def cancel_receive(channel, send, passes):
    """Cancel a waiting ``receive`` some passes after ``send()``. Return the items that it got."""
    receiver = asyncio.create_task(channel.receive())
    await aio.run(trio.testing.wait_all_tasks_blocked, 0.001)
    send()
    for _ in range(passes):
        await asyncio.sleep(0)

    receiver.cancel()
    await asyncio.wait([receiver])
    return [] if receiver.cancelled() else [receiver.result()]


async def poll(channel):
    while True:
        with suppress(trio.WouldBlock):
            return channel.receive_nowait()
        await asyncio.sleep(0)


@pytest.mark.parametrize("passes", range(12))
@in_loop
async def test_events_stay_in_order_after_a_cancelled_receive(passes):
    transport = FakeTransport(LOCAL, [PEER])
    async with aio.open_barnacle(epmd([PEER]), transport) as barnacle:
        await barnacle.wait_for_nodes(1)
        await barnacle.pause()
        with barnacle.open_listener() as events:
            await events.receive()  # the initial NodeUp
            seen = await cancel_receive(events, lambda: transport.dial_in(PEER), passes)
            seen.append(await poll(events))
            assert isinstance(seen[0], NodeDown)
            if len(seen) == 1:
                seen.append(await events.receive())

    assert [type(event) for event in seen] == [NodeDown, NodeUp]


@in_loop
async def test_result_survives_a_cancelled_receive():
    @remote
    async def echo(number: int) -> int:
        await may_return.wait()
        return number

    async with open_memory_nodes(LOCAL) as (node,), anyio.create_task_group() as tasks:
        await tasks.start(node.serve, echo)
        for passes in range(40):
            may_return = asyncio.Event()
            async with node.run_many(echo, [passes]) as results:
                received = await cancel_receive(results, may_return.set, passes)
                job = received[0] if received else await poll(results)
            assert job.result == passes
        tasks.cancel_scope.cancel()


@in_loop
async def test_listener_opens_with_either_statement():
    async with (
        open_memory_nodes(LOCAL, PEER) as (node, _),
        aio.open_barnacle(epmd([PEER]), node) as barnacle,
        barnacle.open_listener() as first,
    ):
        with barnacle.open_listener() as second:
            for events in (first, second):
                while not isinstance(event := await events.receive(), NodeUp):
                    pass
                assert event.node == PEER

        async with barnacle.open_listener() as third:
            pass
        for events in (second, third):
            with pytest.raises(trio.ClosedResourceError):
                events.receive_nowait()
