"""Subscribers that read in batches, and subscribers that leave during a burst."""

import asyncio
import math
from contextlib import suppress
from itertools import chain

import pytest
import trio

from barnacle_trio import MissedMessages, aio, open_pubsub
from barnacle_trio._pubsub import subscription
from barnacle_trio.testing import MemoryNetwork
from tests.pubsub.test_bursts import count_accounted, send_burst
from tests.pubsub.test_pubsub import NAME


def take_buffered(messages, limit=math.inf):
    """Return the messages that are available without waiting, up to a limit."""
    batch = []
    with suppress(trio.WouldBlock, trio.EndOfChannel):
        while len(batch) < limit:
            batch.append(messages.receive_nowait())
    return batch


async def start_burst(node, pubsub, total):
    """Send a burst, and return when its overflow is in the backlog."""
    async with pubsub.subscribe("done") as done:
        send_burst(node, range(total))
        send_burst(node, [True], "done")
        await done.receive()


async def write_batches(messages, total, write, limit=math.inf):
    """Account for ``total`` messages, and call ``write`` after each batch. Return the batches."""
    batches = []
    while count_accounted(chain(*batches)) < total:
        batches.append([await messages.receive(), *take_buffered(messages, limit - 1)])
        await write()
    return batches


@pytest.mark.parametrize(("total", "seconds"), [(2000, 0.05), (1000, 0.1)])
async def test_writer_that_blocks_gets_a_burst(autojump_clock, single_node, total, seconds):
    async def commit():
        autojump_clock.jump(seconds)
        await trio.lowlevel.checkpoint()

    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=220) as messages,
    ):
        send_burst(single_node, range(total))
        batches = await write_batches(messages, total, commit)

    assert [*chain(*batches)] == [*range(total)]
    assert max(map(len, batches)) <= 221  # The first message does not pass through the buffer.


@pytest.mark.parametrize("limit", [10, 50, 100])
async def test_writer_may_pause_after_a_batch(autojump_clock, single_node, limit):
    async def commit():
        for _ in range(4 * limit):  # A mock clock would not let a sleep end during a burst.
            await trio.lowlevel.checkpoint()

    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=100) as messages,
    ):
        for number in range(101):
            await pubsub.broadcast("t", number)
        send_burst(single_node, range(101, 300))
        batches = await write_batches(messages, 300, commit, limit)

    assert [*chain(*batches)] == [*range(300)]


async def test_writer_that_stops_loses_the_backlog(autojump_clock, single_node):
    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=100) as messages,
    ):
        for number in range(101):
            await pubsub.broadcast("t", number)
        send_burst(single_node, range(101, 500))
        received = take_buffered(messages)
        await trio.sleep(0.1)
        received += take_buffered(messages)

    assert any(isinstance(message, MissedMessages) for message in received)
    assert received[-1] == 499
    assert count_accounted(received) == 500


@pytest.mark.parametrize(("max_buffer_size", "following"), [(100, 1), (500, 1), (1000, 4)])
async def test_messages_after_a_lost_burst_reach_a_writer(
    autojump_clock, single_node, max_buffer_size, following
):
    total = 3 * max_buffer_size
    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=max_buffer_size) as messages,
    ):
        for number in range(max_buffer_size + 1):
            await pubsub.broadcast("t", number)
        send_burst(single_node, range(max_buffer_size + 1, total))
        take_buffered(messages)
        await trio.sleep(0.01)  # The backlog is flushed while the writer waits for its database.

        for number in range(following):
            await pubsub.broadcast("t", total + number)
        assert take_buffered(messages)[-1] == total + following - 1


async def test_reports_of_a_flush_and_of_the_close_both_fit(autojump_clock, single_node):
    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=2) as messages,
    ):
        await start_burst(single_node, pubsub, 10)
        received = take_buffered(messages)
        await trio.sleep(0.1)  # The buffer is refilled with one message, and then flushed.
        await pubsub.broadcast("t", 10)
        pubsub._close()
        received += take_buffered(messages)

    assert received == [0, 1, 2, MissedMessages(6), 9, MissedMessages(1)]


@pytest.mark.parametrize("checkpoints", [0, 20], ids=["immediately", "after a refill"])
@pytest.mark.parametrize("total", [110, 140])
async def test_leaving_after_emptying_the_buffer_warns(
    autojump_clock, single_node, caplog, total, checkpoints
):
    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=100) as messages,
    ):
        await start_burst(single_node, pubsub, total)
        received = take_buffered(messages)
        for _ in range(checkpoints):
            await trio.lowlevel.checkpoint()

    [warning] = caplog.messages
    assert f"'t' emptied its buffer and left, but {total - len(received)} messages" in warning


async def test_cancelled_subscriber_gets_no_warning(autojump_clock, single_node, caplog):
    async with open_pubsub(single_node, NAME) as pubsub:
        with trio.CancelScope() as scope:
            async with pubsub.subscribe("t", max_buffer_size=100) as messages:
                await start_burst(single_node, pubsub, 140)
                assert len(take_buffered(messages)) == 100
                scope.cancel()
                await trio.lowlevel.checkpoint()
    assert not caplog.records


@pytest.mark.parametrize("unread", [0, 10])
async def test_leaving_after_a_burst_gives_no_warning(autojump_clock, single_node, caplog, unread):
    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=100) as messages,
    ):
        await start_burst(single_node, pubsub, 110)
        assert len(take_buffered(messages)) == 100
        await trio.sleep(1)
        assert len(take_buffered(messages, 10 - unread)) == 10 - unread
    assert not caplog.records


async def test_closing_the_channel_gives_no_warning(autojump_clock, single_node, caplog):
    async with (
        open_pubsub(single_node, NAME) as pubsub,
        pubsub.subscribe("t", max_buffer_size=100) as messages,
    ):
        await start_burst(single_node, pubsub, 140)
        messages.close()
    assert not caplog.records


@pytest.mark.parametrize(("is_cancelled", "warnings"), [(False, 1), (True, 0)])
def test_asyncio_subscriber_that_leaves(monkeypatch, caplog, is_cancelled, warnings):
    # With a real clock, the result would depend on the speed of this machine.
    monkeypatch.setattr(subscription, "MAX_BURST_DELAY", math.inf)
    monkeypatch.setattr(subscription, "MAX_IDLE_PASSES", math.inf)

    async def export(node, pubsub):
        async with pubsub.subscribe("t", max_buffer_size=100) as messages:
            await start_burst(node, pubsub, 500)
            assert len(take_buffered(messages)) == 100
            if is_cancelled:
                asyncio.current_task().cancel()
            await asyncio.sleep(0.01)

    async def main():
        async with (
            MemoryNetwork().open_node("a@host") as node,
            aio.open_pubsub(node, NAME) as pubsub,
        ):
            task = asyncio.create_task(export(node, pubsub))
            await asyncio.wait([task])
            assert task.cancelled() if is_cancelled else task.result() is None

    asyncio.run(main())
    assert ["400 messages" in message for message in caplog.messages] == [True] * warnings
