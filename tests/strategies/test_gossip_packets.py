"""Tests of the gossip packet formats: libcluster's (byte for byte) and the sealed format."""

import sys
from hashlib import sha256

import pytest

from barnacle_trio import ConfigurationError, NodeName
from barnacle_trio.strategies._gossip import packets
from barnacle_trio.strategies._gossip.packets import (
    MAX_CLOCK_SKEW,
    EncryptedCodec,
    PlainCodec,
    SealedCodec,
)

NAME = NodeName("a@127.0.0.1")
# libcluster's heartbeats for NAME, from OTP 25 and from later releases, plain and encrypted.
OTP25_PACKET = bytes.fromhex(
    "6865617274626561743a3a8374000000016400046e6f646564000b61403132372e302e302e31"
)
PACKET = bytes.fromhex("6865617274626561743a3a83740000000177046e6f6465770b61403132372e302e302e31")
SECRET = b"s3cret"
IV = bytes(range(16))
OTP25_ENCRYPTED = IV + bytes.fromhex(
    "a4858114bd9d1726ed914175230bd42df7905675741010c06dc6922598c6233396b9bd665a020e9e73e66370dcc50de5"
)
ENCRYPTED = IV + bytes.fromhex(
    "a4858114bd9d1726ed914175230bd42d7df1f3b77a90df4cc7fb3a449f0e1c4858c12c4e5ec0bb67b29b1fecbe528199"
)
LONG_SECRET = b"correct horse battery staple"

CODECS = {
    "plain": PlainCodec,
    "encrypted": lambda: EncryptedCodec(SECRET),
    "sealed": lambda: SealedCodec(LONG_SECRET),
}


def decode_error(codec, data):
    with pytest.raises(packets.PacketError) as caught:
        codec.decode(data)
    return str(caught.value)


def test_heartbeats_match_libcluster():
    for codec, encoded, accepted in (
        (PlainCodec(), PACKET, (OTP25_PACKET, PACKET)),
        (EncryptedCodec(SECRET), ENCRYPTED, (OTP25_ENCRYPTED, ENCRYPTED)),
    ):
        options = {"iv": IV} if isinstance(codec, EncryptedCodec) else {}
        assert codec.encode("heartbeat", NAME, **options) == encoded
        for data in accepted:
            assert codec.decode(data) == packets.Packet(kind="heartbeat", name=NAME)


def test_goodbye_is_not_a_heartbeat():
    assert not PlainCodec().encode("goodbye", NAME).startswith(b"heartbeat::")


def test_iv_is_random():
    codec = EncryptedCodec(SECRET)
    assert len({codec.encode("heartbeat", NAME)[:16] for _ in range(10)}) == 10


@pytest.mark.parametrize("make_codec", CODECS.values(), ids=CODECS)
@pytest.mark.parametrize("kind", ["heartbeat", "goodbye"])
def test_round_trip(make_codec, kind):
    for name in (NAME, NodeName("a@" + "h" * 253)):
        data = make_codec().encode(kind, name)
        assert len(data) <= packets.MAX_PACKET_BYTES
        packet = make_codec().decode(data)
        assert (packet.kind, packet.name) == (kind, name)


@pytest.mark.parametrize(
    "data",
    [
        b"", b"heartbeat::", b"heartbeat::garbage", b"HEARTBEAT::" + PACKET[11:], PACKET[11:],
        PACKET + b"\0", b"heartbeat::\x83P\x00\x00\x00\x15" + PACKET[12:],
        b"heartbeat::\x83t\x00\x00\x00\x02" + PACKET[17:],
        b"heartbeat::\x83t\xff\xff\xff\xff" + PACKET[17:],
        b"heartbeat::\x83t\x00\x00\x00\x01w\x04nodem\x00\x00\x00\x0ba@127.0.0.1",
        b"heartbeat::\x83t\x00\x00\x00\x01w\x04nodew\xffa@127.0.0.1",
        b"heartbeat::\x83t\x00\x00\x00\x01w\x04edonw\x0ba@127.0.0.1",
        b"heartbeat::\x83t\x00\x00\x00\x01w\x04nodew\x09nonsense!",
        b"heartbeat::\x83t\x00\x00\x00\x01w\x04nodew\x05a@\xc3\xa4b",
        b"heartbeat::\x83t\x00\x00\x00\x01w\x04nodew\x05a@b\x00c",
        b"heartbeat::\x83t\x00\x00\x00\x01w\x04noded", b"heartbeat::\x83t\x00\x00\x00\x01w\x04node",
        b"heartbeat::\x83" + b"l\x00\x00\x00\x01" * 1000, PACKET + bytes(65_000), OTP25_ENCRYPTED,
    ],
)  # fmt: skip
def test_malformed_packet_is_rejected(data):
    decode_error(PlainCodec(), data)


def test_format_mismatch_gives_hint():
    sealed = SealedCodec(LONG_SECRET).encode("heartbeat", NAME)
    for codec, data, hint in (
        (PlainCodec(), ENCRYPTED, "the sender may be using a secret"),
        (EncryptedCodec(b"another"), ENCRYPTED, "use the same secret on all nodes"),
        (EncryptedCodec(LONG_SECRET), sealed, "the same wire format"),
        (SealedCodec(LONG_SECRET), ENCRYPTED, "the sender must also use wire='sealed'"),
    ):
        assert hint in decode_error(codec, data)


def test_wrong_encryption_is_rejected():
    truncated = ENCRYPTED[:16], ENCRYPTED[:-1], ENCRYPTED[:-16]
    for data in (b"", PACKET, *truncated, ENCRYPTED * 100):
        decode_error(EncryptedCodec(SECRET), data)
    for number in range(300):  # One in 256 wrong keys yields valid padding by chance.
        other = EncryptedCodec(str(number).encode())
        decode_error(EncryptedCodec(SECRET), other.encode("heartbeat", NAME))


class Clock:
    now = 1_800_000_000.0

    def __call__(self):
        return self.now


def test_sealed_replay_is_rejected():
    sender = SealedCodec(LONG_SECRET, Clock())
    receiver = SealedCodec(LONG_SECRET, Clock())
    first, second, third = (sender.encode("heartbeat", NAME) for _ in range(3))
    receiver.decode(first)
    receiver.decode(third)
    for data in (first, second, third):
        assert decode_error(receiver, data) == "duplicate or out-of-order packet"


@pytest.mark.parametrize("skew", [MAX_CLOCK_SKEW + 1, -MAX_CLOCK_SKEW - 1])
def test_clock_skew_is_rejected(skew):
    clock = Clock()
    data = SealedCodec(LONG_SECRET, clock).encode("heartbeat", NAME)
    clock.now += skew
    assert "clock differs from ours by more than 60 s" in decode_error(
        SealedCodec(LONG_SECRET, clock), data
    )
    clock.now -= skew / 2
    SealedCodec(LONG_SECRET, clock).decode(data)


@pytest.mark.parametrize("jump", [86_400.0, -86_400.0])
@pytest.mark.parametrize("side", ["sender", "receiver"])
def test_clock_jump_is_tolerated(jump, side):
    clocks = {"sender": Clock(), "receiver": Clock()}
    sender = SealedCodec(LONG_SECRET, clocks["sender"])
    receiver = SealedCodec(LONG_SECRET, clocks["receiver"])
    receiver.decode(sender.encode("heartbeat", NAME))
    clocks[side].now += jump
    if (side, jump) == ("sender", -86_400.0):
        # The sender starts a new session, whose first timestamp fails the clock check.
        assert "clock differs from ours" in decode_error(receiver, sender.encode("heartbeat", NAME))
        clocks["receiver"].now += jump
    receiver.decode(sender.encode("heartbeat", NAME))


def test_session_table_is_bounded(monkeypatch):
    monkeypatch.setattr(packets, "MAX_SESSIONS", 10)
    receiver = SealedCodec(LONG_SECRET)
    senders = [SealedCodec(LONG_SECRET) for _ in range(15)]
    for sender in senders:
        receiver.decode(sender.encode("heartbeat", NAME))
    assert list(receiver._timestamp_by_session) == [sender._session for sender in senders[5:]]


def test_sealed_tampering_is_rejected():
    data = SealedCodec(LONG_SECRET).encode("heartbeat", NAME)
    for position in range(len(data) * 8):
        changed = bytearray(data)
        changed[position // 8] ^= 1 << position % 8
        decode_error(SealedCodec(LONG_SECRET), bytes(changed))
    for length in range(len(data)):
        decode_error(SealedCodec(LONG_SECRET), data[:length])


def test_sealed_packet_needs_same_secret():
    data = SealedCodec(LONG_SECRET).encode("heartbeat", NAME)
    assert NAME.encode() not in data
    assert not data.startswith(b"heartbeat::")
    assert decode_error(SealedCodec(b"another secret of theirs"), data) == (
        "not sealed with this node's secret; use the same secret on all nodes"
    )
    for codec in (
        SealedCodec(sha256(LONG_SECRET).digest()),
        EncryptedCodec(LONG_SECRET),
        PlainCodec(),
    ):
        decode_error(codec, data)


def test_short_sealed_secret_is_rejected():
    with pytest.raises(ConfigurationError, match="at least 16 bytes") as caught:
        packets.codec_factory(b"fifteen letters", "sealed")
    assert "fifteen letters" not in str(caught.value)


def test_missing_cryptography_error(monkeypatch):
    for module in ("ciphers", "ciphers.aead"):
        monkeypatch.setitem(sys.modules, f"cryptography.hazmat.primitives.{module}", None)
    packets.codec_factory(None, "libcluster")
    for secret, wire in ((SECRET, "libcluster"), (LONG_SECRET, "sealed")):
        with pytest.raises(ConfigurationError, match=r"pip install 'barnacle-trio\[gossip\]'"):
            packets.codec_factory(secret, wire)
