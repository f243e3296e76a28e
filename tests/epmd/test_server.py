"""Our port mapper: compatibility with OTP's epmd, names, addresses and handover."""

import errno
import re
import select
import socket
import struct
from contextlib import AsyncExitStack, ExitStack

import pytest
import trio

from barnacle_trio._base.errors import RemoteProtocolError
from barnacle_trio._base.net.accepting import MAX_ACCEPTS_PER_BATCH
from barnacle_trio._base.net.sockets import listen
from barnacle_trio.epmd import _server, _wire, names, serve_epmd
from tests.support import epmd_lab
from tests.support.beam import open_beam
from tests.support.epmd_lab import alive, ask, connect, framed, read_all, register, until_free
from tests.support.platforms import (
    LINUX,
    LIST_LISTENERS,
    LOOPBACK_ADDRESSES,
    needs_loopback_addresses,
    needs_overlapping_listeners,
)
from tests.support.ports import start_epmd
from tests.support.process import WAIT_TIMEOUT, until


def entry(name_size, rest):
    """Return a registration request that declares a name of ``name_size`` bytes."""
    return framed(b"x" + struct.pack(">HBBHHH", 1, 77, 0, 6, 5, name_size) + rest)


REQUESTS = {
    "duplicate": framed(alive(b"a", 6666)), "old duplicate": framed(alive(b"a", 6666, highest=5)),
    "found": framed(b"za"), "found, with a C terminator": framed(b"za\0"),
    "extra data": framed(b"zextra"), "old node": framed(b"zold"), "unknown": framed(b"znobody"),
    "whole name": framed(b"za@127.0.0.1"), "not utf-8": framed(b"z\xff"),
    "empty name": framed(b"z"), "long name": framed(b"z" + b"n" * 255),
    "too long name": framed(b"z" + b"n" * 256), "nul inside": framed(b"za\0b"),
    "nothing but a nul": framed(b"z\0"), "names": framed(b"n"), "names and more": framed(b"nxx"),
    "dump": framed(b"d"), "kill": framed(b"k"), "stop": framed(b"sa"),
    "stop nobody": framed(b"snobody"), "stop nothing": framed(b"s"),
    "unknown request": framed(b"?"), "zero request": framed(b"\0"), "no request": b"\0\0",
    "two requests": framed(b"za") * 2, "too long request": framed(b"n" * 5000),
    "nameless": framed(alive(b"")), "nul registered": framed(alive(b"a\0b")),
    "too long registered": framed(alive(b"n" * 256)),
    "not utf-8 registered": framed(alive(b"\xff")), "nothing registered": framed(b"x"),
    "cut off in the numbers": framed(b"x" + bytes(9)), "cut off": framed(alive(b"cut")[:-1]),
    "lying name": entry(50, b"a\0\0"), "lying extra": entry(1, b"a\0\x50"),
}  # fmt: skip


async def test_responses_match_otp_epmd(server_port, port):
    async with epmd_lab.real_epmd(port), AsyncExitStack() as held:
        for target in (server_port, port):
            for body, expected in (
                (alive(b"a"), b"v\0"),
                (alive(b"b", 65535), b"v\0"),
                (alive(b"extra", extra=b"hello"), b"v\0"),
                (alive(b"old", highest=5), b"y\0\0"),
                (alive(b"n" * 255), b"v\0"),
            ):
                stream, answer = await register(target, body)
                await held.enter_async_context(stream)
                assert answer.startswith(expected)
        answers = {
            label: await answer_to(server_port, request) for label, request in REQUESTS.items()
        }
        otp_answers = {label: await answer_to(port, request) for label, request in REQUESTS.items()}
    # OTP's epmd registers a 255-byte name, but closes the connection on its lookup. Ours responds.
    assert (otp_answers.pop("long name"), answers.pop("long name")[:2]) == (b"", b"w\0")
    assert answers == otp_answers
    assert answers["names"].count(b"\n") == 5  # the responses are not all empty
    assert b"<a> at port 1234, fd = N" in answers["dump"]


async def answer_to(port, request):
    """Return the response to a request, with ports and descriptors masked."""
    async with await connect(port) as stream:
        await stream.send_all(request)
        # OTP's epmd may leave the connection open after refusing a registration.
        refusal = request[2:3] == b"x"
        answer = await (stream.receive_some() if refusal else read_all(stream))
    return re.sub(rb"fd = \d+", b"fd = N", answer.replace(struct.pack(">I", port), b"PORT"))


@pytest.mark.parametrize(
    ("name", "answer"),
    [
        ("a@b", "760100000063"), ("n" * 256, "760100000063"), ("é" * 128, "760100000063"),
        ("a b", "760100000063"), ("a at port 1\nname b", "760100000063"),
        ("\x1b[2J", "760100000063"), ("\u202e", "760100000063"), ("\udcff", "760100000063"),
        ("a\0", ""), ("", ""), ("n" * 255, "7600"), ("é", "7600"), ("Elixir.My-App_1", "7600"),
    ],
    ids=ascii,
)  # fmt: skip
async def test_name_validation(server_port, name, answer):
    stream, response = await register(server_port, alive(name.encode(errors="surrogateescape")))
    async with stream:
        assert response.hex().startswith(answer)
        assert bool(response) == bool(answer)
        assert ((await ask(server_port, framed(b"n")))[4:] != b"") == (answer == "7600")


async def test_port_zero_is_refused(server_port):
    assert (await ask(server_port, framed(alive(b"a", 0)))).hex() == "760100000063"


async def test_beam_nodes_use_our_server(erlang, epmd_port, nursery):
    await start_epmd(nursery)
    async with open_beam(erlang) as one, open_beam(erlang) as two:
        both = sorted(beam.name.partition("@")[0] for beam in (one, two))
        assert await one.eval(f"net_adm:ping('{two.name}')") == "pong"
        listed = '{ok, Names} = net_adm:names("127.0.0.1"), lists:sort([N || {N, _} <- Names])'
        assert await two.eval(listed) == f'["{both[0]}","{both[1]}"]'
        assert await two.eval("is_integer(erlang:system_info(creation))") == "true"
        await one.kill()
        await until_free(epmd_port, one.name.partition("@")[0].encode())
        assert two.name.partition("@")[0] in await names()


@pytest.mark.slow
@pytest.mark.needs_ipv6
async def test_ipv6_beam_registers(erlang, epmd_port, nursery):
    await start_epmd(nursery)
    async with open_beam(erlang, "six@::1", flags=("-proto_dist", "inet6_tcp")) as six:
        assert await six.eval("node()") == "'six@::1'"
        assert (await names("::1")).keys() == {"six"}
    await until_free(epmd_port, b"six")


async def test_accepts_in_bounded_batches(nursery):
    """Clients are accepted in batches, which are limited so that other tasks can run."""
    server = _server.EpmdServer(0)
    clients = (6 if LINUX else 3) * MAX_ACCEPTS_PER_BATCH  # macOS queues at most 128 connections.
    with ExitStack() as stack:
        waiting = set()
        for _ in range(clients):
            sock = socket.create_connection(("127.0.0.1", server.port))
            stack.enter_context(sock).sendall(framed(b"n"))
            waiting.add(sock)
        nursery.start_soon(server.run)
        answered = []  # responses per scheduler pass; the kernel may deliver some late
        while waiting:
            await trio.lowlevel.checkpoint()
            ready, _writable, _failed = select.select(waiting, [], [], 0)
            waiting -= {*ready}
            if ready:
                answered.append(len(ready))
    assert len(answered) < MAX_ACCEPTS_PER_BATCH
    assert max(answered) < clients


async def test_quick_restart_gets_next_creation(server_port):
    stream, answer = await register(server_port, alive(b"again"))
    first = int.from_bytes(answer[2:])
    for number in range(20):
        assert answer == b"v\0" + (first + number).to_bytes(4)
        # Nothing is awaited in between: the server sees the close and the new request together.
        stream.socket.close()
        sock = socket.create_connection(("127.0.0.1", server_port))
        sock.sendall(framed(alive(b"again")))
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(sock))
        answer = await stream.receive_some()
    await stream.aclose()
    await until_free(server_port, b"again")


async def test_released_name_is_not_listed(server_port):
    for number in range(10):
        name = f"gone{number}"
        with socket.create_connection(("127.0.0.1", server_port)) as owner:
            owner.sendall(framed(alive(name.encode())))
            while name not in await names("127.0.0.1", server_port):
                await trio.lowlevel.checkpoint()
        with socket.create_connection(
            ("127.0.0.1", server_port)
        ) as next_one:  # before the close is seen
            next_one.sendall(framed(alive(name.encode(), port=0)))  # port 0 is refused
            await trio.sleep(0.02)
        assert name not in await names("127.0.0.1", server_port)


@pytest.mark.parametrize("how", ["half-closed", "reset", "bytes"])
async def test_registration_ends_with_socket(server_port, how):
    stream, _answer = await register(server_port, alive(b"gone"))
    async with stream:
        if how == "half-closed":
            await stream.send_eof()
        elif how == "reset":
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            stream.socket.close()
        else:
            await stream.send_all(b"?")
        await until_free(server_port, b"gone")


async def test_half_closed_query_is_answered(server_port):
    async with await connect(server_port) as stream:
        await stream.send_all(framed(b"n"))
        await stream.send_eof()
        assert await read_all(stream) == struct.pack(">I", server_port)


@needs_loopback_addresses
@needs_overlapping_listeners
async def test_listening_addresses(server):
    port = server.port
    assert server._listeners.keys() == {*LOOPBACK_ADDRESSES}
    with pytest.raises(OSError, match="connect"):
        await trio.open_tcp_stream("127.0.0.2", port)
    server.listen("127.0.0.2")
    server.listen("127.0.0.2")
    assert await ask(port, framed(b"n"), host="127.0.0.2") == struct.pack(">I", port)
    server.listen("0.0.0.0")  # noqa: S104
    server.listen("127.0.0.3")
    assert server._listeners.keys() == {*LOOPBACK_ADDRESSES, "127.0.0.2", "0.0.0.0"}  # noqa: S104
    for host in (*LOOPBACK_ADDRESSES, "127.0.0.2", "127.0.0.3"):
        assert await ask(port, framed(b"n"), host=host) == struct.pack(">I", port)


@needs_overlapping_listeners
async def test_wildcard_keeps_connections(server):
    holder, _answer = await register(server.port, alive(b"kept"))
    async with holder:
        with socket.create_connection(("127.0.0.1", server.port)) as waiting:
            server.listen("0.0.0.0")  # noqa: S104  # before the server could accept
            waiting.setblocking(False)
            stream = trio.SocketStream(trio.socket.from_stdlib_socket(waiting))
            await stream.send_all(framed(b"zkept"))
            assert (await read_all(stream)).startswith(b"w\0")


@pytest.mark.parametrize(
    ("loopback", "wildcard"),
    [("127.0.0.1", "0.0.0.0"), pytest.param("::1", "::", marks=pytest.mark.needs_ipv6)],  # noqa: S104
)
@needs_overlapping_listeners
async def test_wildcard_never_frees_port(loopback, wildcard, server, monkeypatch):
    bind = socket.socket.bind
    refused = 0

    def assert_in_use():
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EADDRINUSE):
            listen(loopback, server.port)

    def bind_second(sock, address):
        nonlocal refused
        with monkeypatch.context() as patch:
            patch.setattr(socket.socket, "bind", bind, raising=False)
            assert_in_use()
            socket.create_connection((loopback, server.port)).close()
        refused += 1
        bind(sock, address)

    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "bind", bind_second, raising=False)
        server.listen(wildcard)
    assert refused == 1 if LINUX else refused >= 1  # Other systems probe addresses with `bind`.
    assert_in_use()


async def test_port_in_use_gives_advice(server_port):
    advice = (
        rf"port {server_port} is in use.*`{LIST_LISTENERS}[^`]*`.*Stop all nodes on this host"
        ".*If another program has the port.*ERL_EPMD_PORT.*all nodes of the cluster"
    )
    with pytest.raises(OSError, match=advice):
        await serve_epmd(port=server_port)


async def test_handover_keeps_connections(server):
    port = server.port
    kept, answer = await register(port, alive(b"kept", extra=b"more"))
    ended, _answer = await register(port, alive(b"ended"))
    late, _answer = await register(port, alive(b"late"))
    await ended.aclose()
    async with kept, late:
        state = await server.hand_over()
        waiting = await connect(port)
        await waiting.send_all(framed(b"zkept"))
        new = _server.EpmdServer(port, handover=state)
        async with trio.open_nursery() as successor:
            successor.start_soon(new.run)
            assert (await read_all(waiting)).endswith(b"kept\0\4more")
            assert [entry.name for entry in new.entries] == ["late", "kept"]
            stream, again = await register(port, alive(b"third"))
            assert int.from_bytes(again[2:]) > int.from_bytes(answer[2:])
            await stream.aclose()
            await late.aclose()
            await until_free(port, b"late")
            successor.cancel_scope.cancel()
        await waiting.aclose()


async def test_handover_waits_for_request(server):
    states = []

    async def hand_over():
        states.append(await server.hand_over())

    request = framed(alive(b"slow"))
    async with await connect(server.port) as stream:
        await stream.send_all(request[:5])
        await until(lambda: server._pending)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(hand_over)
            await trio.testing.wait_all_tasks_blocked()
            assert not states
            await stream.send_all(request[5:])
        assert [entry.name for entry, _sock in states[0].names] == ["slow"]
        states[0].close()


async def test_handover_wait_is_bounded(server, monkeypatch):
    monkeypatch.setattr(_server, "_HANDOVER_GRACE_SECONDS", 0.01)
    async with await connect(server.port):
        await until(lambda: server._pending)
        with trio.fail_after(WAIT_TIMEOUT):
            state = await server.hand_over()
        assert server._pending
        assert not state.names
        state.close()


async def test_server_is_ki_protected(server_port, monkeypatch):
    """Otherwise Ctrl-C would stop the server before its node can hand it over."""
    protected = []

    def check(*_arguments):
        protected.append(trio.lowlevel.currently_ki_protected())
        raise RemoteProtocolError("stop here")

    monkeypatch.setattr(_wire, "extract_request", check)
    assert await ask(server_port, framed(b"n")) == b""
    assert protected == [True]
