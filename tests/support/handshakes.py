"""Hand-built handshake messages, and drivers that run either side without a network."""

import struct
import types
from dataclasses import dataclass
from typing import NamedTuple

from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections import handshake
from barnacle_trio._beam.connections.challenges import ChallengeRegistry
from barnacle_trio._beam.protocol.frames import OUR_FLAGS, Flag

COOKIE = b"a cookie of some length"
FLAGS = int(OUR_FLAGS | Flag.PUBLISHED)
ANN = handshake.Identity(NodeName("ann@127.0.0.1"), FLAGS, 7)
BOB = handshake.Identity(NodeName("bob@127.0.0.1"), FLAGS, 8)
OTP_25 = 0xD07DF7FBD
OTP_29 = 0x6D07DF7FBD


@dataclass
class Clock:
    now: float = 1000.0

    def __call__(self):
        return self.now


def new_registry():
    return ChallengeRegistry(Clock())


class Send(NamedTuple):
    data: bytes


class NameReceived(NamedTuple):
    """The peer has sent its name. The test must now call `accept` or `ask_alive`."""

    peer: handshake.Identity


@types.coroutine
def _wait_for_data():
    return (yield)


async def _confirm(_peer):
    return True


class _HandshakeDriver:
    """Runs one side of the handshake synchronously: feed it bytes, and it returns events."""

    def __init__(self, local, challenges, header):
        self.channel = handshake.HandshakeChannel(_wait_for_data, self._send, header)
        self.sent = b""
        self._local = local
        self._challenges = challenges
        self._coroutine = None
        self._events = []

    @property
    def peer(self):
        return self.channel.peer

    @property
    def ended(self):
        return self._coroutine is None

    async def _send(self, data):
        self.sent += data
        self._events.append(Send(data))

    def _resume(self, data=None):
        self._events = []
        try:
            self._coroutine.send(data)
        except StopIteration as end:
            self._coroutine = None
            if isinstance(end.value, handshake.PeerClaim):
                self._claim = end.value
                self._events.append(NameReceived(end.value.peer))
            elif end.value is not None:
                self._events.append(end.value)
        except BaseException:
            self._coroutine = None
            raise
        return self._events

    def receive(self, data):
        if self._coroutine is None:
            raise RuntimeError("this handshake has ended")
        return self._resume(data)

    def eof(self):
        return self.receive(b"")

    def close(self):
        if self._coroutine is not None:
            self._coroutine.close()
            self._coroutine = None


class Initiator(_HandshakeDriver):
    def __init__(self, local, peer, cookie, challenges, *, header=2, replace=True):
        super().__init__(local, challenges, header)
        self._coroutine = handshake.initiate_handshake(
            self.channel, local, peer, cookie, challenges, may_replace=lambda: replace
        )

    def begin(self):
        return sent(self._resume())


class Acceptor(_HandshakeDriver):
    def __init__(self, local, challenges, *, header=2):
        super().__init__(local, challenges, header)
        self._coroutine = handshake.read_claim(self.channel)
        self._resume()

    def accept(self, cookie, status="ok"):
        self._coroutine = handshake.accept_handshake(
            self.channel,
            self._local,
            self._claim,
            status,
            cookie,
            self._challenges,
            confirm=_confirm,
        )
        return sent(self._resume())

    def ask_alive(self, cookie):
        return self.accept(cookie, "alive")


def initiator(cookie=COOKIE, challenges=None, header=2):
    return Initiator(ANN, BOB.name, cookie, challenges or new_registry(), header=header)


def framed(body, header=2):
    return len(body).to_bytes(header) + body


def name_message(name=b"ann@127.0.0.1", flags=FLAGS, creation=7, header=2):
    return framed(struct.pack(">cQIH", b"N", flags, creation, len(name)) + name, header)


def challenge_message(challenge=99, name=b"bob@127.0.0.1", flags=FLAGS, header=2):
    return framed(struct.pack(">cQIIH", b"N", flags, challenge, 8, len(name)) + name, header)


def reply_message(challenge, digest):
    return framed(struct.pack(">cI", b"r", challenge) + digest)


def status(text):
    return framed(b"s" + text)


def challenge_in(data):
    """Extract the challenge from an acceptor's messages, or from an initiator's reply."""
    if data[2:3] == b"s":
        data = data[2 + int.from_bytes(data[:2]) :]
    offset = 11 if data[2:3] == b"N" else 3
    return int.from_bytes(data[offset : offset + 4])


def sent(events):
    return b"".join(event.data for event in events if isinstance(event, Send))


def handshake_result(events):
    [result] = [event for event in events if isinstance(event, handshake.HandshakeResult)]
    return result


def receive_name(acceptor, data=None):
    [event] = acceptor.receive(name_message() if data is None else data)
    assert isinstance(event, NameReceived)
    return acceptor


def challenged_acceptor(cookie=COOKIE, challenges=None):
    acceptor = receive_name(Acceptor(BOB, new_registry() if challenges is None else challenges))
    return acceptor, challenge_in(acceptor.accept(cookie))


def feed_initiator(answer):
    machine = initiator()
    machine.begin()
    return machine.receive(answer)


MESSAGES = {
    "name": name_message(),
    "status": status(b"ok"),
    "alive": status(b"true"),
    "challenge": challenge_message(1),
    "reply": reply_message(1, bytes(16)),
    "ack": framed(b"a" + bytes(16)),
    "old": framed(b"n\0\5" + bytes(4) + b"ann@127.0.0.1"),
    "complement": framed(b"c" + bytes(8)),
    "tick": bytes(4),
    "frame": framed(b"\x70\x83h\x01a\x01", header=4),
}
