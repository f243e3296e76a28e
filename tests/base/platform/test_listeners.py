"""Listening sockets behave the same on every system."""

import errno
import socket
import struct

import pytest
import trio

from barnacle_trio._base.net import accepting, connecting, sockets
from barnacle_trio._base.platform import listeners
from barnacle_trio._base.platform.interfaces import external_addresses
from barnacle_trio.epmd import _client, _server, names
from tests.support.platforms import LINUX, WINDOWS
from tests.support.ports import free_port

LOOPBACK = "127.0.0.1"
WILDCARD = sockets.WILDCARD_ADDRESSES[0]


def port_of(sock):
    return sock.getsockname()[1]


@pytest.fixture
def external():
    addresses = external_addresses(4)
    if not addresses:
        pytest.skip("this host has no address besides loopback")
    return addresses[0]


@pytest.fixture(params=["default", "without socket tables"])
def any_method(request, monkeypatch):
    if request.param != "default":
        monkeypatch.setattr(listeners, "_SOCKET_TABLES", ["missing"])


def test_external_addresses_belong_to_this_host(external):
    assert not sockets.is_loopback(external)
    sockets.listen(external, 0).close()


@pytest.mark.skipif(not WINDOWS, reason="only Windows lists its addresses through the resolver")
@pytest.mark.parametrize("error", [UnicodeError(), socket.gaierror()], ids=["not ASCII", "unknown"])
def test_external_addresses_do_not_need_the_host_name(monkeypatch, error):
    """A fake resolver fails as Python does if the computer's name is not ASCII."""

    def fail(_name):
        raise error

    monkeypatch.setattr(socket, "gethostbyname_ex", fail)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: [(0, 0, 0, "", ("192.0.2.7", 0))])
    assert external_addresses(4) == ["192.0.2.7"]


def test_loopback_listener_is_not_reachable(any_method):
    with sockets.listen(LOOPBACK, free_port()) as listener:
        assert not listeners.listens_beyond_loopback(port_of(listener))


def test_other_listeners_are_reachable(any_method, external):
    for address in (WILDCARD, external):
        with sockets.listen(address, 0) as listener:
            assert listeners.listens_beyond_loopback(port_of(listener))


def test_closed_listener_is_not_reachable(any_method):
    """A draining node is still registered and connected, but has closed its listener."""
    with sockets.listen(LOOPBACK, free_port()) as listener:
        listener.setblocking(True)
        port = port_of(listener)
        with socket.create_connection((LOOPBACK, port)), listener.accept()[0]:
            listener.close()
            assert not listeners.listens_beyond_loopback(port)
            assert not sockets.has_listener(port, ())


def socket_row(address, port, state):
    [word] = struct.unpack("=I", socket.inet_aton(address))
    return f"0: {word:08X}:{port:04X} 00000000:0000 {state}\n"


CONNECTION_ROW = socket_row("192.0.2.7", 9100, "01")
UNREADABLE_ROW = "unreadable\n"  # A search that gets this far fails.


@pytest.fixture
def fake_tables(tmp_path, monkeypatch):
    """Provide a function that replaces the system's socket tables with lists of rows."""

    def replace(*tables):
        files = [tmp_path / str(index) for index in range(len(tables))]
        for file, rows in zip(files, tables, strict=True):
            file.write_text("".join(["header\n", *rows]), encoding="ascii")
        monkeypatch.setattr(listeners, "_SOCKET_TABLES", files)

    return replace


@pytest.mark.parametrize(("address", "is_reachable"), [(WILDCARD, True), (LOOPBACK, False)])
def test_listener_among_connections_in_fake_table(fake_tables, address, is_reachable):
    """The tables of gVisor are in no particular order."""
    other_listener = socket_row(WILDCARD, 80, "0A")
    fake_tables([other_listener, CONNECTION_ROW, socket_row(address, 9100, "0A")], [])
    assert listeners.listens_beyond_loopback(9100) == is_reachable


@pytest.mark.parametrize(("address", "is_reachable"), [(WILDCARD, True), (LOOPBACK, False)])
def test_connections_after_listener_in_fake_table_are_not_read(fake_tables, address, is_reachable):
    connections = [CONNECTION_ROW, UNREADABLE_ROW]
    fake_tables(connections, [socket_row(address, 9100, "0A"), *connections])
    assert listeners.listens_beyond_loopback(9100) == is_reachable


def test_search_of_fake_table_is_bounded(fake_tables):
    fake_tables([CONNECTION_ROW] * (listeners.MAX_SKIPPED_CONNECTIONS + 1) + [UNREADABLE_ROW])
    assert not listeners.listens_beyond_loopback(9100)


@pytest.mark.parametrize("first", [LOOPBACK, WILDCARD])
@pytest.mark.parametrize("second", [LOOPBACK, WILDCARD])
def test_listener_does_not_hide_another(first, second):
    with sockets.listen(first, free_port()) as listener:
        with pytest.raises(OSError) as raised:  # noqa: PT011 - the text depends on the system
            sockets.listen_on([second], port_of(listener))
        assert raised.value.errno == errno.EADDRINUSE


@pytest.mark.skipif(LINUX, reason="on Linux, no other program can bind the wildcard address")
async def test_port_mapper_takes_precedence_over_a_later_one(external, nursery):
    server = _server.EpmdServer(free_port())
    nursery.start_soon(server.run)
    try:
        later = sockets.listen(WILDCARD, server.port)
    except OSError:
        pytest.skip("this system refuses the wildcard address beside loopback")

    with later:
        server.listen(WILDCARD)
        server.close_listeners(keep=[WILDCARD])
        assert await names(external, server.port) == {}

        server.close_listeners(keep=[])
        sockets.listen(external, server.port).close()


async def test_late_refusal_on_loopback_is_not_awaited(monkeypatch, autojump_clock):
    """A fake `connect` never reports the refusal, which takes 2 s on Windows."""

    async def connect(_self, _address):
        await trio.sleep_forever()

    with trio.socket.socket() as sock:
        monkeypatch.setattr(type(sock), "connect", connect)
    with sockets.listen(LOOPBACK, free_port()) as listener:
        port = port_of(listener)
        with trio.move_on_after(10) as still_waiting:
            await _client._connect(LOOPBACK, port)
        assert still_waiting.cancelled_caught

    with trio.fail_after(1.5), pytest.raises(ConnectionRefusedError):
        await _client._connect(LOOPBACK, port)


async def test_late_refusal_is_awaited_if_another_address_has_the_port(monkeypatch, autojump_clock):
    """A fake `connect` reports the refusal after 2 s, as Windows does."""

    async def connect(_self, _address):
        await trio.sleep(2)
        raise ConnectionRefusedError

    with trio.socket.socket() as sock:
        monkeypatch.setattr(type(sock), "connect", connect)
    monkeypatch.setattr(connecting, "CONNECT_RETRY_INTERVAL", 2.5)
    with (
        sockets.listen(LOOPBACK, 0) as listener,
        trio.fail_after(_client.QUERY_TIMEOUT),
        pytest.raises(ConnectionRefusedError),
    ):
        await _client._connect("::1", port_of(listener))


@pytest.mark.parametrize(
    "address", ["127.0.0.1", pytest.param("::1", marks=pytest.mark.needs_ipv6)]
)
async def test_connection_reset_in_the_backlog(address):
    with sockets.listen(address, 0) as listener:
        with socket.create_connection((address, port_of(listener))) as check:
            size = len(check.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER, 8))
            linger = struct.pack("ii" if size == 8 else "HH", 1, 0)
            check.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)

        with socket.create_connection((address, port_of(listener))) as client:
            client.sendall(b"hello")
            received = []
            while b"hello" not in received:
                await trio.lowlevel.wait_readable(listener)
                for accepted, _address in accepting.accept(listener):
                    with accepted:
                        accepted.setblocking(True)
                        try:
                            received.append(accepted.recv(5))
                        except OSError:
                            received.append(None)
