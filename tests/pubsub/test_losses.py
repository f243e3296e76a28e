"""A broadcast arrives, or somebody is told: during the join, at a drain, and when nodes meet."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
import trio

from barnacle_trio import Atom, MissedMessages, Topic, aio, open_barnacle, open_pubsub
from barnacle_trio._core.transport import PeerDown
from barnacle_trio._pubsub.notices import MAX_REPORTED_TOPICS
from barnacle_trio._pubsub.protocol import SCOPE
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop
from tests.support.beam import COOKIE, unique
from tests.support.memory_pairs import A, B, C

MISSED = MissedMessages(0)
ADAPTER = Atom("Elixir.App.Adapter")


def after(seconds, *names):
    async def strategy(_local):
        await trio.sleep(seconds)
        return names

    return strategy


async def rest(messages):
    received = []
    with trio.move_on_after(2):
        async for message in messages:
            received.append(message)
    return received


@pytest.fixture
async def start(network):
    """A function that opens a node, and returns it with its pubsub and a subscriber of "t"."""
    async with trio.open_nursery() as nursery:

        async def run(name, options, task_status):
            async with (
                network.open_node(name, **options) as node,
                open_pubsub(node, "App") as pubsub,
                pubsub.subscribe("t") as messages,
            ):
                task_status.started((node, pubsub, messages))
                await trio.sleep_forever()

        yield lambda name, **options: nursery.start(run, name, options)
        nursery.cancel_scope.cancel()


# -- The join --------------------------------------------------------------------------------------


@pytest.mark.parametrize("hidden", [False, True])
@pytest.mark.parametrize("seconds", [0.5, 1, 5])
async def test_first_broadcast_reaches_slowly_found_peer(autojump_clock, start, hidden, seconds):
    new, pubsub, own = await start(A, hidden=hidden)
    _, _, messages = await start(B)
    async with open_barnacle(after(seconds, B), new):
        await pubsub.broadcast("t", 1)
    assert await rest(messages) == await rest(own) == [1]


async def test_timeout_loses_nothing_for_known_subscribers(autojump_clock, start):
    new, pubsub, own = await start(A)
    _, _, messages = await start(B)
    await new.connect(B)
    async with open_barnacle(after(9, B), new):
        with trio.move_on_after(0.1):
            await pubsub.broadcast("t", 0)
        assert own.receive_nowait() == 0

        for number in 1, 2, 3:
            with trio.move_on_after(2):
                await pubsub.broadcast("t", number)
        assert await rest(own) == [1, 2, 3]
        assert await rest(messages) == [MISSED, 1, 2, 3]  # It did not get the first one.


async def test_early_and_late_peers_get_each_message_once_in_order(autojump_clock, start):
    new, pubsub, own = await start(A)
    _, _, early = await start(B)
    _, _, late = await start(C)
    await new.connect(B)
    async with open_barnacle(after(4, B, C), new), trio.open_nursery() as nursery:
        for number in range(12):
            nursery.start_soon(pubsub.broadcast, "t", number)
            await trio.sleep(0.5)
            if number == 4:
                await new.connect(C)
    assert await rest(own) == await rest(early) == await rest(late) == [*range(12)]


async def test_message_can_be_changed_while_its_broadcast_waits(autojump_clock, start, nursery):
    new, pubsub, own = await start(A)
    _, _, messages = await start(B)
    message = [1]
    async with open_barnacle(after(1.5, B), new):
        nursery.start_soon(pubsub.broadcast, "t", message)
        await trio.sleep(0.1)
        message.append(2)
        assert await rest(messages) == await rest(own) == [[1]]


async def test_broadcast_and_multicall_of_visible_node_wait(autojump_clock, start):
    async def multicall():
        assert await new.multicall("m", "abs", -1) == ({B: 1}, {})

    new, _, _ = await start(A)
    old, _, _ = await start(B)
    with old.expose({("m", "abs"): _absolute}):
        async with old.open_mailbox("box") as box, open_barnacle(after(3, B), new):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(multicall)
                assert await new.broadcast("box", 1) == {}
            assert await rest(box) == [1]


async def _absolute(number):
    return abs(number)


async def test_script_whose_broadcast_waits_causes_no_notice(autojump_clock, network, start):
    _, _, messages = await start(B)
    for number in range(3):
        async with (
            network.open_node(A) as node,
            open_pubsub(node, "App") as pubsub,
            open_barnacle(after(2, B), node),
        ):
            await pubsub.broadcast("t", number)
    assert await rest(messages) == [0, 1, 2]


async def test_broadcast_cancelled_before_the_meeting_is_reported(autojump_clock, start):
    new, pubsub, _ = await start(A)
    _, _, messages = await start(B)
    async with open_barnacle(after(5, B), new):
        with trio.move_on_after(2):
            await pubsub.broadcast("t", 1)
        await pubsub.broadcast("t", 2)
    assert await rest(messages) == [MISSED, 2]


# -- The drain -------------------------------------------------------------------------------------

SENDERS = {
    "pubsub": lambda _node, pubsub: partial(pubsub.broadcast, "t"),
    "node": lambda node, _pubsub: partial(node.broadcast, "box"),
}


@pytest.mark.parametrize("sender", SENDERS)
async def test_every_broadcast_that_returns_during_a_drain_arrives(autojump_clock, start, sender):
    async def publish():
        while True:
            await send(len(returned))
            returned.append(len(returned))
            await trio.sleep(0.01)

    async def drain():
        await trio.sleep(0.1)
        await node.drain()
        drained.set()

    node, pubsub, _ = await start(A)
    peer, _, messages = await start(B)
    await node.connect(B)
    send, returned, drained = SENDERS[sender](node, pubsub), [], trio.Event()
    async with peer.open_mailbox("box") as box, trio.open_nursery() as nursery:
        nursery.start_soon(drain)
        with pytest.raises(trio.ClosedResourceError, match="has drained"):
            await publish()
        assert drained.is_set()  # So the program could have cancelled the task.
        arrived = await rest(box if sender == "node" else messages)
    assert returned
    assert arrived[: len(returned)] == returned


@pytest.mark.parametrize("sender", SENDERS)
async def test_drain_fails_broadcast_that_waits_for_join(autojump_clock, start, nursery, sender):
    async def drain():
        await trio.sleep(2)
        await node.drain()

    node, pubsub, _ = await start(A)
    await start(B)
    with node.expose({("m", "sleep"): trio.sleep}):
        async with open_barnacle(after(5, B), node):
            nursery.start_soon(node.rpc, A, "m", "sleep", 4)  # The drain waits for this.
            nursery.start_soon(drain)
            with pytest.raises(trio.ClosedResourceError, match="has drained"):
                await SENDERS[sender](node, pubsub)(1)


@pytest.mark.parametrize("sender", SENDERS)
async def test_broadcast_fails_in_drain_that_ended_the_join(autojump_clock, start, nursery, sender):
    node, pubsub, _ = await start(A)
    await start(B)
    with node.expose({("m", "sleep"): trio.sleep}):
        async with open_barnacle(after(5, B), node):
            nursery.start_soon(node.rpc, A, "m", "sleep", 4)  # The drain waits for this.
            await trio.sleep(1)
            nursery.start_soon(node.drain)
            await trio.sleep(1)
            with pytest.raises(trio.ClosedResourceError, match="has drained"):
                await SENDERS[sender](node, pubsub)(1)


@pytest.mark.parametrize("sender", SENDERS)
async def test_lone_node_that_has_joined_broadcasts_in_its_drain(autojump_clock, start, sender):
    node, pubsub, _ = await start(A)
    with node.expose({("m", "sleep"): trio.sleep}):
        async with open_barnacle(after(0.5), node), trio.open_nursery() as nursery:
            nursery.start_soon(node.rpc, A, "m", "sleep", 4)
            await trio.sleep(1)
            nursery.start_soon(node.drain)
            await trio.sleep(1)
            assert not await SENDERS[sender](node, pubsub)(1)
            assert trio.current_time() < 3


async def test_late_goodbye_in_signal_block_does_not_wait_for_grace(autojump_clock, start, nursery):
    node, pubsub, _ = await start(A)
    async with node.drain_on_signal(grace=60):
        nursery.start_soon(node.drain, 60)
        with trio.CancelScope(shield=True):
            await trio.sleep(1)
            with pytest.raises(trio.ClosedResourceError, match="has drained"):
                await pubsub.broadcast("t", "goodbye")
    assert trio.current_time() < 10


@in_loop
async def test_publisher_that_is_cancelled_after_the_drain_ends_cleanly():
    async def publish():
        while True:
            await pubsub.broadcast("t", 1)
            started.set()

    started = asyncio.Event()
    async with open_memory_nodes(A) as (node,), aio.open_pubsub(node, "App") as pubsub:
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(publish())
            await started.wait()
            await node.drain()
            task.cancel()
        assert task.cancelled()


# -- First meetings --------------------------------------------------------------------------------


@pytest.mark.parametrize("hidden", [False, True])
async def test_only_subscribers_older_than_an_unsent_broadcast_are_notified(
    autojump_clock, start, hidden
):
    node, pubsub, _ = await start(A, hidden=hidden)
    await pubsub.broadcast("old", 1)
    await trio.sleep(1)
    _, remote, early = await start(B)
    async with remote.subscribe("old") as old, remote.subscribe("direct") as direct:
        await pubsub.broadcast("t", 1)
        await pubsub.direct_broadcast(A, "direct", 1)
        await trio.sleep(1)
        async with remote.subscribe("t") as late:
            await node.connect(B)
            await pubsub.broadcast("t", 2)
            assert await rest(early) == [MISSED, 2]
            assert await rest(late) == [2]
            assert await rest(old) == await rest(direct) == []


async def test_publisher_of_many_topics_spares_a_fresh_replica(autojump_clock, start):
    node, pubsub, _ = await start(A)
    _, _, early = await start(B)
    await pubsub.broadcast("t", 1)
    await trio.sleep(1)
    _, _, fresh = await start(C)
    for number in range(MAX_REPORTED_TOPICS):
        await pubsub.broadcast(f"room:{number}", 1)
    await node.connect(B)
    await node.connect(C)
    assert await rest(early) == [MISSED]
    assert await rest(fresh) == []


async def test_notices_of_several_publishers_are_merged(autojump_clock, start):
    replica, _, messages = await start(A)
    for name in B, C:
        _, pubsub, _ = await start(name)
        await pubsub.broadcast("t", 1)
    await replica.connect(B)
    await replica.connect(C)
    await trio.sleep(1)
    assert await rest(messages) == [MISSED]


# -- Reconnects ------------------------------------------------------------------------------------


@asynccontextmanager
async def partition(network, node, peer):
    await trio.sleep(20)
    network.cut(node.name, peer)
    yield
    await trio.sleep(60)
    network.heal(node.name, peer)
    await node.connect(peer)


@pytest.mark.slow
@pytest.mark.parametrize("hidden", [False, True])
async def test_loss_is_reported_before_the_next_message(autojump_clock, network, start, hidden):
    node, pubsub, own = await start(A, hidden=hidden)
    _, _, messages = await start(B)
    await node.connect(B)
    for _ in range(10):  # Tasks wake in a random order.
        await pubsub.broadcast("t", 1)
        async with partition(network, node, B):
            await pubsub.broadcast("t", 2)  # The node has not noticed the partition yet.
        await pubsub.broadcast("t", 3)
        assert await rest(messages) == [1, MISSED, 3]
        assert await rest(own) == [1, 2, 3]


async def test_only_topics_of_the_publisher_are_notified(autojump_clock, network, start):
    node, pubsub, own = await start(A)
    _, remote, quiet = await start(B)
    await node.connect(B)
    async with remote.subscribe(Topic("used", int)) as used, remote.subscribe("direct") as direct:
        await pubsub.direct_broadcast(B, "direct", 1)
        async with partition(network, node, B):
            await trio.sleep(30)
            await pubsub.broadcast("used", 1)
        assert await rest(used) == [MISSED]
        assert await rest(direct) == [1, MISSED]
    assert await rest(quiet) == await rest(own) == []


async def test_publisher_of_many_topics_notifies_all(autojump_clock, network, start):
    node, pubsub, _ = await start(A)
    _, _, messages = await start(B)
    await node.connect(B)
    async with partition(network, node, B):
        for number in range(MAX_REPORTED_TOPICS + 1):
            await pubsub.broadcast(f"room:{number}", 1)
        await pubsub.broadcast("t", 1)
    assert await rest(messages) == [MISSED]


async def test_new_and_restarted_nodes_get_no_notice(autojump_clock, network, start):
    node, pubsub, _ = await start(A)
    await pubsub.broadcast("t", 1)
    await trio.sleep(0.001)
    for _ in range(2):
        async with AsyncExitStack() as stack:
            peer = await stack.enter_async_context(network.open_node(B))
            remote = await stack.enter_async_context(open_pubsub(peer, "App"))
            messages = await stack.enter_async_context(remote.subscribe("t"))
            await node.connect(B)
            assert await rest(messages) == []
            await peer.disconnect(A)


async def test_return_that_the_group_merges_is_noticed(autojump_clock, start):
    node, pubsub, _ = await start(A)
    _, _, messages = await start(B)
    await node.connect(B)
    await pubsub.broadcast("t", 1)
    # The group reports no change if the adapter is back before the watching task has run.
    pubsub._notices._on_peer_change(PeerDown(node=B, reason="closed"))
    assert await rest(messages) == [1, MISSED]


async def test_malformed_notices_are_ignored(autojump_clock, start):
    node, _, messages = await start(A)
    for topics in 7, [7, [], b"\xff", b"t", b"t"]:
        await node.send((ADAPTER, A), (Atom("barnacle_missed"), topics))
    for ages in 7, [7, (), (b"t",), (b"t", None), ([], 0.0), (b"t", 1e300)]:
        await node.send((ADAPTER, A), (Atom("barnacle_unsent"), ages))
    assert await rest(messages) == [MISSED]


@in_loop
async def test_notice_on_asyncio_with_sockets():
    async with (
        aio.open_node(unique("a"), cookie=COOKIE) as a,
        aio.open_node(unique("b"), cookie=COOKIE) as b,
        aio.open_pubsub(a, "App") as publisher,
        aio.open_pubsub(b, "App") as pubsub,
        pubsub.subscribe(Topic("t", int)) as messages,
    ):
        await publisher.broadcast("t", 0)
        await a.connect(b.name)
        await a.wait_for_members(SCOPE, ADAPTER, 2)
        await publisher.broadcast("t", 1)
        assert await anext(messages) == MISSED
        assert await anext(messages) == 1

        await a.disconnect(b.name)
        await publisher.broadcast("t", 2)
        await a.connect(b.name)
        assert await anext(messages) == MISSED
