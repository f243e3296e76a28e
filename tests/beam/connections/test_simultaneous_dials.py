"""Two nodes that dial each other end up with one connection, whatever the network delays are."""

from functools import partial
from random import Random

import pytest
import trio
from trio.testing import memory_stream_one_way_pair

from barnacle_trio import NodeName, PeerDown
from barnacle_trio._beam.connections.handshake import Identity
from barnacle_trio._beam.protocol.frames import UNFRAGMENTED_FLAGS
from barnacle_trio.epmd import open_registration
from barnacle_trio.testing import MemoryNetwork
from tests.support.beam import COOKIE, unique
from tests.support.handshakes import Acceptor, NameReceived, Send, new_registry
from tests.support.intruder import CREATION, open_intruder, reachable_node

A = NodeName("a@memory")
B = NodeName("b@memory")


class SlowNetwork(MemoryNetwork):
    """An in-memory network with a separate delay for each direction of each connection.

    ``delays`` maps each dialling node to its outbound and its return delay, in seconds.
    ``nursery`` runs the tasks that deliver the data.
    """

    def __init__(self, delays, nursery):
        super().__init__()
        self._delays = delays
        self._delivery = nursery

    async def _dial(self, caller, name):
        await trio.lowlevel.checkpoint()
        outbound, inbound = self._delays[caller]
        ours_out, theirs_in = self._delayed_pipe(outbound)
        theirs_out, ours_in = self._delayed_pipe(inbound)
        theirs = trio.StapledStream(theirs_out, theirs_in)
        interface = self._places[name]
        interface.nursery.start_soon(self._run, interface.accept, theirs)
        return trio.StapledStream(ours_out, ours_in), 1

    async def _run(self, accept, stream):
        try:
            await accept(stream)
        finally:
            await trio.aclose_forcefully(stream)

    def _delayed_pipe(self, delay):
        out, into = memory_stream_one_way_pair()
        send_channel, receive_channel = trio.open_memory_channel[tuple[float, bytes]](10_000)

        async def deliver():
            async for due_at, data in receive_channel:
                await trio.sleep_until(due_at)
                try:
                    if data:
                        into.put_data(data)
                    else:
                        into.put_eof()
                except trio.ClosedResourceError:
                    return

        def enqueue():
            send_channel.send_nowait((trio.current_time() + delay, bytes(out.get_data_nowait())))

        async def sent():
            await trio.lowlevel.checkpoint()
            enqueue()

        out.send_all_hook = sent
        out.close_hook = enqueue  # The buffer is empty, so this queues an EOF.
        self._delivery.start_soon(deliver)
        return out, into


async def dial_each_other(delays, late):
    """Return the peer changes seen by both nodes. B dials ``late`` seconds after A."""
    reported = {A: [], B: []}

    def record(node, change):
        reported[node].append(change.reason if isinstance(change, PeerDown) else "up")

    async def dial(node, peer, after):
        await trio.sleep(after)
        await node.connect(peer)

    async with trio.open_nursery() as delivery:
        network = SlowNetwork(dict(zip((A, B), delays, strict=True)), delivery)
        a, b = [
            await delivery.start(run_node, network.open_node(name, connect_timeout=30))
            for name in (A, B)
        ]
        for node in (a, b):
            node.subscribe(partial(record, node.name))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(dial, a, B, max(0, -late))
            nursery.start_soon(dial, b, A, max(0, late))
        await trio.sleep(10)
        assert await a.ping(B)
        assert await b.ping(A)
        result = {node: list(changes) for node, changes in reported.items()}
        delivery.cancel_scope.cancel()
    return result


async def run_node(opening, task_status):
    async with opening as node:
        task_status.started(node)
        await trio.sleep_forever()


def random_case(seed):
    random = Random(seed)
    outbound, inbound, outbound2, inbound2 = random.choices(
        [0, 0.001, 0.05, 0.15, 0.3, 0.7, 1.2, 2.2], k=4
    )
    late = random.choice([0, 0.01, 0.1, 0.25, 0.5, 1, 2, 4]) * random.choice([-1, 1])
    return ((outbound, inbound), (outbound2, inbound2)), late


@pytest.mark.parametrize(
    ("delays", "late"),
    [
        # Both digests are in flight when each node accepts the other.
        (((0, 0.3), (0.05, 0.001)), 0.01),
        # As above, but the two handshakes end more than a second apart.
        (((1.2, 1.2), (0, 0.7)), 2),
        (((1.6, 0.3), (0, 1.2)), 2),
        (((0.7, 1.2), (0.05, 0.7)), 1),
        # The greater node gets the other's digest long before its own is acknowledged.
        (((0.05, 0.7), (2.2, 0.7)), 0.5),
        (((2.2, 0.05), (2.2, 0.05)), 3),
        # All delays are symmetric.
        (((0, 0), (0, 0)), 0),
        (((1, 1), (1, 1)), 0),
        *map(random_case, range(20)),
        *(pytest.param(*random_case(seed), marks=pytest.mark.slow) for seed in range(20, 100)),
    ],
    ids=str,
)
async def test_crossing_dials_make_one_connection(delays, late, autojump_clock):
    assert await dial_each_other(delays, late) == {A: ["up"], B: ["up"]}


async def test_peer_dials_after_alive_status():
    """A BEAM node that closes its old connection at this point forgets our attempt and dials us."""
    async with reachable_node() as (node, port):
        name = unique("a_peer")
        assert name < node.name
        asked = trio.Event()

        async def send_alive_then_stall(stream):
            acceptor = Acceptor(
                Identity(NodeName(name), int(UNFRAGMENTED_FLAGS), CREATION), new_registry()
            )
            while data := await stream.receive_some(1000):
                for event in acceptor.receive(bytes(data)):
                    if isinstance(event, NameReceived):
                        await stream.send_all(acceptor.ask_alive(COOKIE.encode()))
                    elif isinstance(event, Send) and not asked.is_set():
                        await stream.send_all(event.data)  # the challenge
                        asked.set()

        async with trio.open_nursery() as nursery:
            [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
            nursery.start_soon(trio.serve_listeners, send_alive_then_stall, [listener])
            theirs = listener.socket.getsockname()[1]
            async with open_registration(NodeName(name).basename, theirs):
                with trio.fail_after(5):  # Our own attempt would time out after 7 s.
                    nursery.start_soon(node.connect, name)
                    await asked.wait()
                    async with open_intruder(node, port, name) as peer:
                        await node.connect(name)
                        assert await peer.receive_all_pending() == []
                    nursery.cancel_scope.cancel()
