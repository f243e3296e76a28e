"""Tests with very many messages. `tests.support.scale` explains how to run the long form."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import NodeName, PeerUnreachable, open_node
from barnacle_trio._beam.connections import send_queue as sending
from barnacle_trio._beam.protocol.frames import TICK
from tests.support.beam import COOKIE, unique
from tests.support.intruder import open_intruder, reachable_node
from tests.support.process import WAIT_TIMEOUT
from tests.support.scale import LONG, resident_bytes, scaled

pytestmark = [] if LONG else pytest.mark.slow

MESSAGES = scaled(20_000, 1_000_000)
# Memory may grow by this many bytes, regardless of the number of messages.
MAX_GROWTH_BYTES = 24 * 1024 * 1024


async def receive_in_order(box, count):
    """Check that the numbers arrive in order, with none lost or duplicated."""
    for number in range(count):
        assert await box.receive() == number
    assert box.rejected == 0


async def send_in_order(node, dest, count):
    for number in range(count):
        await node.send(dest, number)


async def test_many_messages_arrive_in_order():
    async with (
        open_node(unique("a"), cookie=COOKIE) as a,
        open_node(unique("b"), cookie=COOKIE) as b,
        a.open_mailbox() as to_a,
        b.open_mailbox("box") as to_b,
    ):
        before = 0
        for count in (1000, MESSAGES):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(receive_in_order, to_a, count)
                nursery.start_soon(receive_in_order, to_b, count)
                nursery.start_soon(send_in_order, a, ("box", b.name), count)
                nursery.start_soon(send_in_order, b, to_a.pid, count)
            before = before or resident_bytes()
        assert len(to_a) == len(to_b) == 0
        assert resident_bytes() - before < MAX_GROWTH_BYTES


async def test_stalled_peer_blocks_only_its_senders():
    """The senders stay blocked while the peer sends ticks, and fail when it stops."""
    async with (
        reachable_node(net_ticktime=2) as (node, port),
        open_node(unique("good"), cookie=COOKIE) as good,
        good.open_mailbox("box") as box,
    ):
        downs = []
        node.subscribe(downs.append)
        async with open_intruder(node, port) as bad, trio.open_nursery() as nursery:
            before = resident_bytes()
            connection = node._runtime.peers.get(NodeName(bad.name))
            failed = []

            async def send(size):
                try:
                    while True:
                        await node.send(("anybody", bad.name), bytes(size))
                except PeerUnreachable:
                    failed.append(size)

            async def call():
                with pytest.raises(Exception, match=r"down|lost"):
                    await node.call(("anybody", bad.name), bytes(100_000))
                failed.append("call")

            for size in (10, 1000, 200_000):
                nursery.start_soon(send, size)
            for _ in range(100):
                nursery.start_soon(call)
            bound = sending.HIGH_WATER + 200_000 + 50_000
            for _ in range(12):  # This takes longer than net_ticktime.
                await bad.stream.send_all(TICK)
                await trio.sleep(0.25)
                await wait_all_tasks_blocked()  # The senders may still be filling the queue.
                assert connection.writer._queue.frame_bytes <= bound
                with pytest.raises(trio.WouldBlock):
                    node.send_nowait(("anybody", bad.name), 1)
                with trio.fail_after(WAIT_TIMEOUT):
                    await node.send(("box", good.name), 1)
                    assert await box.receive() == 1
            assert connection.reason is None
            assert resident_bytes() - before < MAX_GROWTH_BYTES + 100 * 200_000
            with trio.fail_after(8):  # The default failure_timeout is 10 s.
                await node.hidden_nodes.wait_value(frozenset())
            assert downs[-1].reason == "silent"
        assert len(failed) == 103, "every sender and caller must get an error"
