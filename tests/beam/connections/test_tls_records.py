"""The records of an established TLS connection between Python nodes."""

import ssl
from contextlib import asynccontextmanager, suppress

import pytest
import trio
import trio.testing

from barnacle_trio import Atom
from barnacle_trio._beam.connections import tls as tls_module
from barnacle_trio._beam.connections.tls_records import TlsRecords
from tests.support.process import until
from tests.support.tls_lab import Lab, open_tls_pair, read_single_bytes


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    return Lab(tmp_path_factory.mktemp("tls")).options()


@pytest.fixture(autouse=True, params=["TLSv1_2", "TLSv1_3"])
def _version(request, monkeypatch):
    def make_limited_context(*args):
        context = make_context(*args)
        context.maximum_version = ssl.TLSVersion[request.param]
        return context

    make_context = tls_module._make_context
    monkeypatch.setattr(tls_module, "_make_context", make_limited_context)


@asynccontextmanager
async def open_sender_and_mailbox(tls):
    async with open_tls_pair(tls, tls) as (sender, receiver), receiver.open_mailbox("box") as box:
        await sender.connect(receiver.name)
        assert await sender.ping(receiver.name)
        yield sender, receiver, box


def writer_of(node):
    [connection] = node._runtime.peers
    return connection.writer


async def test_nothing_is_sent_in_plain_text(tls, monkeypatch):
    def record(self, on_data, data):
        received.append(data)
        decrypt(self, on_data, data)

    received = []
    decrypt = TlsRecords.decrypt
    monkeypatch.setattr(TlsRecords, "decrypt", record)
    messages = [b"secret" * count for count in (1, 2, 3, 100_000)]

    async with open_sender_and_mailbox(tls) as (sender, _receiver, box):
        for message in messages:
            await sender.send(box.pid, message)
        assert [await box.receive() for _ in messages] == messages

    assert sum(map(len, received)) > 600_000
    assert b"secret" not in b"".join(received)


async def test_records_split_at_every_byte(tls, monkeypatch):
    read_single_bytes(monkeypatch)
    async with open_sender_and_mailbox(tls) as (sender, _receiver, box):
        for number in range(5):
            await sender.send(box.pid, number)
        assert [await box.receive() for _ in range(5)] == list(range(5))


async def test_part_of_a_record_is_a_sign_of_life(tls):
    async with open_sender_and_mailbox(tls) as (sender, receiver, _box):
        [connection] = receiver._runtime.peers
        await trio.testing.wait_all_tasks_blocked()  # Let the first messages arrive.
        receiver._runtime.manager._clock.running_time += 1000
        header = bytes.fromhex("17 0303 4000")  # announces 16 KiB of data
        await writer_of(sender)._socket.stream.send_all(header)
        await until(lambda: connection.detector.silence < 500)
        assert connection.reason is None


def close_alert(records, _record):
    with suppress(ssl.SSLWantReadError):  # It would wait for the peer's alert.
        records._tls.unwrap()
    return records._outgoing.read()


ENDINGS = {
    "close alert": close_alert,
    "changed bit": lambda _records, record: record[:-1] + bytes([record[-1] ^ 1]),
    "plain text": lambda _records, _record: bytes(8),
    "truncation": lambda _records, record: record[:-1],
}


MARKER_SIZE = 5000
"""Identifies the record of a message among those that the node sends by itself, such as probes."""


def split_at_marker(data):
    """Return the bytes before the first record that is larger than the marker, and that record."""
    start = 0
    while (length := int.from_bytes(data[start + 3 : start + 5])) < MARKER_SIZE:
        assert length, "there is no such record"
        start += 5 + length
    return data[:start], data[start : start + 5 + length]


@pytest.mark.parametrize("ending", ENDINGS)
async def test_valid_records_are_delivered_until_the_connection_ends(tls, monkeypatch, ending):
    def hold_back(_fd, data):
        held.append(bytes(data))
        return len(data)

    async with open_sender_and_mailbox(tls) as (sender, receiver, box):
        records = writer_of(sender)._socket
        write_nowait = records.write_nowait
        held = []
        monkeypatch.setattr(records, "write_nowait", lambda data=b"": write_nowait(data, hold_back))
        for message in (Atom("first"), bytes(MARKER_SIZE)):
            await sender.send(box.pid, message)
            await writer_of(sender).flush()

        intact, second = split_at_marker(b"".join(held))
        if ending == "close alert":
            intact = b"".join(held)  # The alert is numbered after all records.
        await records.stream.send_all(intact + ENDINGS[ending](records, second))
        if ending == "truncation":
            await records.stream.send_eof()

        await receiver.nodes.wait_value(frozenset())
        assert await box.receive() == Atom("first")
        assert len(box._inbox) == (ending == "close alert")


async def test_slow_peer_gets_everything_in_order(tls):
    messages = [bytes([number]) * size for number in range(20) for size in (10, 100_000)]

    async with open_sender_and_mailbox(tls) as (sender, _receiver, box):
        records = writer_of(sender)._socket
        records.stream.setsockopt(trio.socket.SOL_SOCKET, trio.socket.SO_SNDBUF, 4096)
        async with trio.open_nursery() as nursery:

            @nursery.start_soon
            async def send_all():
                for message in messages:
                    await sender.send(box.pid, message)

            while not records.unsent_size():
                await trio.lowlevel.checkpoint()
            assert [await box.receive() for _ in messages] == messages
