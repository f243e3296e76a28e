"""The port mapper client, against real and misbehaving servers."""

import socket
import struct

import pytest
import trio

from barnacle_trio import NodeName
from barnacle_trio._base import errors as _errors
from barnacle_trio._base.net.sockets import reusing_addresses
from barnacle_trio.epmd import Epmd, PortEntry, _client, lookup, names, open_registration
from barnacle_trio.epmd import _wire as wire
from tests.support.cluster_lab import black_hole
from tests.support.epmd_lab import Hosts, mute, open_member, real_epmd, says, stand_in
from tests.support.platforms import LOOPBACK_ADDRESSES, WINDOWS
from tests.support.ports import free_port

ENTRY = PortEntry(name="a", port=1234)
FOUND = wire.encode_port_response(ENTRY)


async def register(port):
    async with open_registration("a", 1234, host="127.0.0.1", port=port):
        pytest.fail("the registration should have failed")


QUERIES = {
    "names": lambda port: names("127.0.0.1", port),
    "lookup": lambda port: lookup("a", "127.0.0.1", port),
    "registration": register,
}
all_queries = pytest.mark.parametrize("query", QUERIES.values(), ids=QUERIES)


async def test_queries_against_otp_epmd(port):
    async with real_epmd(port):
        for host in (*LOOPBACK_ADDRESSES, "localhost"):
            async with open_registration("a", 1234, host=host, port=port) as registration:
                assert registration.creation >= 4
                assert await names(host, port) == {"a": 1234}
                assert await lookup("a", host, port) == ENTRY
                assert await lookup("b", host, port) is None
                with pytest.raises(_errors.NameTakenError):
                    await register(port)
            while await names(host, port):
                await trio.lowlevel.checkpoint()


async def test_lookup_returns_registered_entry(server_port):
    async with open_registration("a", 99, port=server_port, hidden=True, extra=b"more"):
        entry = await lookup("a", "127.0.0.1", server_port)
        assert entry == PortEntry(name="a", port=99, node_type=72, extra=b"more")
        assert entry.hidden


@pytest.mark.needs_ipv6
async def test_localhost_tries_ipv4_and_ipv6(nursery):
    port = await stand_in(nursery, says(bytes(4) + b"name six at port 6\n"))
    assert await names("localhost", port) == {"six": 6}
    # An ephemeral port could have another listener on 127.0.0.1, which is tried first.
    six = await stand_in(nursery, says(b"w\1"), free_port(), host="::1")
    assert await lookup("a", "localhost", six) is None


async def test_default_port_from_environment(nursery, monkeypatch):
    monkeypatch.delenv("ERL_EPMD_PORT", raising=False)
    assert _client.mapper_port() == 4369
    monkeypatch.setenv("ERL_EPMD_PORT", str(await stand_in(nursery, says(bytes(4)))))
    assert await names() == {}
    for text in ("", "x", "0", "65536", "0000655359", "-1", "4369 ", "4369x", "\u0661", "9" * 5000):
        monkeypatch.setenv("ERL_EPMD_PORT", text)
        with pytest.raises(_errors.ConfigurationError, match="ERL_EPMD_PORT must be a TCP port"):
            await names()


@pytest.mark.parametrize("basename", ["", "a@b", "a b", "a\0", "n" * 256, "a\n", "\udcff", None])
async def test_invalid_arguments(basename):
    with pytest.raises(_errors.ConfigurationError, match="before the '@'"):
        await lookup(basename, "127.0.0.1")
    for name, port, extra, reason in (
        (basename, 1234, b"", "before the '@'"),
        *(("a", port, b"", "listen_port must be an integer from 1") for port in (0, -1, 65536)),
        *(("a", 1234, bytes(size), "the length of extra must be") for size in (1701, 1 << 16)),
    ):
        with pytest.raises(_errors.ConfigurationError, match=reason):
            await open_registration(name, port, extra=extra).__aenter__()


# -- Unresponsive servers -------------------------------------------------------------------------


@all_queries
async def test_connection_refused(query):
    with pytest.raises(_errors.PeerUnreachable, match="no port mapper answers at") as caught:
        await query(free_port())
    assert isinstance(caught.value.__cause__, OSError)


async def drip(stream, _request):
    for _ in range(1000):
        await stream.send_all(b"\0")
        await trio.sleep(1)


@pytest.mark.parametrize(
    ("query", "answer"),
    [*((query, mute) for query in QUERIES), ("names", drip), ("lookup", drip)],
    ids=lambda value: getattr(value, "__name__", value),
)
async def test_query_times_out_after_5s(query, answer, autojump_clock, nursery):
    port = await stand_in(nursery, answer)
    start = trio.current_time()
    with pytest.raises(_errors.PeerUnreachable, match="did not answer within 5 s") as caught:
        await QUERIES[query](port)
    assert trio.current_time() - start == pytest.approx(5.0, abs=0.1)
    assert isinstance(caught.value.__cause__, trio.TooSlowError)


async def reset(stream, _request):
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    await trio.aclose_forcefully(stream)


@all_queries
@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (says(), "closed (without an answer|the connection without answering)"),
        (reset, "reset the connection"),
    ],
    ids=["closes", "resets"],
)
async def test_server_closes_connection(query, answer, reason, nursery):
    with pytest.raises(_errors.PeerUnreachable, match=reason):
        await query(await stand_in(nursery, answer))


@pytest.mark.parametrize("host", ["", "a\0b", "a" * 70, "no such host", "[::1]", "é\udcff"])
async def test_invalid_host_is_unreachable(host):
    trio.socket.set_custom_hostname_resolver(Hosts({}))
    with pytest.raises(_errors.PeerUnreachable):
        await names(host, free_port())


async def test_self_connect_counts_as_refused(monkeypatch, port):
    def bound(*arguments):
        sock = socket.socket(*arguments)
        sock.bind(("127.0.0.1", port))
        return trio.socket.from_stdlib_socket(sock)

    monkeypatch.setattr(trio.socket, "socket", bound)
    with pytest.raises(_errors.PeerUnreachable, match="nothing is listening on that port"):
        await names("127.0.0.1", port)


async def test_unanswered_connect_is_replaced(autojump_clock, monkeypatch):
    opened = []
    open_socket = trio.socket.socket

    def count(*arguments):
        opened.append(round(trio.current_time()))
        return open_socket(*arguments)

    with black_hole() as port:
        monkeypatch.setattr(trio.socket, "socket", count)
        with pytest.raises(_errors.PeerUnreachable, match="did not answer"):
            await names("127.0.0.1", port)
    # The kernel repeats each SYN after a second.
    # Windows needs more than two seconds to report a refusal, so its later attempts last longer.
    assert opened == ([0, 1, 4] if WINDOWS else [0, 1, 3])


async def test_timeout_of_dial_does_not_blame_its_finished_lookup(autojump_clock):
    with (
        black_hole() as port,
        reusing_addresses("known.test", ["127.0.0.1"]),
        pytest.raises(_errors.PeerUnreachable, match=r"did not answer within 5 s$"),
    ):
        await names("known.test", port)


async def test_caller_deadline_propagates(nursery):
    port = await stand_in(nursery, mute)
    with pytest.raises(trio.TooSlowError), trio.fail_after(0.02):
        await names("127.0.0.1", port)


# -- Invalid responses ----------------------------------------------------------------------------

HTTP = b"HTTP/1.1 400 Bad Request\r\n\r\n"


@pytest.mark.parametrize(
    ("query", "answer", "why"),
    [
        ("lookup", HTTP, "response to a lookup: b'HTTP/1.1"),
        ("lookup", FOUND[:1], "invalid response to a lookup"),
        ("lookup", FOUND[:-1], "too short for its name of 1 bytes"),
        ("lookup", b"w\0" + struct.pack(">HBBHHH", 1, 77, 0, 6, 5, 0xFFFF) + b"abc", "65535 bytes"),
        ("lookup", wire.encode_port_response(PortEntry(name="b", port=1234)), "but got 'b'"),
        ("lookup", wire.encode_port_response(PortEntry(name="a", port=0)), "port 0"),
        (
            "lookup",
            wire.encode_port_response(PortEntry(name="a", port=1, highest=4, lowest=5)),
            "invalid version range",
        ),
        ("lookup", FOUND[:-2] + b"\1\0", "256 bytes"),
        ("names", HTTP, "invalid list of names: b'HTTP/1.1"),
        ("names", b"\0\0\x11", "invalid list of names"),
        ("registration", HTTP, "response to a registration: b'HTTP/1.1"),
        ("registration", b"w\1", "invalid response to a registration"),
        ("registration", b"v" + bytes(6), "after the response"),
        ("registration", b"y" + bytes(4), "after the response"),
    ],
)
async def test_invalid_response_error(query, answer, why, nursery):
    port = await stand_in(nursery, says(answer))
    with pytest.raises(
        _errors.RemoteProtocolError, match=f"port {port} is not a working port mapper.*{why}"
    ):
        await QUERIES[query](port)


@pytest.mark.parametrize(
    ("query", "limit"),
    [("names", wire.MAX_NAMES_RESPONSE_BYTES), ("lookup", wire.MAX_PORT_RESPONSE_BYTES)],
)
async def test_response_size_is_limited(query, limit, nursery):
    sent = 0

    async def flood(stream, _request):
        nonlocal sent
        for _ in range(1600):
            await stream.send_all(b"name a at port 1\n" * 4096)
            sent += 1
        pytest.fail("the client read the whole response")

    with pytest.raises(_errors.RemoteProtocolError, match=f"exceeds {limit} bytes"):
        await QUERIES[query](await stand_in(nursery, flood))
    assert sent < 400


async def test_invalid_names_are_skipped(nursery, caplog):
    lines = bytes(4) + b"name ok at port 1\nname \x1b[2J at port 2\nname a@b at port 3\nname c"
    port = await stand_in(nursery, says(lines))
    assert await names("127.0.0.1", port) == {"ok": 1}
    assert "skipped 3 invalid or excess names" in caplog.text
    assert "\x1b" not in caplog.text


async def test_third_party_responses(nursery):
    port = await stand_in(nursery, says(FOUND + bytes(2)))  # as Go nodes send it
    assert await lookup("a", "127.0.0.1", port) == ENTRY
    port = await stand_in(nursery, says(b"w\x63"))
    assert await lookup("a", "127.0.0.1", port) is None
    with pytest.raises(_errors.PeerUnreachable, match="not registered"):
        await Epmd(port=port).lookup(NodeName("a@127.0.0.1"))


@pytest.mark.parametrize("answer", ["760100000063", "79010063"])
async def test_refusal_raises_name_taken(answer, nursery):
    with pytest.raises(_errors.NameTakenError, match="'a' is taken"):
        await register(await stand_in(nursery, says(bytes.fromhex(answer))))


def send_bytewise(answer):
    """Return a handler that sends the response byte by byte and keeps the connection open."""

    async def handler(stream, _request):
        for byte in answer:
            await stream.send_all(bytes((byte,)))
            await trio.lowlevel.checkpoint()
        await trio.sleep_forever()

    return handler


@pytest.mark.parametrize("answer", ["760000000000", "79000000", "79000003"])
async def test_unusable_creation_is_replaced(answer, nursery):
    mapper = Epmd(port=await stand_in(nursery, send_bytewise(bytes.fromhex(answer))))
    creations = set()
    for _ in range(3):
        async with open_member(mapper, "a@127.0.0.1") as member:
            creations.add(member.creation)
    assert len(creations) == 3
    assert all(4 <= creation < 2**32 for creation in creations)
