"""A dial that times out names the step that hung. `tests/cluster` does this with real faults."""

import socket
from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio import (
    FixedPort,
    NodeOptions,
    PeerUnreachable,
    custom_transport,
    epmd,
    open_barnacle,
    open_node,
)
from barnacle_trio.epmd import Epmd
from tests.support import handshakes
from tests.support.beam import COOKIE
from tests.support.cluster_lab import black_hole
from tests.support.epmd_lab import Hosts, mute, stand_in

PEER = "shop@127.0.0.1"
NAMED_PEER = "shop@shop.test"


class SlowHosts(Hosts):
    def __init__(self, seconds):
        super().__init__({"shop.test": "127.0.0.1"})
        self._seconds = seconds

    async def getaddrinfo(self, *arguments):
        await trio.sleep(self._seconds)
        return await super().getaddrinfo(*arguments)


class SilentRegistry(Epmd):
    async def lookup(self, _name):
        await trio.sleep_forever()


def open_dialler(mapper, **options):
    name = NodeOptions(name="web@127.0.0.1", hidden=True, listens=False)
    return open_node(name, cookie=COOKIE, epmd=mapper, **options)


@asynccontextmanager
async def open_silent_port():
    """Yield a port whose connections the kernel accepts, as for a frozen program."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


async def barnacle_errors(transport, *peers, **options):
    async with open_barnacle(epmd(peers), transport, **options) as barnacle:
        failed = (await barnacle.refresh()).failed
    assert {type(error) for error in failed.values()} == {PeerUnreachable}
    return [str(failed[peer]).removeprefix(f"{peer}: ") for peer in peers]


async def dial_error(mapper, peer=PEER, seconds=7):
    """Return the text of a dial's timeout, which is the same for the barnacle and the node."""
    async with open_dialler(mapper) as node:
        [text] = await barnacle_errors(node, peer, dial_timeout=seconds)

    async with open_dialler(mapper, connect_timeout=seconds) as node:
        with pytest.raises(PeerUnreachable) as caught:
            await node.connect(peer)
    assert str(caught.value) == f"{peer}: {text}"
    return text


async def test_silent_fake_resolver(autojump_clock):
    trio.socket.set_custom_hostname_resolver(SlowHosts(100))
    assert await dial_error(FixedPort(9155), NAMED_PEER) == (
        "no answer within 7 s while looking up the host name 'shop.test': "
        "check that this machine's name servers respond"
    )


@pytest.mark.parametrize(("seconds", "is_blamed"), [(1, False), (6, True)])
async def test_slow_fake_resolver_is_blamed_if_it_took_longer(seconds, is_blamed, autojump_clock):
    trio.socket.set_custom_hostname_resolver(SlowHosts(seconds))
    with black_hole() as port:
        text = await dial_error(FixedPort(port), NAMED_PEER)
    assert text.startswith(f"no answer within 7 s while connecting to the node's port {port}")
    assert ("after a longer delay while looking up the host name" in text) == is_blamed
    assert ("firewalls" in text) != is_blamed


async def test_silent_lookup_of_a_subclass(autojump_clock):
    assert await dial_error(SilentRegistry()) == (
        "no answer within 7 s while looking up the node's port: "
        "check what SilentRegistry.lookup() waits for"
    )


async def test_dials_that_share_a_query_of_a_fake_port_mapper(autojump_clock, nursery):
    port = await stand_in(nursery, mute)
    peers = [f"shop{number}@127.0.0.1" for number in range(10)]
    async with open_dialler(Epmd(port=port)) as node:
        [text] = set(await barnacle_errors(node, *peers, dial_timeout=3))
    assert text.startswith(
        f"no answer within 3 s while asking the port mapper at '127.0.0.1', port {port}: "
        "the program that runs it is frozen"
    )


async def test_silent_handshake(autojump_clock):
    async with open_silent_port() as port:
        text = await dial_error(FixedPort(port))
    assert text.startswith(f"no answer within 7 s while waiting for the handshake on port {port}: ")


@pytest.mark.parametrize(
    ("noks", "expected"),
    [
        (1000, "no connection arrived within 7 s, and the handshake on port {port} did not finish"),
        (1, "no answer within 7 s while waiting for the handshake on port {port}"),
    ],
)
async def test_fake_peer_that_answers_nok(noks, expected, autojump_clock, nursery):
    remaining = iter(range(noks))

    async def answer(stream, _request):
        if next(remaining, None) is None:
            await trio.sleep_forever()
        await stream.send_all(handshakes.status(b"nok"))

    port = await stand_in(nursery, answer)
    async with open_dialler(FixedPort(port)) as node:
        [text] = await barnacle_errors(node, PEER)
    assert expected.format(port=port) in text


async def test_custom_transport_names_no_step(autojump_clock):
    async def connect(name):
        await trio.sleep(6.9)
        await node.connect(name)

    async with open_silent_port() as port, open_dialler(FixedPort(port)) as node:
        errors = await barnacle_errors(custom_transport(node, connect=connect), PEER)
    assert errors == ["no response within 7 s"]
