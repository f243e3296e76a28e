"""A connection that has ended keeps no data, even if something still refers to it."""

import gc
import tracemalloc

import pytest

from barnacle_trio import Atom
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.fragments import Transfer
from barnacle_trio._beam.protocol.frames import UNFRAGMENTED_FLAGS, Flag
from tests.support.intruder import open_intruder, reachable_node
from tests.support.process import until

MIB = 1024 * 1024
SIZE = 16 * MIB
FLAGS = UNFRAGMENTED_FLAGS | Flag.FRAGMENTS | Flag.EXIT_PAYLOAD


@pytest.fixture
def allocated():
    def measure():
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    tracemalloc.start()
    yield measure
    tracemalloc.stop()


async def send_unfinished_fragments(_node, peer):
    message = control.RegSend(peer.pid(1), Atom("box"), bytes(SIZE))
    body = bytes(control.encode(message, FLAGS))
    transfer = Transfer(1, [body])
    while transfer.remaining_bytes > MIB:
        await peer.stream.send_all(b"".join(transfer.next_chunks()))


async def send_unfinished_frame(_node, peer):
    await peer.stream.send_all(SIZE.to_bytes(4) + bytes(SIZE - MIB))


async def leave_message_unread(node, peer):
    await node.send(("box", peer.name), bytes(2 * SIZE))


@pytest.mark.parametrize(
    "fill", [send_unfinished_fragments, send_unfinished_frame, leave_message_unread]
)
async def test_buffers_are_freed_when_connection_ends(fill, allocated, monkeypatch):
    monkeypatch.setattr(
        "barnacle_trio._node.leaving.delivery.UNWINDING_SECONDS", 0
    )  # A message is lost.
    async with reachable_node() as (node, port):
        before = allocated()

        async with open_intruder(node, port, flags=FLAGS) as peer:
            connection = node._runtime.peers.get(peer.name)
            await fill(node, peer)
            await until(lambda: allocated() - before > SIZE / 2)
            assert connection.reason is None

        await connection.closed.wait()

        assert allocated() - before < MIB
