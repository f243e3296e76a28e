"""A hand-written peer that gives tests control over every byte sent to a node."""

from contextlib import asynccontextmanager
from functools import partial

import trio

from barnacle_trio import Atom, Pid, Reference, open_node
from barnacle_trio._beam.connections.challenges import digest
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.frames import UNFRAGMENTED_FLAGS, Flag, FrameDecoder, frame
from barnacle_trio.epmd import lookup
from tests.support.beam import COOKIE, unique
from tests.support.handshakes import challenge_in, name_message, reply_message, status

CREATION = 7
"""The creation that every `Intruder` claims."""


@asynccontextmanager
async def reachable_node(**options):
    async with open_node(unique("py"), cookie=COOKIE, **options) as node:
        yield node, (await lookup(node.name.basename, "127.0.0.1")).port


async def read(stream):
    """Read the next handshake message, including its length prefix."""
    data = b""
    size = 2
    while len(data) < size:
        chunk = await stream.receive_some(size - len(data))
        if not chunk:
            raise EOFError
        data += chunk
        if len(data) == 2:
            size += int.from_bytes(data)
    return data


async def request_challenge(stream, name, flags=UNFRAGMENTED_FLAGS):
    """Send a name to the node, and return its challenge without answering it."""
    await stream.send_all(name_message(name.encode(), int(flags)))
    assert await read(stream) == status(b"ok")
    return challenge_in(await read(stream))


async def complete_handshake(stream, name, cookie, flags=UNFRAGMENTED_FLAGS, *, after=b""):
    """Complete the handshake. ``after`` is sent in the same write as the digest."""
    challenge = await request_challenge(stream, name, flags)
    await stream.send_all(reply_message(4711, digest(cookie.encode(), challenge)) + after)
    assert (await read(stream))[2:3] == b"a"


class Intruder:
    """An authenticated peer that sends and receives raw control messages."""

    def __init__(self, name, stream, flags=UNFRAGMENTED_FLAGS):
        self.name = name
        self.stream = stream
        self.flags = flags
        self._frames = FrameDecoder()
        self._received = []

    def pid(self, number, *, node=None, creation=CREATION):
        return Pid(node=Atom(node or self.name), id=number, serial=0, creation=creation)

    def ref(self, number):
        return Reference(node=Atom(self.name), creation=CREATION, ids=(number, 0, 0))

    async def send(self, *signals):
        encode = partial(control.encode, agreed=self.flags)
        bodies = (signal if isinstance(signal, bytes) else encode(signal) for signal in signals)
        await self.stream.send_all(b"".join(frame(bytes(body)) for body in bodies))

    async def receive(self):
        """Return the next control message, skipping liveness probes."""
        while not self._received:
            data = await self.stream.receive_some(65536)
            if not data:
                raise EOFError("the node closed the connection")
            for body in filter(None, self._frames.feed(bytes(data))):
                message = control.parse(body, uses_dist_header=Flag.FRAGMENTS in self.flags)
                if not (isinstance(message, control.RegSend) and message.to is Atom("net_kernel")):
                    self._received.append(message)
        return self._received.pop(0)

    async def receive_all_pending(self):
        """Wait until the node has handled everything sent so far, and return its messages."""
        ref = self.ref(0xFFFF)
        await self.send(control.Monitor(self.pid(0xFFFF), Atom("nobody at all"), ref))
        received = []
        while True:
            message = await self.receive()
            if isinstance(message, control.MonitorExit) and message.ref == ref:
                return received
            received.append(message)


@asynccontextmanager
async def open_intruder(node, port, name=None, *, flags=UNFRAGMENTED_FLAGS):
    name = name or unique("intruder")
    stream = await trio.open_tcp_stream("127.0.0.1", port)
    try:
        await complete_handshake(stream, name, COOKIE, flags)
        await node.hidden_nodes.wait_value(lambda names: name in names)
        yield Intruder(name, stream, flags)
    finally:
        await trio.aclose_forcefully(stream)
