"""Fuzz both roles of the handshake, with a fixed local challenge.

The first input byte selects the local options and how the rest arrives: one message at a time, as
from a peer that waits for replies, or in chunks of a fixed size.
"""

from contextlib import suppress

from barnacle_trio._base.errors import BarnacleError
from barnacle_trio._beam.connections.challenges import ChallengeRegistry, digest
from barnacle_trio._beam.connections.handshake import MAX_MESSAGE, HandshakeResult
from tests.fuzz.checks import sliced
from tests.support.handshakes import (
    ANN,
    BOB,
    COOKIE,
    FLAGS,
    OTP_25,
    Acceptor,
    Initiator,
    NameReceived,
    challenge_message,
    framed,
    name_message,
    reply_message,
    status,
)

CHALLENGE = 0x00C0FFEE
DIGEST = digest(COOKIE, CHALLENGE)


class _FixedChallenges(ChallengeRegistry):
    def __init__(self):
        super().__init__(lambda: 1000.0)
        self.issued = CHALLENGE

    def issue(self):
        if CHALLENGE in self._answered:  # The real registry avoids this value too.
            self.issued += 1
        self._pending[self.issued] = 1000.0
        return self.issued


def _split(data, header, chunk_size):
    if chunk_size:
        return sliced(data, chunk_size)

    chunks = []
    while data:
        size = header + int.from_bytes(data[:header])
        chunks.append(data[:size])
        data = data[size:]
    return chunks


def acceptor(data):
    """Treat the input as the bytes from a peer that connects to us."""
    if not data:
        return
    mode = data[0]
    data = data[1:]
    header = 4 if mode & 1 else 2
    challenges = _FixedChallenges()
    machine = Acceptor(BOB, challenges, header=header)

    def on_name(peer):
        if peer.name != BOB.name and mode & 6 != 6:
            machine.accept(COOKIE, ("ok", "ok_simultaneous", "alive")[(mode & 6) >> 1])

    _run(machine, challenges, _split(data, header, mode >> 3), on_name)


def initiator(data):
    """Treat the input as the bytes from a peer that we connect to."""
    if not data:
        return
    mode = data[0]
    data = data[1:]
    header = 4 if mode & 1 else 2
    challenges = _FixedChallenges()
    machine = Initiator(ANN, BOB.name, COOKIE, challenges, header=header, replace=bool(mode & 2))
    machine.begin()
    _run(machine, challenges, _split(data, header, mode >> 3))


def _run(machine, challenges, chunks, on_name=None):
    fed = b""
    result = None
    for chunk in chunks:
        fed += chunk
        try:
            events = machine.receive(chunk)
        except BarnacleError:
            break
        for event in events:
            if isinstance(event, NameReceived):
                on_name(event.peer)
            elif isinstance(event, HandshakeResult):
                result = event
        if machine.ended:
            break
        assert len(machine.channel.buffer) < MAX_MESSAGE + machine.channel._header_size
    else:
        with suppress(BarnacleError):
            machine.eof()

    machine.close()
    assert not challenges._pending
    if result is None:
        return

    # The handshake succeeds only with the right digest, and never reveals that digest.
    expected_digest = digest(COOKIE, challenges.issued)
    assert expected_digest in fed
    assert expected_digest not in machine.sent
    assert fed.endswith(result.leftover)
    assert isinstance(machine, Acceptor) or result.peer.name == BOB.name


def acceptor_seeds():
    seeds = []
    for mode, header in ((0, 2), (1, 4), (2, 2), (4, 2), (6, 2), (0xF8, 2)):
        name = name_message(header=header)
        reply = framed(reply_message(99, DIGEST)[2:], header)
        alive = framed(b"strue", header) if mode & 6 == 4 else b""
        seeds.append(bytes([mode]) + name + alive + reply)
    return [
        *seeds,
        b"\0" + name_message(flags=OTP_25) + reply_message(99, DIGEST) + b"\0\0\0\0",
        b"\4" + name_message() + status(b"false"),
        b"\0" + name_message(flags=FLAGS | 1 << 33, name=b"host"),
        b"\0" + name_message(b"bob@127.0.0.1"),
        b"\0" + name_message(flags=0),
        b"\0" + name_message() + reply_message(CHALLENGE, DIGEST),
        b"\0" + framed(b"n\0\5" + bytes(4) + b"ann@127.0.0.1"),
        b"\0GET / HTTP/1.1\r\n\r\n",
    ]


def initiator_seeds():
    ack = framed(b"a" + DIGEST)
    complete = status(b"ok") + challenge_message() + ack
    return [
        b"\0" + complete,
        b"\x38" + complete,
        b"\0" + complete + b"\0\0\0\1p",
        b"\1" + framed(b"sok", 4) + challenge_message(header=4) + framed(b"a" + DIGEST, 4),
        b"\0" + status(b"ok_simultaneous") + challenge_message(flags=OTP_25) + ack,
        b"\2" + status(b"alive") + challenge_message() + ack,
        b"\0" + status(b"alive"),
        b"\0" + status(b"nok"),
        b"\0" + status(b"not_allowed"),
        b"\0" + status(b"named:"),
        b"\0" + status(b"ok") + challenge_message(CHALLENGE) + ack,
        b"\0" + status(b"ok") + challenge_message(name=b"eve@127.0.0.1"),
        b"\0" + status(b"ok") + challenge_message(flags=0),
    ]
