"""Fuzzes the gossip packet decoders. The first input byte selects the format and the sender.

The encrypted and sealed formats are fuzzed both with raw bytes, as sent without the secret, and
with plaintext that the harness encrypts, as sent by someone who knows the secret.
"""

from cryptography.hazmat.primitives.padding import PKCS7

from barnacle_trio._base.names import NodeName
from barnacle_trio.strategies._gossip.packets import (
    MAX_PACKET_BYTES,
    EncryptedCodec,
    PacketError,
    PlainCodec,
    SealedCodec,
)
from tests.fuzz.checks import attempt

NOW = 1_767_225_600.0
NAME = NodeName("a@127.0.0.1")
_SECRET = b"correct horse battery staple"
_MAGIC = b"\xb4trio\x01"
_IV = bytes(range(16))
_NONCE = bytes(range(12))
_PLAIN = PlainCodec()
_ENCRYPTED = EncryptedCodec(_SECRET)
_SEALED = SealedCodec(_SECRET, lambda: NOW)

# The values of the first input byte.
PLAIN, RAW_ENCRYPTED, VALID_ENCRYPTED, RAW_SEALED, VALID_SEALED = range(5)


def one_input(data):
    if not data:
        return
    kind = data[0] % 5
    data = data[1:]

    if kind == PLAIN:
        codec = _PLAIN
    elif kind in (RAW_ENCRYPTED, VALID_ENCRYPTED):
        codec = _ENCRYPTED
        data = _encrypt(data) if kind == VALID_ENCRYPTED else data
    else:
        _SEALED._timestamp_by_session.clear()
        codec = _SEALED
        data = _seal(data) if kind == VALID_SEALED else data

    packet = _try_decode(codec, data)
    if packet is None:
        return
    assert len(data) <= MAX_PACKET_BYTES
    assert isinstance(packet.name, NodeName)
    if codec is _SEALED:
        assert _try_decode(codec, data) is None, "a replay must be rejected"
        assert len(_SEALED._timestamp_by_session) == 1

    round_tripped = _try_decode(codec, codec.encode(packet.kind, packet.name))
    assert round_tripped is not None
    assert (round_tripped.kind, round_tripped.name) == (packet.kind, packet.name)


def _try_decode(codec, data):
    return attempt(codec.decode, data, error=PacketError, limit=200)


def _encrypt(plain):
    padder = PKCS7(128).padder()
    encryptor = _ENCRYPTED._cipher(_IV).encryptor()
    padded = padder.update(plain) + padder.finalize()
    return _IV + encryptor.update(padded) + encryptor.finalize()


def _seal(plaintext):
    return _MAGIC + _NONCE + _SEALED._aead.encrypt(_NONCE, plaintext, _MAGIC) if plaintext else b""


def seeds():
    plain = [_PLAIN.encode("heartbeat", NAME), _PLAIN.encode("goodbye", NAME)]
    otp25 = plain[0].replace(b"w\x04node", b"d\0\x04node").replace(b"w\x0ba@", b"d\0\x0ba@")
    timestamp = int(NOW * 1e6).to_bytes(8)
    plaintexts = [bytes([kind]) + b"session_" + timestamp + b"a@127.0.0.1" for kind in (1, 2, 3)]
    wrong_secret = SealedCodec(b"another secret of some length", lambda: NOW)
    return [
        *[b"\0" + payload for payload in (*plain, otp25)],
        *[b"\2" + payload for payload in (plain[1], otp25)],
        *[b"\1" + _encrypt(payload) for payload in plain],
        *[b"\4" + payload for payload in plaintexts],
        *[b"\3" + _seal(payload) for payload in plaintexts],
        b"\3" + _MAGIC + bytes(12) + wrong_secret._aead.encrypt(bytes(12), plaintexts[0], _MAGIC),
        b"\4\1session_" + bytes(8) + b"a@127.0.0.1",
    ]
