"""Reading and writing sockets, also from the watchdog's thread."""

import socket

import pytest
import trio

from barnacle_trio._base.platform import advice, multicast
from barnacle_trio._base.platform.interfaces import ipv4_address_of
from barnacle_trio._base.platform.sockets import read_socket, send_from_thread, write_socket
from barnacle_trio.strategies._gossip.group import DEFAULT_GROUP, parse_group
from tests.support.platforms import not_under_wine
from tests.support.ports import free_port
from tests.support.process import WAIT_TIMEOUT


@pytest.fixture
def pair():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        yield ours, theirs


@pytest.mark.parametrize("default_timeout", [None, 5])
def test_read_never_blocks(pair, default_timeout):
    ours, theirs = pair
    socket.setdefaulttimeout(default_timeout)
    try:
        with pytest.raises(BlockingIOError):
            read_socket(ours.fileno(), 10)
        assert write_socket(theirs.fileno(), b"hello") == 5
    finally:
        socket.setdefaulttimeout(None)

    ours.setblocking(True)
    assert read_socket(ours.fileno(), 10) == b"hello"


def test_send_from_thread_reports_failure(pair):
    ours, theirs = pair
    send = send_from_thread()
    assert send(ours.fileno(), b"tick") == 4
    assert theirs.recv(4) == b"tick"
    assert send(-1, b"tick") == -1


def test_long_datagram_is_truncated():
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        sock.sendto(bytes(2000), sock.getsockname())
        assert multicast.receive_datagram(sock, 10) == (bytes(10), sock.getsockname())


async def test_refusal_has_a_description():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", free_port()))
        address = closed.getsockname()

    with trio.socket.socket() as sock, pytest.raises(ConnectionRefusedError) as raised:
        await sock.connect(address)
    advice.add_description(raised.value)
    assert "Unknown error" not in str(raised.value)


def test_socket_is_bound_before_it_joins_a_group(monkeypatch):
    ports = []
    monkeypatch.setattr(
        multicast, "join_ipv4_group", lambda sock, *_: ports.append(sock.getsockname()[1])
    )
    port = free_port()
    group = parse_group(group=DEFAULT_GROUP, port=port, interface=None, ttl=0, broadcast=False)
    group.open().close()
    assert ports == [port]


@pytest.mark.parametrize("kind", ["name", "index", "address"])
@not_under_wine("it cannot select an interface by its index")
def test_multicast_uses_the_chosen_interface(kind):
    index, name = socket.if_nameindex()[0]
    if ipv4_address_of(index) != "127.0.0.1":
        pytest.skip("the first interface is not known to be loopback")

    interface = {"name": name, "index": index, "address": "127.0.0.1"}[kind]
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    group = parse_group(group=DEFAULT_GROUP, port=port, interface=interface, ttl=0, broadcast=False)
    with group.open() as sock:
        group.send(sock, b"hello")
        sock.settimeout(WAIT_TIMEOUT)
        assert sock.recv(10) == b"hello"
