"""Both sides of the handshake, with valid, malformed, reflected and replayed messages."""

import hmac
import logging
from collections import deque
from contextlib import nullcontext, suppress
from functools import partial

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import memory_stream_pair

from barnacle_trio import CookieRejected, HandshakeRefused, NodeName, open_node
from barnacle_trio._base.errors import (
    NameTakenError,
    PeerUnreachable,
    RemoteProtocolError,
    WrongNode,
)
from barnacle_trio._beam.connections import accept, handshake
from barnacle_trio._beam.connections.challenges import digest
from barnacle_trio._beam.protocol import frames
from barnacle_trio._beam.protocol.frames import OUR_FLAGS, Flag
from tests.support import beam
from tests.support.epmd_lab import read_all
from tests.support.handshakes import (
    ANN,
    BOB,
    COOKIE,
    FLAGS,
    MESSAGES,
    OTP_25,
    OTP_29,
    Acceptor,
    challenge_in,
    challenge_message,
    challenged_acceptor,
    feed_initiator,
    framed,
    handshake_result,
    initiator,
    name_message,
    new_registry,
    receive_name,
    reply_message,
    status,
)
from tests.support.intruder import reachable_node
from tests.support.process import until
from tests.support.scale import resident_bytes

OK = status(b"ok")
OK_AND_CHALLENGE = status(b"ok") + challenge_message(1)


@pytest.mark.parametrize("read_size", [1, 2, 3, 7, 20, 1000])
@pytest.mark.parametrize("header", [2, 4])
@pytest.mark.parametrize("replace", [True, False])
@pytest.mark.parametrize("status", ["ok", "ok_simultaneous", "alive"])
async def test_successful_handshake(status, replace, header, read_size):
    """The handshake works for any read size, and preserves the data that follows it."""
    ours, theirs = memory_stream_pair()
    connected = set()

    def channel(stream):
        return handshake.HandshakeChannel(
            partial(stream.receive_some, read_size), stream.send_all, header
        )

    async def end(stream, result):
        await stream.send_all(b"a frame")
        stream.send_stream.close()
        assert result.leftover + await read_all(stream) == b"a frame"
        connected.add((result.peer, result.agreed))

    async def dial():
        options = {"may_replace": lambda: replace}
        await end(
            ours,
            await handshake.initiate_handshake(
                channel(ours), ANN, BOB.name, COOKIE, new_registry(), **options
            ),
        )

    async def accept():
        server_channel = channel(theirs)
        claim = await handshake.read_claim(server_channel)
        result = await handshake.accept_handshake(
            server_channel, BOB, claim, status, COOKIE, new_registry(), confirm=confirm
        )
        assert (result is None) is name_is_taken
        if result is not None:
            await end(theirs, result)

    async def confirm(peer):
        return peer == ANN

    name_is_taken = status == "alive" and not replace
    with pytest.RaisesGroup(NameTakenError) if name_is_taken else nullcontext():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept)
            await dial()
    agreed = OUR_FLAGS | Flag.PUBLISHED
    assert connected == (set() if name_is_taken else {(ANN, agreed), (BOB, agreed)})


# -- the initiator ---------------------------------------------------------------------------------

TOO_OLD = FLAGS & ~int(Flag.HANDSHAKE_23 | Flag.MANDATORY_25_DIGEST)
WRONG_NODE_ERROR = "bob@127.0.0.1 was dialled, but eve@127.0.0.1 answered"
ERROR_CASES = [
    (status(b"nok"), handshake.HandshakeNok, ""),  # The peer is dialling us.
    (status(b"not_allowed"), HandshakeRefused, "bob@127.0.0.1 does not allow"),
    *(
        (status(text), RemoteProtocolError, "unknown status")
        for text in (b"", b"OK", b"ok ", b"true", b"named:\0\x01a\0\0\0\1", b"\xff\n")
    ),
    # A different node answers, and must not be sent our digest.
    (OK + challenge_message(name=b"eve@127.0.0.1"), WrongNode, WRONG_NODE_ERROR),
    (OK + challenge_message(name=b"Bob@127.0.0.1"), WrongNode, "Bob"),
    (OK + challenge_message(name=b"bob@10.0.0.7"), WrongNode, "not headless (clusterIP: None)"),
    (OK + challenge_message(name=b"bob@127.0.0.1\0"), RemoteProtocolError, ""),
    (OK + challenge_message(flags=TOO_OLD), HandshakeRefused, "it lacks HANDSHAKE_23"),
    (OK + framed(b"n\0\5" + bytes(8) + b"b@h"), RemoteProtocolError, "before OTP 23"),
    (OK_AND_CHALLENGE + challenge_message(2), RemoteProtocolError, "expected an acknowledgement"),
    (OK_AND_CHALLENGE + framed(b"a" + bytes(16)), CookieRejected, ""),
    (b"HTTP/1.1 400 Bad Request\r\n\r\n", RemoteProtocolError, "seems to speak HTTP"),
    (b"\x15\x03\x03\x00\x02\x02\x46", RemoteProtocolError, "seems to speak TLS"),
]
EOF_CASES = [
    (b"", handshake.HandshakeNok, ""),
    (b"\0", PeerUnreachable, ""),
    (OK, PeerUnreachable, ""),
    (status(b"alive"), PeerUnreachable, ""),
    (OK_AND_CHALLENGE, CookieRejected, "most likely because the cookies differ"),
    (OK_AND_CHALLENGE + b"\0\x11a", PeerUnreachable, ""),
]
"""The error for a closed stream depends on the data that came before."""


@pytest.mark.parametrize(("answer", "error", "reason"), ERROR_CASES + EOF_CASES)
def test_initiator_errors(answer, error, reason):
    driver = initiator()
    driver.begin()
    with pytest.raises(error) as caught:
        assert driver.receive(answer) is driver.eof()
    assert type(caught.value) is error
    assert reason in str(caught.value)
    assert str(caught.value).isprintable()
    if error is CookieRejected:
        assert driver.peer == BOB  # The quarantine needs the peer's creation.
    with pytest.raises(RuntimeError, match="this handshake has ended"):
        driver.eof()


def asked_whether_alive():
    acceptor = receive_name(Acceptor(BOB, new_registry()))
    acceptor.ask_alive(COOKIE)
    return acceptor


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: Acceptor(BOB, new_registry()), "before sending its name"),
        (asked_whether_alive, "ann@127.0.0.1 closed"),
        (lambda: challenged_acceptor()[0], "after this node's challenge"),
    ],
)
def test_acceptor_eof_errors(make, reason):
    with pytest.raises(PeerUnreachable, match=reason):
        make().eof()


# -- the acceptor ----------------------------------------------------------------------------------


def refusal_reason(data, header=2):
    """Return the error for this data, which must be the same if it arrives byte by byte."""
    reasons = set()
    for parts in ([data], [bytes([byte]) for byte in data]):
        acceptor = Acceptor(BOB, new_registry(), header=header)
        with pytest.raises(RemoteProtocolError) as caught:
            deque(map(acceptor.receive, parts), maxlen=0)
        reasons.add(str(caught.value))
        assert acceptor.peer is None
    [reason] = reasons
    assert reason.isascii()
    assert reason.isprintable()
    assert len(reason) <= 200
    return reason


WRONG_NAME_LENGTH = name_message()[2:15] + b"\0\xff" + name_message()[17:]
OTHER_PROTOCOLS = {
    "HTTP": b"GET / HTTP/1.1\r\n\r\n",
    "HTTP ": b"POST /x HTTP/1.1\r\n\r\n",
    "HTTP/2": b"PRI * HTTP/2.0\r\n\r\n",
    "SSH": b"SSH-2.0-OpenSSH_9.2\r\n",
    "TLS": b"\x16\x03\x01\x02\x00\x01\x00",
}
INVALID_NAMES = (
    b"", b"ann", b"@host", b"ann@", b"a@b@c", b"a" * 250 + b"@host.x", b"an\0n@host",
    b"ann\n@host", b"ann@ho st", b"ann\x1b[31m@host", b"\xe4nn@host", "ann\u202e@host".encode(),
    b"ann@[::1]",
)  # fmt: skip
INVALID_MESSAGES = {
    **{
        protocol: (data, f"peer seems to speak {protocol.strip()}")
        for protocol, data in OTHER_PROTOCOLS.items()
    },
    "empty": (b"\0\0", "an empty handshake message"),
    "huge": (b"\xff\xff", "65535 bytes was announced"),
    "above the limit": ((1025).to_bytes(2), "1025 bytes"),
    "before OTP 23": (framed(b"n\0\5" + bytes(4) + b"ann@127.0.0.1"), "before OTP 23"),
    "wrong name length": (framed(WRONG_NAME_LENGTH), "expected a name of 255 bytes"),
    **{f"the name {name!r}": (name_message(name), "") for name in INVALID_NAMES},
    **{f"{kind} first": (MESSAGES[kind], "") for kind in ("status", "reply", "ack", "frame")},
}


@pytest.mark.parametrize("case", INVALID_MESSAGES)
def test_invalid_first_message(case):
    data, reason = INVALID_MESSAGES[case]
    assert reason in refusal_reason(data)
    if case in OTHER_PROTOCOLS:
        assert reason in refusal_reason(data, header=4)


def open_peer():
    return open_node(beam.unique("peer"), cookie=beam.COOKIE)


async def test_port_survives_invalid_messages():
    messages = [*(data for data, _ in INVALID_MESSAGES.values()), name_message(flags=0)]
    async with reachable_node() as (node, port), open_peer() as peer:
        for data in messages:
            async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
                await stream.send_all(data)
                assert await read_all(stream) in (b"", status(b"not_allowed")), data
        await peer.connect(node.name)


@pytest.mark.slow
async def test_handshake_flood_is_bounded(caplog):
    """Two thousand clients leave their handshake unfinished, and ten thousand send garbage."""
    caplog.set_level(logging.CRITICAL)
    messages = [data for data, _ in INVALID_MESSAGES.values()]

    async def connect_client(port, number, held=None):
        stream = await trio.open_tcp_stream("127.0.0.1", port)
        with suppress(trio.BrokenResourceError):
            if held is not None:
                held.append(stream)
                if number % 2:
                    await stream.send_all(name_message(b"half@127.0.0.1"))
                return
            await stream.send_all(messages[number % len(messages)])
            if number % 3:
                await read_all(stream)
        await trio.aclose_forcefully(stream)

    async def flood(port, count, held=None):
        for start in range(0, count, 20):
            async with trio.open_nursery() as nursery:
                for number in range(start, start + 20):
                    nursery.start_soon(connect_client, port, number, held)

    async with reachable_node() as (node, port), open_peer() as peer:
        await flood(port, 1000)
        before = resident_bytes()
        tasks = trio.lowlevel.current_statistics().tasks_living
        await flood(port, 10_000)
        await until(lambda: len(node._runtime.handshake_server.pending_handshakes) == 0)
        assert resident_bytes() - before < 4 * 1024 * 1024
        held = []
        await flood(port, 2000, held)
        assert (
            0
            < len(node._runtime.handshake_server.pending_handshakes)
            <= accept.MAX_PENDING_HANDSHAKES
        )
        await peer.connect(node.name)
        assert resident_bytes() - before < 64 * 1024 * 1024
        for stream in held:
            await read_all(stream)  # This returns because the node has closed the stream.
            await trio.aclose_forcefully(stream)
        await peer.disconnect(node.name)
        await until(lambda: trio.lowlevel.current_statistics().tasks_living <= tasks)


def test_message_size_limit():
    assert "4294967295 bytes" in refusal_reason(b"\xff\xff\xff\xff", header=4)
    assert Acceptor(BOB, new_registry()).receive((1024).to_bytes(2) + bytes(1023)) == []


def test_unusual_but_valid_names():
    for name in (b"a" * 250 + b"@host", b"ann@fdaa:0:1::3"):
        for later in (b"", b"more"):  # Trailing data is reserved for later versions.
            [event] = Acceptor(BOB, new_registry()).receive(framed(name_message(name)[2:] + later))
            assert event.peer.name == name.decode()


def test_wrong_digest_is_refused(monkeypatch):
    compared = []

    def compare(ours, theirs):
        compared.append(theirs)
        return ours == theirs

    monkeypatch.setattr(hmac, "compare_digest", compare)
    challenges = new_registry()
    acceptor, challenge = challenged_acceptor(challenges=challenges)
    earlier = digest(COOKIE, challenge)
    acceptor.receive(reply_message(1, earlier))
    for cookie in (b"guess", b"", COOKIE + b"x", None):
        acceptor, challenge = challenged_acceptor(challenges=challenges)
        peer_digest = earlier if cookie is None else digest(cookie, challenge)
        with pytest.raises(CookieRejected, match="uses a different cookie") as info:
            acceptor.receive(reply_message(1, peer_digest))
        assert compared[-1] == peer_digest  # The constant-time comparison was used.
        assert COOKIE.decode() not in str(info.value)


def test_acceptor_refuses_own_challenge():
    """This applies even if the peer knows the cookie, since honest peers pick their own."""
    acceptor, challenge = challenged_acceptor()
    with pytest.raises(handshake.ReflectedChallenge):
        acceptor.receive(reply_message(challenge, digest(COOKIE, challenge)))


@pytest.mark.parametrize("message", sorted(MESSAGES))
def test_out_of_order_messages(message):
    data = MESSAGES[message]
    refusals = [
        (
            Acceptor(BOB, new_registry()).receive,
            b"",
            ("name", "challenge"),
        ),  # These two have the same tag.
        (Acceptor(BOB, new_registry()).receive, name_message(), ()),
        (asked_whether_alive().receive, b"", ("alive",)),
        (challenged_acceptor()[0].receive, b"", ("reply",)),
        (feed_initiator, b"", ("status",)),
        (feed_initiator, status(b"alive"), ()),
        (feed_initiator, OK, ("name", "challenge")),
        (feed_initiator, OK_AND_CHALLENGE, ("ack",)),
    ]
    for receive, before, valid in refusals:
        if message not in valid:
            with pytest.raises(RemoteProtocolError):
                receive(before + data)


def test_dynamic_names():
    flags = FLAGS | int(Flag.NAME_ME)
    given = set()
    for _ in range(3):
        acceptor = Acceptor(BOB, new_registry())
        [event] = acceptor.receive(name_message(b"127.0.0.1", flags=flags, creation=0))
        name = event.peer.name
        assert b"snamed:" + len(name).to_bytes(2) + name.encode() in acceptor.accept(COOKIE)
        given.add(name)
    assert len(given) == 3
    assert {name.host for name in given} == {"127.0.0.1"}
    for host in (b"", b" ", b"h" * 300):
        with pytest.raises(RemoteProtocolError):
            Acceptor(BOB, new_registry()).receive(name_message(host, flags=flags, creation=0))


def test_own_name_is_refused():
    acceptor = Acceptor(ANN, new_registry())
    acceptor.receive(name_message())
    with pytest.raises(RuntimeError, match="this node's name"):
        acceptor.accept(COOKIE)


def test_repr_hides_cookie():
    driver = initiator()
    driver.begin()
    for value in (
        driver.channel,
        challenged_acceptor()[0].channel,
        driver.receive(OK),
        new_registry(),
    ):
        assert COOKIE.decode() not in repr(value)


def test_flags_match_otp():
    assert OUR_FLAGS == 0x2D07DF5FBC
    assert frames.MANDATORY_FLAGS == 0x1070F94
    for required in (0x1070F94, 0x403070F94):  # required by OTP 25 and 28
        assert OUR_FLAGS & required == required
    assert (Flag.MANDATORY_25_DIGEST, Flag.LOCAL_EXT) == (1 << 26, 1 << 36)
    for word in (OTP_25, 0x2D07DF7FBC, OTP_29):  # the default flags of OTP releases
        assert frames.known_flags(word) == word
        assert frames.missing_flags(word) == []


def test_missing_mandatory_flags():
    for flag in frames.MANDATORY_FLAGS:
        assert frames.missing_flags(int(frames.MANDATORY_FLAGS) & ~int(flag)) == [flag.name]
    assert frames.missing_flags(1 << 26) == []
    assert len(frames.missing_flags(0)) == 11
    acceptor = Acceptor(BOB, new_registry())
    with pytest.raises(HandshakeRefused, match="it lacks BIG_CREATION"):
        acceptor.receive(name_message(flags=int(frames.MANDATORY_FLAGS & ~Flag.BIG_CREATION)))
    assert acceptor.sent == status(b"not_allowed")


@given(st.integers(0, 2**64 - 1))
def test_unknown_flags_are_dropped(word):
    assert frames.known_flags(word) & ~word == 0
    assert frames.known_flags(2**64 - 1) == sum(Flag)
    acceptor = receive_name(Acceptor(BOB, new_registry()), name_message(flags=word | FLAGS))
    challenge = challenge_in(acceptor.accept(COOKIE))
    result = handshake_result(acceptor.receive(reply_message(1, digest(COOKIE, challenge))))
    assert (result.agreed, result.peer.flags) == (OUR_FLAGS | Flag.PUBLISHED, word | FLAGS)


def test_advice_for_a_port_forward_covers_ipv6():
    error = WrongNode(NodeName("bob@::1"), NodeName("bob@fd00::7"))
    assert 'listen=("0.0.0.0", PORT), or "::" for IPv6' in str(error)
    assert "--listen 0.0.0.0:PORT" in str(error)
