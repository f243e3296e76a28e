"""Large messages: ordering relative to small ones, backpressure, and size limits."""

import random
from functools import partial

import pytest
import trio

from barnacle_trio import Atom, EncodeError, NodeName, RemoteError
from barnacle_trio._beam.connections import send_queue
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.fragments import FRAGMENT_SIZE
from barnacle_trio._beam.protocol.frames import OUR_FLAGS
from tests.beam.protocol.test_fragments import split_into_fragments
from tests.support.cluster_lab import open_nodes
from tests.support.epmd_lab import read_all
from tests.support.gen_server_players import echo, serving
from tests.support.intruder import open_intruder, reachable_node
from tests.support.process import until
from tests.support.puppets import open_stage

MIB = 1024 * 1024
LARGE = 64 * MIB
TIMEOUT = 30
"""Seconds. This only guards against hangs."""


async def test_small_overtakes_large_outgoing(stage):
    """Small messages and a ping complete before the large message arrives."""
    sink = await stage.puppet()
    other = await stage.puppet()
    arrived = trio.Event()

    async def wait_for_it():
        assert await sink.received(1) == [bytes(LARGE)]
        arrived.set()

    async with trio.open_nursery() as nursery:
        await stage.node.send(sink.pid, bytes(LARGE))  # The limit applies to the payload.
        nursery.start_soon(wait_for_it)
        for number in range(3):
            await stage.node.send(other.pid, number)
        assert await other.received(3) == [0, 1, 2]
        assert await stage.node.ping(stage.beam.name)
        assert not arrived.is_set()
    for term in (bytes(LARGE + 200_000), [bytes(MIB)] * 70):
        with pytest.raises(EncodeError, match="more than"):
            await stage.node.send(sink.pid, term)
    assert await sink.received() == [], "no part of the oversized messages may be sent"


async def test_order_is_kept_per_receiver(stage):
    rng = random.Random(0)
    sizes = [
        rng.choice([1, 10, 1000, FRAGMENT_SIZE, 3 * FRAGMENT_SIZE, 20 * FRAGMENT_SIZE])
        for _ in range(60)
    ]
    one = await stage.puppet()
    two = await stage.puppet()
    async with stage.node.open_mailbox() as box:
        for number, size in enumerate(sizes):
            for puppet in (one, two) if rng.random() < 0.5 else (two, one):
                await stage.node.send(puppet.pid, (number, bytes(size)))
        expected = [(number, bytes(size)) for number, size in enumerate(sizes)]
        assert await one.received(len(sizes)) == expected
        assert await two.received(len(sizes)) == expected
        code = "[Box ! {N, binary:copy(<<0>>, Size)} || {N, Size} <- Sizes], ok"
        await one.run(code, Box=box.pid, Sizes=list(enumerate(sizes)))
        assert [await box.receive() for _ in sizes] == expected


@pytest.mark.slow
async def test_200_megabytes_both_ways(erlang):
    data = bytes(200_000_000)
    async with open_stage(erlang, max_message=len(data)) as stage, stage.node.open_mailbox() as box:
        puppet = await stage.puppet()
        code = "spawn(fun() -> receive Large -> Box ! Large end end)"
        await stage.node.send(await puppet.run(code, Box=box.pid), data)
        assert await puppet.run("hello") is Atom("hello")
        assert not len(box), "the small message must arrive first"
        assert await box.receive() == data


async def test_concurrent_large_messages_from_beam(erlang):
    """A BEAM node interleaves all of them. Each message is within the limit by itself."""
    count = 30
    size = 500_000
    code = f"""
        Large = binary:copy(<<7>>, {size}),
        [spawn(fun() -> Box ! Large end) || _ <- lists:seq(1, {count})], ok
    """
    async with open_stage(erlang, max_message=size) as stage, stage.node.open_mailbox() as box:
        puppet = await stage.puppet()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(puppet.run, code, Box=box.pid))
            for _ in range(count):
                assert len(await box.receive()) == size


async def large(size):
    return bytes(size)


async def test_long_lists():
    async with open_nodes(2) as (one, other), other.open_mailbox("inbox") as inbox:
        await one.send(("inbox", other.name), [7] * 2_000_000)
        assert len(await inbox.receive()) == 2_000_000
        with pytest.raises(EncodeError, match="max_message"):
            await one.send(("inbox", other.name), [7] * 5_000_000)


@pytest.mark.slow
async def test_raised_max_message():
    """The limit applies to calls and to their results, also within one node."""
    data = bytes(69 * MIB)
    async with open_nodes(2, max_message=70 * MIB) as (one, other), serving(other, echo):
        with other.expose({("m", "echo"): echo}):
            for node in (one, other):
                assert await node.call(("server", other.name), data) == data
                assert await node.rpc(other.name, "m", "echo", data) == data


async def test_max_message_applies_to_calls():
    async with open_nodes(2, max_message=100_000) as (one, other), serving(other, echo):
        with other.expose({("m", "large"): large, ("m", "echo"): echo}):
            with pytest.raises(RemoteError, match="more than"):
                await one.rpc(other.name, "m", "large", 300_000)
            assert len(await one.rpc(other.name, "m", "large", 100_000)) == 100_000
            match = r"more than 165536 bytes \(a node's max_message"
            with pytest.raises(EncodeError, match=match):
                await other.call(("server", other.name), bytes(300_000))
            with pytest.raises(EncodeError, match="more than"):
                await other.rpc(other.name, "m", "echo", bytes(300_000))


async def test_concurrent_large_calls(monkeypatch):
    """In each direction, the calls together are far larger than the limit of the send queue."""
    monkeypatch.setattr(send_queue, "MAX_QUEUED_BYTES", 8 * MIB)
    gate = trio.Event()
    values = []

    async def value(request):
        values.append(None)
        if len(values) == 30:
            gate.set()
        await gate.wait()
        return request

    async def call(node, to):
        assert len(await node.call(to, bytes(MIB))) == MIB

    async def rpc(node, to):
        assert len(await node.rpc(to, "m", "value", bytes(MIB))) == MIB

    async with open_nodes(2) as (a, b), serving(b, value, None, max_concurrent=100) as pid:
        with b.expose({("m", "value"): value}):
            async with trio.open_nursery() as nursery:
                for _ in range(15):
                    nursery.start_soon(call, a, pid)
                    nursery.start_soon(rpc, a, b.name)


async def test_oversized_rex_reply():
    """The reply can be too large even if the value and the caller's tag are each small enough."""
    async with (
        reachable_node(max_message=100_000) as (node, port),
        open_intruder(node, port, flags=OUR_FLAGS) as peer,
    ):
        with node.expose({("m", "large"): large}):
            for size, tag in ((100_000, bytes(100_000)), (300_000, Atom("t"))):
                request = (Atom("call"), Atom("m"), Atom("large"), [size], Atom("user"))
                call = (Atom("$gen_call"), (peer.pid(1), tag), request)
                sent = control.encode(control.RegSend(peer.pid(1), Atom("rex"), call), OUR_FLAGS)
                await peer.send(*split_into_fragments(bytes(sent)))
            received = await peer.receive()
            assert isinstance(received, control.Send)
            assert (received.payload[0], received.payload[1][0]) == (Atom("t"), Atom("badrpc"))
            assert await peer.receive_all_pending() == []
            await node._runtime.processes.work.wait_done()
            assert await node.ping(str(node.name))
            assert node.hidden_nodes.value == {NodeName(peer.name)}


async def test_peer_without_fragments(node, peer):
    await node.send(peer.pid(1), bytes(2 * MIB))
    assert await peer.receive() == control.Send(
        node._runtime.kernel.pid, peer.pid(1), bytes(2 * MIB)
    )


async def test_small_overtakes_large_incoming(reachable, node):
    async with (
        open_intruder(*reachable, flags=OUR_FLAGS) as peer,
        node.open_mailbox() as sink,
        node.open_mailbox() as other,
    ):
        large = control.Send(peer.pid(1), sink.pid, bytes(MIB))
        *bodies, last = split_into_fragments(bytes(control.encode(large, OUR_FLAGS)))
        for number in range(3):
            small = control.encode(control.Send(peer.pid(2), other.pid, number), OUR_FLAGS)
            bodies += split_into_fragments(bytes(small), number=2 + number)
        await peer.send(*bodies)
        assert [await other.receive() for _ in range(3)] == [0, 1, 2]
        assert not len(sink)
        await peer.send(last)
        assert await sink.receive() == bytes(MIB)


async def test_bad_fragment_closes_one_connection(reachable, node):
    async with open_intruder(*reachable, flags=OUR_FLAGS) as good, node.open_mailbox() as box:
        sender = good.pid(1)
        large = control.Send(sender, box.pid, bytes(150_000))
        first, *rest = split_into_fragments(bytes(control.encode(large, OUR_FLAGS)))
        await good.send(first)
        without_header = bytes(control.encode(control.Link(sender, box.pid)))
        for data in (rest[0], without_header):  # a stray fragment, and a frame without a header
            async with open_intruder(*reachable, flags=OUR_FLAGS) as bad:
                with trio.fail_after(TIMEOUT):
                    await bad.send(data)
                    await read_all(bad.stream)
                await node.hidden_nodes.wait_value(frozenset({NodeName(good.name)}))
        await good.send(*rest)
        assert await box.receive() == bytes(150_000)


async def discard_all(stream):
    async for _ in stream:
        pass


async def test_backpressure_from_stalled_peer(monkeypatch):
    """Large messages block first. Small ones to other processes block when the queue is full."""
    async with reachable_node() as (node, port), open_intruder(node, port, flags=OUR_FLAGS) as peer:
        connection = node._runtime.peers.get(NodeName(peer.name))
        large = bytes(16 * MIB)  # more than the sockets' own buffers hold
        await node.send(peer.pid(1), large)
        with trio.move_on_after(0.1) as waited:
            await node.send(peer.pid(2), large)
        assert waited.cancelled_caught
        with pytest.raises(trio.WouldBlock):
            node.send_nowait(peer.pid(2), large)
        with pytest.raises(trio.WouldBlock):
            node.send_nowait(peer.pid(1), "behind the large one")
        node.send_nowait(peer.pid(2), "beside it")

        def send_many():
            for _ in range(2000):
                node.send_nowait(peer.pid(2), bytes(1000))

        with pytest.raises(trio.WouldBlock):
            send_many()
        assert connection.writer._queue.frame_bytes < send_queue.HIGH_WATER + 2000
        assert connection.reason is None
        # Once the peer reads again, the queue drains and its counters return to zero.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(discard_all, peer.stream)
            await node.send(peer.pid(2), large)
            await connection.writer.flush()
            assert connection.writer._queue.bulk_bytes == connection.writer._queue.frame_bytes == 0
            # Otherwise, the node would rightly report at its end that the peer has lost messages.
            await until(lambda: not connection.writer.has_undelivered())
            nursery.cancel_scope.cancel()
