"""The remote end of the message benchmarks, which runs in its own process.

``node NAME`` runs a node; ``raw`` and ``echo`` serve bare sockets. Each prints ``ready`` and its
port (0 for a node), and serves until standard input closes. ``play`` runs two nodes and reads
measurement commands: see `tests.benchmarks.messages_players.Remote`.
"""

import struct
import sys
from functools import partial

import trio
import trio.testing

from barnacle_trio import Atom, open_node
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.frames import frame

COOKIE = "a_cookie_for_benchmarks"


async def echo(node):
    """Send every message back to the pid in its first element."""
    async with node.open_mailbox("echo") as box:
        async for message in box:
            await node.send(message[0], message)


async def count(node):
    """Count messages, and report and reset the count on request."""
    async with node.open_mailbox("sink", max_length=10_000_000) as box:
        received = 0
        async for message in box:
            if type(message) is tuple and message[0] is Atom("total"):
                await node.send(message[1], (Atom("total"), received))
                received = 0
            else:
                received += 1


async def flood(node):
    """Send the requested number of messages as fast as possible, from pre-encoded frames."""
    async with node.open_mailbox("flood") as box:
        async for destination, number, payload in box:
            connection = node._runtime.peers.get(destination.node.name)
            body = control.encode(
                control.Send(box.pid, destination, payload), connection.capabilities.agreed
            )
            batch = frame(bytes(body)) * 500
            for _ in range(number // 500):
                await connection.writer.wait_writable(len(batch), (None, None))
                connection.writer.send(batch)


async def bulk(node):
    """Acknowledge a large binary, or send one of the requested size."""
    async with node.open_mailbox("bulk") as box:
        async for destination, what in box:
            await node.send(destination, bytes(what) if isinstance(what, int) else Atom("got"))


async def serve_node(name):
    async with open_node(name, cookie=COOKIE) as node, trio.open_nursery() as nursery:
        for task in (echo, count, flood, bulk):
            nursery.start_soon(task, node)
        await trio.testing.wait_all_tasks_blocked()
        print("ready 0", flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)
        nursery.cancel_scope.cancel()


async def read_frames(stream):
    """Yield the list of frames from each read. Frames that need no response are left empty."""
    buffer = bytearray()
    size = 64 * 1024

    while data := await stream.receive_some(size):
        buffer += data
        frames = []
        offset = 0
        missing = 0

        while len(buffer) - offset >= 4:
            end = offset + 4 + int.from_bytes(buffer[offset : offset + 4])
            if end > len(buffer):
                missing = end - len(buffer)
                break

            frames.append(bytes(buffer[offset + 4 : end]) if buffer[offset + 4] in b"efbg" else b"")
            offset = end

        del buffer[:offset]
        size = min(max(missing, 64 * 1024), 1024 * 1024)
        yield frames


async def send_back(stream):
    """Echo all bytes."""
    async for data in stream:
        await stream.send_all(data)


async def serve_frames(stream):
    """Serve the baseline protocol: length-prefixed frames of the same sizes, without terms.

    The first byte is a command: ``e`` echo, ``s`` discard, ``b`` acknowledge, ``g`` send a binary,
    ``f`` flood. As in a real node, the reader passes requests to another task.
    """

    async def handle_requests():
        async for request in requests:
            match request[:1]:
                case b"e":
                    await stream.send_all(len(request).to_bytes(4) + request)
                case b"f":
                    number, size = struct.unpack_from(">II", request, 1)
                    batch = (size.to_bytes(4) + bytes(size)) * 500
                    for _ in range(number // 500):
                        await stream.send_all(batch)
                case b"b":
                    await stream.send_all((1).to_bytes(4) + bytes(1))
                case b"g":
                    size = int.from_bytes(request[1:5])
                    await stream.send_all(size.to_bytes(4) + bytes(size))

    request_sender, requests = trio.open_memory_channel(100_000)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(handle_requests)
        async with request_sender:
            async for frames in read_frames(stream):
                for request in filter(None, frames):
                    request_sender.send_nowait(request)


async def serve_sockets(handler):
    async with trio.open_nursery() as nursery:
        serve = partial(trio.serve_tcp, handler, 0, host="127.0.0.1")
        [listener] = await nursery.start(serve)
        print("ready", listener.socket.getsockname()[1], flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)
        nursery.cancel_scope.cancel()


async def run_player():
    from tests.benchmarks.messages_players import codec, open_ours

    async with open_ours() as ours:
        print("ready 0", flush=True)
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            what, *numbers = line.split()
            measured = codec(*numbers) if what == "codec" else await ours.measure(what, *numbers)
            print(*measured, flush=True)


KINDS = {
    "node": serve_node,
    "raw": partial(serve_sockets, serve_frames),
    "echo": partial(serve_sockets, send_back),
    "play": run_player,
}

if __name__ == "__main__":
    trio.run(KINDS[sys.argv[1]], *sys.argv[2:])
