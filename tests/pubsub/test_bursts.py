"""Bursts that are larger than a subscriber's buffer."""

import asyncio
import math
from contextlib import AsyncExitStack, suppress

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Atom, MissedMessages, aio, open_node, open_pubsub
from barnacle_trio._pubsub import subscription
from barnacle_trio.etf import Limits
from barnacle_trio.testing import MemoryNetwork
from tests.pubsub.test_pubsub import GROUP, NAME, Phoenix, start_adapter
from tests.support.beam import COOKIE, unique


@pytest.fixture
def no_time_limit(monkeypatch):
    """With a real clock, the result would depend on the speed of this machine."""
    monkeypatch.setattr(subscription, "MAX_BURST_DELAY", math.inf)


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


def count_accounted(items):
    """Check that each report is in the place of the numbers that it counts. Return the total."""
    expected = 0
    for item in items:
        assert item == expected or isinstance(item, MissedMessages)
        expected += item.count if isinstance(item, MissedMessages) else 1
    return expected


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


@pytest.mark.slow
async def test_burst_from_the_same_node(autojump_clock, single_node, nursery):
    async def publish():
        for number in range(5000):
            await pubsub.broadcast("t", number)

    async with open_pubsub(single_node, NAME) as pubsub, pubsub.subscribe("t") as messages:
        nursery.start_soon(publish)
        assert await read(messages, 5000) == [*range(5000)]


@pytest.mark.parametrize("max_buffer_size", [2, 3, 100])
async def test_many_subscribers_get_a_burst(autojump_clock, single_node, max_buffer_size):
    async def subscribe(task_status):
        async with pubsub.subscribe("t", max_buffer_size=max_buffer_size) as messages:
            task_status.started()
            assert await read(messages, 200) == [*range(200)]

    async with open_pubsub(single_node, NAME) as pubsub, trio.open_nursery() as nursery:
        for _ in range(10):
            await nursery.start(subscribe)
        send_burst(single_node, range(200))


async def test_subscribers_get_more_time_if_they_are_many(autojump_clock, single_node):
    async def subscribe(task_status):
        async with pubsub.subscribe("t", max_buffer_size=10) as messages:
            task_status.started()
            for number in range(50):
                assert await messages.receive() == number
                autojump_clock.jump(0.0001)

    async with open_pubsub(single_node, NAME) as pubsub, trio.open_nursery() as nursery:
        for _ in range(200):
            await nursery.start(subscribe)
        send_burst(single_node, range(50))


async def test_pool_of_readers_gets_a_burst_in_a_busy_loop(autojump_clock, single_node):
    async def work():
        async for message in messages:
            received.append(message)

    received = []
    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=2) as messages,
        trio.open_nursery() as workers,
    ):
        for _ in range(20):
            workers.start_soon(work)
        send_burst(single_node, range(1000))
        for _ in range(400):
            autojump_clock.jump(0.001)
            await trio.lowlevel.checkpoint()
        workers.cancel_scope.cancel()
    assert len(received) == 1000


async def test_wide_burst_is_stored_once(autojump_clock, single_node):
    async with open_pubsub(single_node, NAME) as pubsub, AsyncExitStack() as stack:
        for _ in range(2):
            await stack.enter_async_context(pubsub.subscribe("t", max_buffer_size=2))
        for number in range(3):
            await pubsub.broadcast("t", number)
        one, other = pubsub._subscriptions["t"]
        assert one.backlog[0] is other.backlog[0]


@pytest.mark.parametrize("is_local", [False, True])
def test_asyncio_subscriber_gets_a_burst(no_time_limit, is_local):
    async def main():
        async with (
            MemoryNetwork().open_node("a@host") as node,
            aio.open_pubsub(node, NAME) as pubsub,
            pubsub.subscribe("t", max_buffer_size=100) as messages,
        ):
            reading = asyncio.create_task(read(messages, 2000, asyncio.sleep))
            if is_local:
                await asyncio.gather(*(pubsub.broadcast("t", 1) for _ in range(2000)))
            else:
                send_burst(node, [1] * 2000)
            return await reading

    assert asyncio.run(main()) == [1] * 2000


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
async def subscribe_slowly(autojump_clock, nursery):
    """Return a function that starts a subscriber, and returns the list of what that receives.

    The subscriber computes for 2 ms for each message, and sleeps after every ``pause_every``.
    """

    async def subscribe(pubsub, topic, max_buffer_size, pause_every, task_status):
        received = []
        async with pubsub.subscribe(topic, max_buffer_size=max_buffer_size) as messages:
            task_status.started(received)
            async for message in messages:
                received.append(message)
                autojump_clock.jump(0.002)
                if len(received) % pause_every == 0:
                    await trio.sleep(0.02)

    async def start(pubsub, topic, max_buffer_size=10, pause_every=math.inf):
        return await nursery.start(subscribe, pubsub, topic, max_buffer_size, pause_every)

    return start


@pytest.mark.parametrize("slow_topics", ["a", "abcde"])
async def test_slow_subscribers_do_not_delay_other_topics(
    autojump_clock, single_node, subscribe_slowly, slow_topics
):
    async with open_pubsub(single_node, NAME) as pubsub, pubsub.subscribe("t") as messages:
        for topic in slow_topics:
            await subscribe_slowly(pubsub, topic)
        for topic in slow_topics:
            send_burst(single_node, range(500), topic)
        send_burst(single_node, [1])
        with trio.fail_after(0.05):
            assert await messages.receive() == 1


async def test_burst_costs_a_steady_topic_nothing(
    autojump_clock, single_node, subscribe_slowly, nursery
):
    async def publish():
        for number in range(100):
            send_burst(single_node, [number])
            await trio.sleep(0.01)

    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=20) as messages,
    ):
        await subscribe_slowly(pubsub, "bulk")
        send_burst(single_node, range(500), "bulk")
        nursery.start_soon(publish)
        for number in range(100):
            assert await messages.receive() == number
            await trio.sleep(0.006)


async def test_burst_behind_another_topics_burst_is_not_dropped(
    autojump_clock, single_node, subscribe_slowly
):
    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=10) as messages,
    ):
        await subscribe_slowly(pubsub, "bulk")
        send_burst(single_node, range(500), "bulk")
        send_burst(single_node, range(50))
        assert await read(messages, 50) == [*range(50)]


@pytest.mark.parametrize("pause_every", [math.inf, 100], ids=["computes", "also sleeps"])
@pytest.mark.parametrize(
    ("max_buffer_size", "delay"),
    [(2, 0.1), (10, 0.1), *((200, delay) for delay in (0.1, 0.21, 0.5, 0.51, 0.52))],
)
async def test_message_after_a_burst_arrives(
    autojump_clock, single_node, subscribe_slowly, max_buffer_size, delay, pause_every
):
    async with open_pubsub(single_node, NAME) as pubsub:
        received = await subscribe_slowly(pubsub, "t", max_buffer_size, pause_every)
        send_burst(single_node, range(1000))
        await trio.sleep(delay)
        send_burst(single_node, [1000])
        await trio.sleep(5)

    assert received[-1] == 1000
    assert len(received) < 1000
    assert count_accounted(received) == 1001


async def test_subscriber_that_has_lost_messages_gets_no_backlog(
    autojump_clock, single_node, subscribe_slowly
):
    async with open_pubsub(single_node, NAME) as pubsub:
        received = await subscribe_slowly(pubsub, "t")
        send_burst(single_node, range(500))
        await trio.sleep(0.7)
        received.clear()
        send_burst(single_node, range(100))
        await trio.sleep(2)
        assert received == [*range(11), MissedMessages(89)]  # It was waiting for the first.

        received.clear()
        send_burst(single_node, range(100))
        await trio.sleep(2)
        assert received == [*range(100)]


async def test_closing_counts_the_backlog(autojump_clock, single_node, subscribe_slowly):
    async with open_pubsub(single_node, NAME) as pubsub:
        received = await subscribe_slowly(pubsub, "t")
        send_burst(single_node, range(500))
        await trio.sleep(0.1)
    await trio.sleep(1)

    assert received[-1] == 499
    assert len(received) < 100
    assert count_accounted(received) == 500


async def test_burst_before_a_drain_arrives(autojump_clock, single_node, subscribe_slowly):
    async with open_pubsub(single_node, NAME) as pubsub:
        received = await subscribe_slowly(pubsub, "t")
        send_burst(single_node, range(200))
        await single_node.drain(0)
        await trio.sleep(1)
    assert received == [*range(200)]


async def test_local_publisher_cannot_outlast_a_drain(autojump_clock, single_node, nursery):
    """The subscriber sends itself a message for each one, so its backlog never empties."""
    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=2) as messages,
    ):
        send_burst(single_node, range(20))
        nursery.start_soon(single_node.drain, 0)
        with trio.fail_after(2):
            async for _ in messages:
                autojump_clock.jump(0.002)
                with suppress(trio.ClosedResourceError):
                    await pubsub.direct_broadcast(single_node.name, "t", 1)


async def test_backlog_moves_during_shielded_cleanup(autojump_clock, single_node):
    with trio.CancelScope() as scope:
        async with (
            open_pubsub(single_node, NAME) as pubsub,
            pubsub.subscribe("t", max_buffer_size=2) as messages,
        ):
            scope.cancel()
            with trio.fail_after(5, shield=True):
                for number in range(3):
                    await pubsub.broadcast("t", number)
                assert await read(messages, 3) == [0, 1, 2]


async def test_unsubscribing_with_a_backlog_logs_nothing(autojump_clock, single_node, caplog):
    async with open_pubsub(single_node, NAME) as pubsub:
        async with pubsub.subscribe("t", max_buffer_size=2) as messages:
            send_burst(single_node, range(1000))
            await messages.receive()
        autojump_clock.jump(1)
        for _ in range(20):
            await trio.lowlevel.checkpoint()
            autojump_clock.jump(1)
    assert not caplog.records


async def test_message_over_the_default_limits_can_wait(no_time_limit):
    large = bytes(Limits().max_bytes)
    async with (
        open_node(unique("py"), cookie=COOKIE, max_message=2 * len(large)) as node,
        open_pubsub(node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=2) as messages,
    ):
        send_burst(node, [0, 1])
        await wait_all_tasks_blocked()
        send_burst(node, [large])
        await trio.lowlevel.checkpoint()
        await trio.lowlevel.checkpoint()
        assert await read(messages, 3) == [0, 1, large]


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

    monkeypatch.setattr(subscription, "MAX_BACKLOG_BYTES", 1_000_000)
    await a.connect(b.name)
    async with open_pubsub(b, NAME) as pubsub, pubsub.subscribe("t", max_buffer_size=9) as messages:
        nursery.start_soon(flood)
        with trio.fail_after(10):
            assert len(await read(messages, 1000)) < 1000
