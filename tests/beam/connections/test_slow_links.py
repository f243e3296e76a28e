"""Dials over a fake link with a long round trip. `tests/lab` does this with delayed packets."""

from contextlib import asynccontextmanager, suppress

import pytest
import trio

from barnacle_trio import FixedPort, NodeOptions, PeerUnreachable, open_node
from barnacle_trio._base.net import connecting
from barnacle_trio._beam.connections.tcp import CACHED_PORT_HEAD_START
from barnacle_trio.epmd import Epmd, PortEntry
from barnacle_trio.epmd import _wire as wire
from tests.support.beam import COOKIE
from tests.support.epmd_lab import stand_in
from tests.support.ports import free_port

PEER = "shop@192.0.2.7"

open_real_stream = connecting._open_stream


class SlowLink:
    """Leads all connections to loopback, and delays their data. Its port mapper knows one port."""

    def __init__(self, nursery):
        self.round_trip = 0.0
        self.node_port = None
        self.mapper_port = None
        self.dropped_ports = set()
        self.attempts = []  # the port of each attempt
        self.connections = []  # the port of each attempt that was answered
        self._nursery = nursery

    async def answer_query(self, stream, request):
        if request[2:3] == wire.PORT2_REQ:
            entry = PortEntry(name=request[3:].decode(), port=self.node_port)
            await stream.send_all(wire.encode_port_response(entry))
        else:
            await stream.send_all(wire.encode_names_response(self.mapper_port, []))

    async def open_stream(self, _address, port):
        self.attempts.append(port)
        if port in self.dropped_ports:
            await trio.sleep_forever()
        await trio.sleep(self.round_trip)

        server = await open_real_stream("127.0.0.1", port)
        self.connections.append(port)
        with trio.CancelScope(shield=True):
            [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
            async with listener:
                stream = await open_real_stream(*listener.socket.getsockname())
                self._nursery.start_soon(self._relay, await listener.accept(), server)
        return stream

    async def _relay(self, client, server):
        async def forward(source, target):
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    await trio.sleep(self.round_trip / 2)
                    await target.send_all(data)
            nursery.cancel_scope.cancel()

        async with client, server, trio.open_nursery() as nursery:
            nursery.start_soon(forward, client, server)
            nursery.start_soon(forward, server, client)

    @asynccontextmanager
    async def open_peer(self, **options):
        self.node_port = free_port()
        listen = ("127.0.0.1", self.node_port)
        mapper = FixedPort(self.node_port)
        async with open_node(PEER, cookie=COOKIE, listen=listen, epmd=mapper, **options) as peer:
            yield peer

    def open_dialler(self, mapper=None, **options):
        name = NodeOptions(name="web@192.0.2.1", listens=False)
        mapper = mapper or Epmd(port=self.mapper_port)
        return open_node(name, cookie=COOKIE, epmd=mapper, **options)


@pytest.fixture
async def link(monkeypatch, nursery):
    link = SlowLink(nursery)
    link.mapper_port = await stand_in(nursery, link.answer_query)
    monkeypatch.setattr(connecting, "_open_stream", link.open_stream)
    return link


async def time_dial(node):
    started_at = trio.current_time()
    await node.connect(PEER)
    return pytest.approx(trio.current_time() - started_at)


async def connect_and_disconnect(node, link):
    """Make the node cache the port of the peer."""
    await node.connect(PEER)
    await node.disconnect(PEER)
    await trio.sleep(10)
    link.attempts.clear()
    link.connections.clear()


@pytest.mark.parametrize(("round_trip", "timeout"), [(1.2, None), (3, 16), (8, 41)])
async def test_dial_takes_five_round_trips(round_trip, timeout, link, autojump_clock):
    link.round_trip = round_trip
    async with (
        link.open_peer(connect_timeout=timeout and 2 * timeout),
        link.open_dialler(connect_timeout=timeout, failure_timeout=60) as node,
    ):
        assert await time_dial(node) == 5 * round_trip
    assert link.connections == [link.mapper_port, link.node_port]


@pytest.mark.parametrize(("timeout", "waited"), [(6, 5), (None, 5), (20, 18)])
async def test_connect_timeout_lengthens_wait_for_port_mapper(
    timeout, waited, link, autojump_clock
):
    async def dial(number):
        with pytest.raises(PeerUnreachable, match=f"port mapper .* within {waited} s"):
            await node.connect(f"shop{number}@192.0.2.7")
        assert trio.current_time() == waited

    link.dropped_ports.add(link.mapper_port)
    async with link.open_dialler(connect_timeout=timeout) as node, trio.open_nursery() as dials:
        for number in range(10):  # Some of these share a list of names.
            dials.start_soon(dial, number)


@pytest.mark.parametrize("round_trip", [2, 3])
async def test_timeout_names_the_remedy(round_trip, link, autojump_clock):
    link.round_trip = round_trip
    async with link.open_peer(), link.open_dialler() as node:
        with pytest.raises(
            PeerUnreachable, match="link is slow and needs a longer connect_timeout"
        ):
            await node.connect(PEER)


@pytest.mark.parametrize("is_fixed", [False, True], ids=["epmd", "FixedPort"])
async def test_known_port_takes_three_round_trips(is_fixed, link, autojump_clock):
    async with (
        link.open_peer(),
        link.open_dialler(FixedPort(link.node_port) if is_fixed else None) as node,
    ):
        await connect_and_disconnect(node, link)
        link.round_trip = 1.4
        assert await time_dial(node) == 3 * 1.4
    assert link.connections == [link.node_port]
    assert link.attempts.count(link.node_port) == (2 if is_fixed else 1)


async def test_cached_port_spares_port_mapper_on_fast_link(link, autojump_clock):
    async with link.open_peer(), link.open_dialler() as node:
        await connect_and_disconnect(node, link)
        await node.connect(PEER)
    assert link.attempts == [link.node_port]


@pytest.mark.parametrize(
    ("round_trip", "is_dropped", "delay"),
    [(0.1, False, 0.1), (0.1, True, CACHED_PORT_HEAD_START), (1.2, False, CACHED_PORT_HEAD_START)],
)
async def test_stale_port_is_replaced_in_the_same_dial(
    round_trip, is_dropped, delay, link, autojump_clock
):
    async with link.open_dialler() as node:
        async with link.open_peer():
            await connect_and_disconnect(node, link)
        if is_dropped:
            link.dropped_ports.add(link.node_port)

        async with link.open_peer():
            link.round_trip = round_trip
            assert await time_dial(node) == delay + 5 * round_trip
            await node.disconnect(PEER)
            await trio.sleep(10)
            assert await time_dial(node) == 3 * round_trip, "the new port is cached"


@pytest.mark.parametrize("seconds", [0.1, 0.6, 3.1])
async def test_hurried_dial_does_not_wait_for_its_next_syn(seconds, link, autojump_clock, nursery):
    async def heal():
        await trio.sleep(seconds)
        link.dropped_ports.clear()
        for _ in range(5):  # As several barnacles do. The attempt must survive that.
            connecting.hurry_attempts({PEER})
            await trio.sleep(0.03)

    link.round_trip = 0.05
    async with link.open_peer(), link.open_dialler(FixedPort(link.node_port)) as node:
        link.dropped_ports = {link.node_port}
        nursery.start_soon(heal)
        assert await time_dial(node) == seconds + 3 * link.round_trip
    assert link.connections == [link.node_port]
