"""Bursts that are larger than a subscriber's buffer."""

import asyncio
import math
from functools import partial

import pytest
import trio

from barnacle_trio import Atom, MissedMessages, aio, open_pubsub
from barnacle_trio._pubsub import pubsub as pubsub_module
from barnacle_trio.distribution._processes import inbox
from barnacle_trio.testing import MemoryNetwork
from tests.pubsub.test_pubsub import GROUP, NAME, Phoenix, start_adapter


@pytest.fixture
def no_time_limit(monkeypatch):
    """With a real clock, the result would depend on the speed of this machine."""
    monkeypatch.setattr(pubsub_module, "MAX_BURST_DELAY", math.inf)


def send_burst(node, messages, topic="t"):
    """Put messages into the mailbox of the node's adapter, as one read from a peer does."""
    for message in messages:
        term = Atom("forward_to_local"), topic, message, Atom("Elixir.Phoenix.PubSub")
        node.send_nowait((GROUP, node.name), term)


async def read(messages, count, sleep=trio.sleep):
    """Account for ``count`` messages, with two awaits for each. Return those that arrived."""
    received = []
    while len(received) < count:
        message = await messages.receive()
        if isinstance(message, MissedMessages):
            count -= message.count
        else:
            received.append(message)
        await sleep(0)
        await sleep(0)
    return received


async def test_subscriber_beside_a_stuck_one_gets_each_burst(autojump_clock, single_node, caplog):
    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t"),
        pubsub.subscribe("t") as messages,
    ):
        for _ in range(2):
            send_burst(single_node, range(2000))
            assert await read(messages, 2000) == [*range(2000)]
            await trio.sleep(1)

    [warning] = caplog.messages
    assert "max_buffer_size" in warning


def test_asyncio_subscriber_gets_a_burst(no_time_limit):
    async def main():
        async with (
            MemoryNetwork().open_node("a@host") as node,
            aio.open_pubsub(node, NAME) as pubsub,
            pubsub.subscribe("t") as messages,
        ):
            send_burst(node, range(2000))
            return await read(messages, 2000, asyncio.sleep)

    assert asyncio.run(main()) == [*range(2000)]


@pytest.mark.slow
async def test_burst_from_a_beam_node(no_time_limit, node, beam):
    await start_adapter(beam, 1)
    async with open_pubsub(node, NAME) as pubsub, pubsub.subscribe("t") as messages:
        await node.connect(beam.name)
        await Phoenix(node, beam, pubsub, 1).wait_for_join()
        broadcast = f'pubsub_adapter:broadcast("Elixir.{NAME}", 1, <<"t">>, N)'
        async with trio.open_nursery() as nursery:
            nursery.start_soon(beam.eval, f"[{broadcast} || N <- lists:seq(0, 4999)], ok")
            assert await read(messages, 5000) == [*range(5000)]


@pytest.fixture
async def overload(autojump_clock, single_node, nursery):
    """Return a function that sends a burst to a new subscriber, which needs 2 ms for a message."""

    async def overload(pubsub, topic, task_status):
        async with pubsub.subscribe(topic, max_buffer_size=10) as messages:
            send_burst(single_node, range(500), topic)
            task_status.started()
            async for _ in messages:
                autojump_clock.jump(0.002)

    return partial(nursery.start, overload)


@pytest.mark.parametrize(("slow_topics", "limit"), [("a", 0.6), ("abcde", 1.1)])
async def test_slow_subscribers_delay_other_topics_briefly(
    autojump_clock, single_node, overload, slow_topics, limit
):
    async with open_pubsub(single_node, NAME) as pubsub, pubsub.subscribe("t") as messages:
        for topic in slow_topics:
            await overload(pubsub, topic)
        send_burst(single_node, [1])
        with trio.fail_after(limit):
            assert await messages.receive() == 1


async def test_messages_that_a_burst_has_delayed_are_not_dropped(
    autojump_clock, single_node, overload
):
    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=10) as messages,
    ):
        await overload(pubsub, "bulk")
        send_burst(single_node, range(50))
        assert await read(messages, 50) == [*range(50)]


async def test_stuck_subscriber_is_waited_for_only_once(autojump_clock, single_node):
    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t"),
        pubsub.subscribe("other") as others,
    ):
        send_burst(single_node, range(2000))
        send_burst(single_node, [1], "other")
        for _ in range(100):
            await trio.lowlevel.checkpoint()
        assert others.receive_nowait() == 1


async def test_every_loss_in_a_flood_is_counted(autojump_clock, a, b, nursery, monkeypatch):
    async def flood():
        for _ in range(100):
            for _ in range(10):
                term = Atom("forward_to_local"), "t", bytes(5000), Atom("Elixir.Phoenix.PubSub")
                a.send_nowait((GROUP, b.name), term)
            for _ in range(5):
                await trio.lowlevel.checkpoint()

    monkeypatch.setattr(inbox, "MAX_MAILBOX_BYTES", 2_000_000)
    await a.connect(b.name)
    async with open_pubsub(b, NAME) as pubsub, pubsub.subscribe("t", max_buffer_size=9) as messages:
        nursery.start_soon(flood)
        with trio.fail_after(10):
            assert len(await read(messages, 1000)) < 1000
