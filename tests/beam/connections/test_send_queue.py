"""The send queue, lanes and reassembly of one connection: buffering and ordering."""

import random
import threading
import time
from collections import deque
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from barnacle_trio import Atom, ImproperList, NodeName, Reference, RemoteProtocolError
from barnacle_trio._base.platform.sockets import read_socket, write_socket
from barnacle_trio._beam.connections import send_queue
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.connections.handshake import Identity
from barnacle_trio._beam.processes.signals import locate, parties
from barnacle_trio._beam.protocol import control, fragments, frames
from barnacle_trio._beam.protocol.control import reply_to
from barnacle_trio._beam.protocol.fragments import FRAGMENT_SIZE, Lanes, Reassembly, Transfer
from barnacle_trio._beam.protocol.frames import OUR_FLAGS, TICK, Flag, FrameDecoder, frame
from barnacle_trio._beam.protocol.probes import DetectorClock, FailureDetector, Timeouts
from barnacle_trio.etf import Limits
from barnacle_trio.etf._encode import encode_bare
from barnacle_trio.etf._errors import DEFAULT_LIMITS
from tests.beam.protocol.test_fragments import THERE, pid, split_into_fragments, transfer
from tests.support.platforms import WINDOWS

KIB = 1024
MIB = 1024 * 1024
NAME = Atom("sink")
ONE = pid(1)
TO = pid(2, THERE)


def message(payload, to=TO, limits=DEFAULT_LIMITS):
    return bytes(control.encode(control.Send(ONE, to, payload), OUR_FLAGS, limits))


def first_fragment(sequence, control_term, payload):
    ids = sequence.to_bytes(8) + (2).to_bytes(8)
    return b"\x83E" + ids + b"\0" + control_term + payload


def test_control_terms_count_toward_limit():
    """Until its fields are validated, a control term can carry large data in place of a pid."""

    def padded_control_term(size):
        return b"h\3a\x16m" + size.to_bytes(4) + bytes(size) + TO.wire

    reassembly = Reassembly(Limits(max_bytes=MIB))
    with pytest.raises(RemoteProtocolError, match="a control message of"):
        reassembly.feed(first_fragment(1, padded_control_term(900_000), b"a\1"))
    reassembly = Reassembly(Limits(max_bytes=MIB))
    capacity = fragments.MAX_UNFINISHED_BYTES // 60_100 - 1
    for number in range(capacity):
        reassembly.feed(first_fragment(number, padded_control_term(60_000), b"a\1"))
    assert reassembly._buffered_bytes >= 60_000 * capacity
    with pytest.raises(RemoteProtocolError, match="too many unfinished"):
        deque(
            reassembly.feed(first_fragment(capacity + n, padded_control_term(60_000), b"a\1"))
            for n in range(9)
        )


def test_excess_messages_are_dropped(monkeypatch):
    monkeypatch.setattr(fragments, "MAX_UNFINISHED_BYTES", 0)
    reassembly = Reassembly(Limits(max_bytes=10 * FRAGMENT_SIZE))
    caller = ONE, Reference(THERE, 1, (1, 2, 3))
    payload = (Atom("$gen_call"), caller, bytes(9 * FRAGMENT_SIZE))
    outgoing = [split_into_fragments(message(payload), number=number) for number in range(6)]
    done = []
    for parts in zip(*outgoing, strict=True):  # 54 fragments, but capacity for 40
        for fragment in parts:
            whole = reassembly.feed(fragment)
            if whole is not None:
                done.append(whole[0])
    assert len(done) == 6
    assert [message.payload for message in done].count(payload) == 4
    assert all(message == control.Send(ONE, TO, message.payload) for message in done)
    dropped = [
        message.payload for message in done if type(message.payload) is control.OversizedPayload
    ]
    assert [payload.caller for payload in dropped] == [caller] * 2
    assert not len(reassembly)
    assert reassembly._buffered_bytes == 0


def test_message_at_the_size_limit():
    limits = Limits(max_bytes=3 * FRAGMENT_SIZE)
    size = limits.max_bytes - 1 - 5  # the version byte, and the binary's header
    encode_bare(bytes(size), limits=limits)
    for payload in (bytes(size), [bytes(size - 6)]):
        reassembly = Reassembly(limits)
        *_, last = map(reassembly.feed, split_into_fragments(message(payload, limits=limits)))
        assert last[0] == control.Send(ONE, TO, payload)


def test_unknown_fragmented_control_message():
    reassembly = Reassembly(Limits(max_bytes=MIB))
    unknown = b"\x83D\0" + b"h\2a\x63a\1" + b"m" + (200_000).to_bytes(4) + bytes(200_000)
    *before, last = (reassembly.feed(body) for body in split_into_fragments(unknown))
    assert before == [None] * 3
    assert last[0] == control.Unknown(99)
    assert reassembly._buffered_bytes == 0


def test_lane_forgets_finished_pairs():
    lanes = Lanes()
    last = transfer(0)
    assert not lanes.add((ONE, TO), last)
    for number in range(1, 3 * fragments.MAX_PAIRS_PER_LANE):
        assert lanes.add((ONE, Atom(f"name{number}")), b"maybe the same receiver")
        more = transfer(number)
        assert lanes.add((ONE, TO), more)
        assert lanes.finish(last) == [b"maybe the same receiver", more]
        last = more
    assert not lanes.would_block((pid(3), pid(4, THERE)))
    assert not lanes.would_block((ONE, pid(4, THERE)))
    assert lanes.would_block((ONE, NAME))
    assert lanes.finish(last) == []
    assert not len(lanes)


def test_active_transfers_are_limited():
    """Receivers limit incomplete messages, and every small message is checked against all lanes."""
    lanes = Lanes()
    outgoing = [transfer(number) for number in range(100)]
    active = []
    for number, item in enumerate(outgoing):
        if not lanes.add((pid(number), TO), item):
            active.append(item)
    assert len(active) == fragments.MAX_ACTIVE_TRANSFERS == fragments.MAX_UNFINISHED_SHARE
    assert lanes.would_block((pid(50), TO)), "a signal behind a waiting transfer must wait too"
    left = []
    while active:
        left.append(active.pop(0))
        released = lanes.finish(left[-1])
        active += [item for item in released if isinstance(item, Transfer)]
        assert len(active) <= fragments.MAX_ACTIVE_TRANSFERS
    assert sorted(left, key=outgoing.index) == outgoing
    assert not len(lanes)


@asynccontextmanager
async def open_pair(*, agreed=OUR_FLAGS, limits=None, streams=None):
    """Yield a connection and its peer's stream. By default, writes block until they are read."""
    ours, theirs = streams or trio.testing.lockstep_stream_pair()
    async with trio.open_nursery() as nursery:
        connection = Connection(
            ours,
            Identity(name=NodeName("b@127.0.0.1"), flags=int(agreed), creation=7),
            agreed=agreed,
            hidden=True,
            dialled=True,
            detector=FailureDetector(Timeouts(), DetectorClock(0.5)),
            limits=limits or Limits(),
            nursery=nursery,
            on_close=lambda _connection: None,
        )
        nursery.start_soon(connection.run, b"", lambda *_: None)
        yield connection, theirs
        nursery.cancel_scope.cancel()


def sockets():
    return [trio.SocketStream(sock) for sock in trio.socket.socketpair()]


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 6))]
)
async def test_random_traffic_stays_in_order(seed, autojump_clock):
    """Cancellable senders send messages of mixed sizes to pids and names, with a slow reader."""
    rng = random.Random(seed)
    senders = [pid(number) for number in range(1, 4)]
    receivers = [TO, pid(3, THERE), (NAME.name, THERE.name)]
    targets = [locate(to)[1] for to in receivers]
    sent = {}
    received = {}
    limits = Limits(max_bytes=3 * MIB)
    async with open_pair(limits=limits) as (connection, stream):

        async def send_messages(sender):
            for number in range(60):
                await trio.sleep(rng.choice([0, 0, 0.1]))
                index = rng.randrange(len(receivers))
                size = rng.choice(
                    [0, 10, 1000, FRAGMENT_SIZE - 200, FRAGMENT_SIZE, 200_000, 2_500_000]
                )
                message = control.message_to(targets[index], sender, (index, number, bytes(size)))
                body = control.encode(message, OUR_FLAGS, limits)
                pair = parties(message)
                with trio.move_on_after(rng.choice([0.05, 5, 1000])):
                    if not connection.writer.writable(len(body), pair):
                        await connection.writer.wait_writable(len(body), pair)
                    connection.writer.send_body(body, pair)
                    sent.setdefault((sender, index), []).append(number)

        decoder = FrameDecoder()
        reassembly = Reassembly(limits)

        async def receive_messages():
            while True:
                await trio.sleep(rng.choice([0, 0.01, 0.3]))
                data = await stream.receive_some(rng.choice([1000, 100_000, MIB]))
                for body in decoder.feed(bytes(data)):
                    if not body:
                        continue

                    if fragments.is_fragment(body):
                        whole = reassembly.feed(body)
                        if whole is None:
                            continue
                        message = whole[0]
                    else:
                        message = control.parse(body, limits, uses_dist_header=True)
                    index, number, _ = message.payload
                    received.setdefault((message.sender, index), []).append(number)

        with trio.fail_after(10_000):
            async with trio.open_nursery() as listening:
                listening.start_soon(receive_messages)
                async with trio.open_nursery() as nursery:
                    for sender in senders:
                        nursery.start_soon(send_messages, sender)
                await connection.writer.flush()
                await trio.testing.wait_all_tasks_blocked()
                listening.cancel_scope.cancel()
        assert connection.writer._queue.frame_bytes == connection.writer._queue.bulk_bytes == 0
        assert not len(connection.writer._queue._lanes)
        assert connection.reason is None
    assert received == sent
    assert sum(map(len, sent.values())) > 100


async def test_deferred_frames():
    """A deferred frame is written with the next one or soon after, and ticks may overtake it."""
    async with open_pair(streams=sockets()) as (connection, stream), stream:
        assert connection.writer.defer_frame(frame(b"one"))
        connection.writer.tick_from_thread(write_socket)
        connection.writer.send(frame(b"two"))
        assert await stream.receive_some() == TICK + frame(b"one") + frame(b"two")
        assert connection.writer.defer_frame(frame(b"three"))
        assert connection.writer.defer_frame(frame(b"four"))
        assert await stream.receive_some() == frame(b"three") + frame(b"four")
        await trio.testing.wait_all_tasks_blocked()
        assert connection.writer.defer_frame(frame(b"five"), soon=False)
        await trio.testing.wait_all_tasks_blocked()
        assert connection.waiting_bytes == len(frame(b"five"))
        connection.check()
        assert await stream.receive_some() == frame(b"five")
        assert connection.writer.defer_frame(frame(b"six"), soon=False)
        await connection.writer.flush()
        assert connection.waiting_bytes == 0
        assert connection.sent_messages == 6


async def test_writer_task_leaves_a_deferred_frame():
    async with open_pair(streams=sockets()) as (connection, stream), stream:
        writer = connection.writer
        flush = writer._socket.flush

        async def defer_during_the_write():
            writer._socket.flush = flush
            assert writer.defer_frame(frame(b"two"), soon=False)
            await flush()

        writer._socket.flush = defer_during_the_write
        assert writer.defer_frame(frame(b"one"))
        await trio.testing.wait_all_tasks_blocked()
        assert await stream.receive_some() == frame(b"one")
        writer.send_deferred()
        assert await stream.receive_some() == frame(b"two")


async def test_deferred_frame_needs_no_writer_task():
    async with open_pair(streams=sockets()) as (connection, stream), stream:
        assert connection.writer.defer_frame(frame(b"one"), soon=False)
        connection.check()
        assert (connection.waiting_bytes, connection.sent_messages) == (0, 1)
        assert await stream.receive_some() == frame(b"one")


async def test_partial_tick_is_completed_first():
    async with open_pair(streams=sockets()) as (connection, stream), stream:
        connection.writer.tick_from_thread(lambda fd, tick: write_socket(fd, tick[:1]))
        connection.writer.send(frame(b"one"))
        received = b""
        while not received.endswith(b"one"):
            received += await stream.receive_some()
        assert received == TICK + frame(b"one")


async def test_direct_write_does_not_overtake_a_partial_tick():
    """Without a GIL, the event loop may resume while the watchdog's thread is writing."""
    async with open_pair(streams=sockets()) as (connection, stream), stream:
        is_writing = threading.Event()

        def write_slowly(fd, tick):
            is_writing.set()
            time.sleep(0.05)
            return write_socket(fd, tick[:1])

        ticker = threading.Thread(target=connection.writer.tick_from_thread, args=[write_slowly])
        ticker.start()
        is_writing.wait()
        connection.writer.send(frame(b"one"))
        ticker.join()
        assert await stream.receive_some() == TICK + frame(b"one")


async def test_no_tick_after_close():
    """The ticking thread may still be running when the descriptor is closed and reused."""
    async with open_pair(streams=sockets()) as (connection, stream), stream:
        connection.close("lost")
        await connection.closed.wait()
        written = []
        connection.writer.tick_from_thread(lambda *what: written.append(what) or 4)
        assert not written


async def test_message_flushes_deferred_frame():
    """This must work before the writer task has been started."""
    async with open_pair(streams=sockets()) as (connection, stream), stream:
        assert connection.writer.defer_frame(frame(b"one"), soon=False)
        connection.writer.send_body(b"two", (ONE, TO))
        assert await stream.receive_some() == frame(b"one") + frame(b"two")


async def test_flush_ignores_later_deferred_frame():
    async with open_pair(streams=sockets()) as (connection, stream), stream:

        async def defer_late(idle):
            await idle.wait()
            connection.writer.defer_frame(frame(b"two"), soon=False)

        for _ in range(20):  # Either task may be woken first.
            connection.writer.defer_frame(frame(b"one"))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(defer_late, connection.writer._drained)
                nursery.start_soon(connection.writer.flush)


async def test_direct_write_after_burst_ends():
    """The frame may be the last thing sent before user code blocks the event loop."""
    async with open_pair(streams=sockets()) as (connection, stream), stream:
        connection.writer.in_burst = True
        for _ in range(2):
            connection.writer.send(frame(b"one"))
            assert read_socket(stream.socket.fileno(), 100) == frame(b"one")
            connection.writer._last_write_at -= 1  # Simulate a pause.


async def test_burst_replies_with_large_message():
    async with open_pair(streams=sockets()) as (connection, stream), stream:
        connection.writer.in_burst = True
        connection.writer.send_body(message(bytes(FRAGMENT_SIZE)), (ONE, TO))
        small = [bytes([number]) * 1000 for number in range(1, 10)]
        for body in small:
            connection.writer.send_body(body, (pid(3), pid(4, THERE)))
        decoder = FrameDecoder()
        received = []
        while len(received) < len(small) + 2:
            received += decoder.feed(bytes(await stream.receive_some()))
        assert [body for body in received if body in small] == small


async def test_large_frame_is_not_deferred():
    """The writer task must take the frame, because only that task wakes waiting senders."""
    async with (
        open_pair(streams=sockets(), agreed=frames.UNFRAGMENTED_FLAGS) as (connection, stream),
        stream,
    ):
        connection.writer.in_burst = True
        connection.writer.send(frame(bytes(2 * MIB)))
        if not WINDOWS:  # Winsock accepts a whole write of any size if its buffer has room.
            assert 0 < connection.waiting_bytes < 2 * MIB  # Part of it has been written.
        connection.writer.send(frame(b"small"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connection.writer.wait_writable, 1, (ONE, TO))
            left = 2 * MIB + 4 + len(frame(b"small"))
            while left:
                left -= len(await stream.receive_some(MIB))


async def test_deferred_frame_precedes_transfer():
    async with open_pair() as (connection, stream):
        assert connection.writer.defer_frame(frame(b"one"))
        connection.writer.send_body(message(bytes(FRAGMENT_SIZE)), (ONE, TO))
        assert not connection.writer.defer_frame(frame(b"two"))
        assert (await stream.receive_some()).startswith(frame(b"one"))


async def test_waiting_senders_are_woken_rarely(autojump_clock):
    count = 20
    size = 3 * MIB
    checks = 0
    async with open_pair() as (connection, stream):
        writable = connection.writer.writable

        def count_checks(size, parties):
            nonlocal checks
            checks += 1
            return writable(size, parties)

        connection.writer.writable = count_checks

        async def send_messages(number):
            pair = (pid(number), TO)
            await connection.writer.wait_writable(size, pair)
            body = control.encode(control.Send(pid(number), TO, bytes(size)), OUR_FLAGS)
            connection.writer.send_body(body, pair)

        async def receive_messages():
            while True:
                await stream.receive_some(MIB)

        with trio.fail_after(1000):
            async with trio.open_nursery() as listening:
                listening.start_soon(receive_messages)
                async with trio.open_nursery() as nursery:
                    for number in range(count):
                        nursery.start_soon(send_messages, number)
                await connection.writer.flush()
                listening.cancel_scope.cancel()
    writes = count * size // (256 * KIB)
    assert 0 < checks < 3 * count * count < writes * count // 3


@pytest.mark.parametrize("before", [True, False])
async def test_queue_limit_allows_largest_message(before, monkeypatch):
    monkeypatch.setattr(send_queue, "MAX_QUEUED_BYTES", 10_000)
    sizes = [10, 10, 20_000] if before else [20_000, 10, 10, 10]
    streams = trio.testing.memory_stream_pair()
    async with open_pair(limits=Limits(max_bytes=1000), streams=streams) as (connection, stream):
        for size in sizes:
            connection.writer.send(bytes(size))
        received_bytes = 0
        while received_bytes < sum(sizes):
            data = await stream.receive_some()
            assert data, connection.reason
            received_bytes += len(data)
        assert connection.reason is None
        for _ in range(3000):
            connection.writer.send(bytes(10))
        assert connection.reason == "silent"


async def test_exit_in_control_term_is_not_split():
    """The reason is part of the control term, which must fit into the first fragment."""
    agreed = OUR_FLAGS & ~Flag.EXIT_PAYLOAD
    exit_ = control.LinkExit(ONE, TO, bytes(200_000))
    async with open_pair(agreed=agreed) as (connection, stream):
        connection.writer.send_body(control.encode(exit_, agreed), (ONE, TO))
        decoder = FrameDecoder()
        bodies = []
        while not bodies:
            bodies = decoder.feed(bytes(await stream.receive_some(MIB)))
        assert [control.parse(body, uses_dist_header=True) for body in bodies] == [exit_]


def test_replies_to_two_callers_are_unordered():
    """A reply records the owner of its alias, so replies to different callers are independent."""
    answers = []
    for number in (1, 2):
        tag = ImproperList((Atom("alias"),), Reference(THERE, 1, (number,)))
        answers.append(reply_to(ONE, pid(number, THERE), tag, b""))
    lanes = Lanes()
    large = Transfer(1, [message(bytes(100_000), to=pid(1, THERE))])
    assert not lanes.add(parties(answers[0]), large)
    assert lanes.would_block(parties(answers[0]))
    assert not lanes.would_block(parties(answers[1]))


async def test_idle_connection_holds_no_large_binary():
    async with open_pair(streams=sockets()) as (connection, stream), stream:
        deque(map(connection.fragments.feed, split_into_fragments(message(bytes(MIB)))))
        assert connection.fragments.last_binary is not None
        connection.check()
        assert connection.fragments.last_binary is None
