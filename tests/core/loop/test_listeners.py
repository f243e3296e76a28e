"""Tests of listeners: sending never blocks, buffers are bounded, and drops are reported."""

import dataclasses
import gc
import math
import sys
from contextlib import AsyncExitStack

import pytest
import trio
import trio.testing

from barnacle_trio import (
    Event,
    Missed,
    NodeDown,
    NodeUp,
    Refreshed,
    RefreshFailed,
    Restarted,
    ShutDown,
    open_barnacle,
)
from barnacle_trio._base.errors import ConfigurationError, NodeName
from barnacle_trio._core.loop.listeners import Listeners
from barnacle_trio.testing import FakeTransport, ScriptedStrategy
from tests.support.barnacles import A, B, C, open_connected

NODES = frozenset({NodeName(A)})


def make_listeners(*sizes):
    listeners = Listeners("b", lambda: 7.0, lambda: NODES)
    receivers = []
    for size in sizes:
        send, receive = trio.open_memory_channel[Event](size)
        with send:  # The caller may close its channel immediately.
            listeners.add(send)
        receivers.append(receive)
    return listeners, *receivers


def event(number):
    return NodeUp(barnacle="b", at=float(number), node=NodeName(A))


def missed(count, nodes=NODES):
    return Missed(barnacle="b", at=7.0, count=count, nodes=nodes)


def read(receive, number):
    return [receive.receive_nowait() for _ in range(number)]


def test_dropped_events_are_reported():
    listeners, receive, unbounded = make_listeners(2, math.inf)
    for number in range(5):
        listeners.publish(event(number))
    assert listeners.missed == 3
    assert read(receive, 2) == [event(0), event(1)]
    listeners.publish(event(5))
    assert read(receive, 2) == [missed(3, nodes=frozenset()), event(5)]  # The event adds the node.
    listeners.publish(event(6))
    assert read(receive, 1) == [event(6)], "the drop is reported once"
    assert read(unbounded, 7) == list(map(event, range(7))), "other listeners are not affected"


def test_buffer_of_one():
    listeners, receive = make_listeners(1)
    for number in range(3):
        listeners.publish(event(number))
    assert read(receive, 1) == [event(0)]
    listeners.publish(event(3))
    assert read(receive, 1) == [missed(3)], "it includes the event that did not fit"
    listeners.publish(event(4))
    assert read(receive, 1) == [event(4)], "a reader that keeps up gets events again"
    assert listeners.missed == 3


def test_closed_receiver_is_removed():
    listeners, receive, received = make_listeners(1, 9)
    listeners.publish(event(0))
    receive.close()
    listeners.publish(event(1))
    assert len(listeners._states) == 1
    assert listeners.missed == 0
    assert read(received, 2) == [event(0), event(1)]


def test_closed_receiver_misses_no_further_events():
    listeners, receive = make_listeners(1)
    listeners.publish(event(0))
    listeners.publish(event(1))
    receive.close()
    listeners.publish(event(2))
    assert listeners.missed == 1


@pytest.mark.parametrize(
    ("listener", "message"),
    [
        (trio.open_memory_channel[Event](0)[0], "must have a buffer"),
        (trio.open_memory_channel[Event](4)[1], "the receiving end"),
        ("stdout", "must be the send end"),
        ("", "must be the send end"),
        (print, "must be the send end"),
    ],
)
def test_invalid_listener(listener, message):
    with pytest.raises(ConfigurationError, match=message):
        open_barnacle(ScriptedStrategy(), FakeTransport(), listener=listener)


async def test_closed_listener_is_rejected():
    send, _receive = trio.open_memory_channel[Event](4)
    send.close()
    with pytest.raises(ConfigurationError, match="already closed"):
        async with open_barnacle(ScriptedStrategy(), FakeTransport(), listener=send):
            pass


async def test_barnacle_keeps_running_after_a_receive_end_is_closed(autojump_clock):
    send, receive = trio.open_memory_channel[Event](4)
    transport = FakeTransport(reachable=[A])
    async with open_barnacle(ScriptedStrategy([A]), transport, listener=send) as barnacle:
        with barnacle.open_listener() as events:
            receive.close()
            events.close()
            await trio.sleep(100)

        status = barnacle.status()
        assert (status.state, status.nodes) == ("running", {A})
        assert (status.restarts, status.missed) == (0, 0)
        assert send.statistics().open_send_channels == 1, "the barnacle has closed its clone"


async def test_open_listener_first_and_last_events(autojump_clock):
    async with open_connected(A, B, C) as world:
        with world.barnacle.open_listener(max_buffer_size=1) as events:
            for name in (A, B, C):
                world.transport.lose(name)
            await world.barnacle.shutdown()
            received = [item async for item in events]
    assert [type(item) for item in received] == [NodeUp] * 3 + [NodeDown, Missed, ShutDown]
    assert [item.node for item in received[:4]] == [A, B, C, A]


async def test_open_listener_closes_on_exit(autojump_clock):
    async with open_connected(A) as world:
        with pytest.raises(ConfigurationError, match="max_buffer_size"):
            world.barnacle.open_listener(0).__enter__()
        with world.barnacle.open_listener() as events:
            assert isinstance(await events.receive(), NodeUp)
        world.transport.lose(A)
        with pytest.raises(trio.ClosedResourceError):
            events.receive_nowait()
        assert world.barnacle.status().missed == 0


@pytest.mark.slow
async def test_unread_listener_uses_no_memory(autojump_clock):
    send, receive = trio.open_memory_channel[Event](64)
    transport = FakeTransport(reachable=[A])
    strategy = ScriptedStrategy([A])
    async with open_barnacle(strategy, transport, listener=send) as barnacle:
        await barnacle.wait_for_nodes(1)

        def flap(times):
            for _ in range(times):
                transport.lose(A, "replaced")
                transport.dial_in(A)

        flap(2_500)  # Fill all bounded histories first.
        gc.collect()
        before = sys.getallocatedblocks()
        for _ in range(10):
            flap(200)
            await trio.sleep(10)
        gc.collect()
        assert sys.getallocatedblocks() - before < 1_000
        assert barnacle.status().missed > 5_000
        assert 18 <= strategy.count <= 23, "every round was on time"
        assert receive.statistics().current_buffer_used == 64
    send.close()
    receive.close()


async def test_each_overflow_is_logged_once(autojump_clock, caplog):
    async with open_connected(A) as world, world.barnacle.open_listener(2) as events:
        for overflows in (1, 2):
            await trio.sleep(60)
            assert caplog.text.count("a listener is too slow") == overflows
            read(events, events.statistics().current_buffer_used)


@pytest.mark.parametrize(("size", "is_logged"), [(2, True), (100, False)])
async def test_loss_at_shutdown_is_logged(size, is_logged, autojump_clock, caplog):
    send, _receive = trio.open_memory_channel[Event](size)
    async with open_barnacle(
        ScriptedStrategy([A]), FakeTransport(reachable=[A]), listener=send
    ) as barnacle:
        await trio.sleep(20)
        caplog.clear()
    assert ("open_listener" in caplog.text) == is_logged
    assert (f"last {barnacle.status().missed} events" in caplog.text) == is_logged


async def test_listener_without_a_limit(autojump_clock):
    async with open_connected(A, poll_interval=1) as world:
        with world.barnacle.open_listener(math.inf) as events:
            await trio.sleep(100)
            assert events.statistics().current_buffer_used > 90


@pytest.mark.parametrize("kind", [NodeUp, NodeDown, Refreshed, RefreshFailed, Restarted, Missed])
def test_patterns_take_the_own_fields_of_an_event(kind):
    own_fields = dataclasses.fields(kind)[len(dataclasses.fields(Event)) :]
    assert kind.__match_args__ == tuple(field.name for field in own_fields)


async def test_listener_opens_in_the_same_async_with(autojump_clock):
    async with (
        open_barnacle(ScriptedStrategy([A]), FakeTransport(reachable=[A])) as barnacle,
        barnacle.open_listener() as events,
    ):
        await barnacle.wait_for_nodes(1)
        await barnacle.shutdown()
        kinds = [type(event) async for event in events if not isinstance(event, Refreshed)]
    assert kinds == [NodeUp, ShutDown]
    with pytest.raises(trio.ClosedResourceError):
        events.receive_nowait()


@pytest.mark.parametrize("is_async", [False, True], ids=["with", "async with"])
async def test_listener_is_opened_and_checked_on_entering(is_async, autojump_clock):
    async def enter(block):
        with trio.testing.assert_no_checkpoints():
            return (
                await stack.enter_async_context(block) if is_async else stack.enter_context(block)
            )

    async with AsyncExitStack() as stack, open_connected(A) as world:
        valid, too_small, too_late = map(world.barnacle.open_listener, [1, 0, 1])
        world.transport.lose(A, gone=True)
        events = await enter(valid)
        assert events.statistics().current_buffer_used == 0

        with pytest.raises(ConfigurationError, match="max_buffer_size"):
            await enter(too_small)
        await world.barnacle.shutdown()
        with pytest.raises(trio.ClosedResourceError):
            await enter(too_late)


async def test_async_listener_block_is_a_checkpoint_unless_it_fails(autojump_clock):
    async with open_connected(A) as world:
        with trio.testing.assert_checkpoints():
            async with world.barnacle.open_listener():
                pass

        with pytest.raises(KeyError), trio.CancelScope(deadline=-math.inf):
            async with world.barnacle.open_listener() as events:
                raise KeyError
        with pytest.raises(trio.ClosedResourceError):
            events.receive_nowait()
