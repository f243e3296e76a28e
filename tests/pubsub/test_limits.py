"""Broadcasts that exceed the limits of a node, of a mailbox or of a send queue."""

import asyncio
from collections.abc import Sequence
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from barnacle_trio import Atom, MissedMessages, Topic, aio, open_node, open_pubsub
from barnacle_trio._beam.processes.inbox import MAX_MAILBOX
from barnacle_trio._pubsub.protocol import FORWARD, SCOPE, TO_SUBSCRIBERS
from barnacle_trio.etf import EncodeError, Limits
from tests.aio.loops import in_loop
from tests.pubsub.test_losses import ADAPTER, MISSED, rest
from tests.support.beam import COOKIE, unique
from tests.support.memory_pairs import A, B

SMALL_LIMIT = 1000
TOO_LARGE = bytes(200_000)


@asynccontextmanager
async def open_pair(open_node=open_node, open_pubsub=open_pubsub):
    """Yield the pubsubs of two connected nodes, of which the second has a small limit."""
    async with (
        open_node(unique("a"), cookie=COOKIE) as a,
        open_node(unique("b"), cookie=COOKIE, max_message=SMALL_LIMIT) as b,
        open_pubsub(a, "App") as publisher,
        open_pubsub(b, "App") as pubsub,
    ):
        await a.connect(b.name)
        await a.wait_for_members(SCOPE, ADAPTER, 2)
        yield publisher, pubsub


@pytest.mark.parametrize("large", [TOO_LARGE, [b"x" * 100] * 2000], ids=["binary", "list"])
async def test_oversized_message_is_missed_only_on_its_topic(large):
    async with (
        open_pair() as (publisher, pubsub),
        pubsub.subscribe("t") as plain,
        pubsub.subscribe(Topic("t", int)) as typed,
        pubsub.subscribe("other") as other,
    ):
        for message in 1, large, 2:
            await publisher.broadcast("t", message)
        await publisher.broadcast("other", 3)
        for messages in plain, typed:
            assert [await messages.receive() for _ in range(3)] == [1, MissedMessages(1), 2]
        assert await other.receive() == 3


@in_loop
async def test_oversized_message_is_missed_on_asyncio():
    async with (
        open_pair(aio.open_node, aio.open_pubsub) as (publisher, pubsub),
        pubsub.subscribe(Topic("t", bytes)) as messages,
    ):
        await publisher.broadcast("t", TOO_LARGE)
        assert await asyncio.wait_for(messages.receive(), 30) == MissedMessages(1)


async def test_oversized_topic_is_missed_on_all_topics():
    async with open_pair() as (publisher, pubsub), pubsub.subscribe("t" * 200_000) as messages:
        await publisher.broadcast("t" * 200_000, 1)
        assert await messages.receive() == MISSED


@pytest.mark.parametrize("is_closed", [False, True])
async def test_losses_are_added_up_while_a_report_is_unread(is_closed):
    async with (
        open_pair() as (publisher, pubsub),
        pubsub.subscribe("t") as messages,
        pubsub.subscribe("end") as end,
    ):
        for message in TOO_LARGE, 1, TOO_LARGE, 2, TOO_LARGE:
            await publisher.broadcast("t", message)
        await publisher.broadcast("end", 0)
        await end.receive()
        if is_closed:
            await pubsub._node.drain()
        received = [await messages.receive() for _ in range(4)]
    assert received == [MissedMessages(1), 1, 2, MissedMessages(2)]


@pytest.mark.slow
async def test_full_mailbox_of_an_adapter_is_reported(autojump_clock, a):
    async with open_pubsub(a, "App") as pubsub, pubsub.subscribe("t") as messages:
        for topic in ["t", *["other"] * MAX_MAILBOX, "t", "t"]:
            a.send_nowait((ADAPTER, A), (FORWARD, topic, Atom("message"), TO_SUBSCRIBERS))
        assert await rest(messages) == [Atom("message"), MissedMessages(2)]


async def test_cancelled_wait_for_a_full_queue_is_reported(autojump_clock, network):
    async def stall(pipe):
        await resumed.wait()
        pipe.pump()

    resumed = trio.Event()
    async with (
        network.open_node(A) as a,
        network.open_node(B) as b,
        open_pubsub(a, "App") as publisher,
        open_pubsub(b, "App") as pubsub,
        pubsub.subscribe("t") as messages,
    ):
        await a.connect(B)
        await trio.sleep(1)
        for pipe in network._wires[frozenset((A, B))]:
            pipe.send.send_all_hook = partial(stall, pipe)
        with trio.move_on_after(0.1):
            while True:
                await publisher.broadcast("filler", TOO_LARGE)
        with trio.move_on_after(0.1) as scope:
            await publisher.broadcast("t", TOO_LARGE)
        assert scope.cancelled_caught

        resumed.set()
        assert await rest(messages) == [MISSED]
        assert B in a.nodes.value


@pytest.mark.slow
async def test_local_subscriber_gets_what_its_node_allows(a):
    long_list = [None] * (Limits().max_elements + 1)  # A node allows more than the codec's default.
    async with open_pubsub(a, "App") as pubsub, pubsub.subscribe("t") as messages:
        await pubsub.broadcast("t", long_list)
        assert await messages.receive() == long_list


async def test_local_subscriber_gets_nothing_that_its_node_forbids():
    async with open_pair() as (_, pubsub), pubsub.subscribe("t") as messages:
        with pytest.raises(EncodeError, match="max_message"):
            await pubsub.direct_broadcast(pubsub._node.name, "t", TOO_LARGE)
        with pytest.raises(trio.WouldBlock):
            messages.receive_nowait()


async def test_conversion_stops_at_the_limit_of_the_node(a):
    async with open_pubsub(a, "App") as pubsub:
        with pytest.raises(EncodeError, match=r"more than \d+ elements"):
            await pubsub.broadcast(Topic("t", Sequence[int]), range(5_000_000))
