"""A block that ends normally delivers what it sent, or raises. These tests use a mock clock."""

import sys
from contextlib import asynccontextmanager, suppress

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import PeerUnreachable, ProcessDown, open_pubsub, remote
from barnacle_trio._node.leaving.delivery import STALL_TIMEOUT
from tests.node.test_peer_events import record, summarize
from tests.support.memory_pairs import A, B, C

BYTES_PER_SECOND = 100_000
LARGE = bytes(3_000_000)  # It needs longer than any timeout.
LOST = rf"last messages to '{A}' may be lost"


@pytest.fixture
async def store(network):
    async with network.open_node(A) as node:
        yield node


@pytest.fixture
async def inbox(store):
    async with store.open_mailbox("inbox") as mailbox:
        yield mailbox


@pytest.fixture
def open_sender(network, store):
    """A function that opens a node with a slow link to `store`."""

    @asynccontextmanager
    async def open_with_slow_link():
        async def send_slowly(data):
            for start in range(0, len(data), BYTES_PER_SECOND):
                chunk = data[start : start + BYTES_PER_SECOND]
                await trio.sleep(len(chunk) / BYTES_PER_SECOND)
                await send_all(chunk)

        async with network.open_node(B) as node:
            await node.connect(A)
            stream = node._runtime.peers.get(A).stream
            send_all, stream.send_all = stream.send_all, send_slowly
            yield node

    return open_with_slow_link


def stop_reading(node):
    """Block the writes to `store`, which stays connected, because it keeps sending ticks."""

    async def block(_data):
        await trio.sleep_forever()

    node._runtime.peers.get(A).stream.send_all = block


async def send(node, term):
    await node.send(("inbox", A), term)


async def send_nowait(node, term):
    node.send_nowait(("inbox", A), term)


async def cast(node, term):
    await node.cast(("inbox", A), term)


async def broadcast(node, term):
    assert await node.broadcast("inbox", term) == {}


@pytest.mark.parametrize("method", [send, send_nowait, cast, broadcast])
@pytest.mark.parametrize(("count", "size"), [(1, len(LARGE)), (900, 1000)])
async def test_messages_arrive_over_a_slow_link(
    autojump_clock, open_sender, store, inbox, method, count, size
):
    changes = record(store)
    async with open_sender() as node:
        for _ in range(count):
            await method(node, bytes(size))

    await wait_all_tasks_blocked()
    assert len(inbox) == count
    assert summarize(changes) == ["up", "left"]


async def test_small_message_behind_a_large_call_arrives(autojump_clock, open_sender, inbox):
    async with open_sender() as node:
        with trio.move_on_after(1):
            await node.call(("inbox", A), bytes(900_000))
        await send(node, b"last")

    assert await inbox.receive(lambda message: message == b"last")


async def test_broadcast_that_waits_for_capacity_arrives(autojump_clock, open_sender, inbox):
    async with open_sender() as node:
        for _ in range(2):
            await broadcast(node, LARGE)

    await wait_all_tasks_blocked()
    assert len(inbox) == 2


async def test_pubsub_broadcast_arrives(autojump_clock, open_sender, store):
    async with open_pubsub(store, "Shop") as there, there.subscribe("news") as messages:
        async with open_sender() as node, open_pubsub(node, "Shop") as here:
            await trio.sleep(2)
            await here.broadcast("news", LARGE)

        await wait_all_tasks_blocked()
        assert messages.receive_nowait() == LARGE


@pytest.mark.parametrize(("count", "size"), [(1, len(LARGE)), (500, 1000)])
async def test_replies_of_a_gen_server_arrive(autojump_clock, open_sender, store, count, size):
    async def answer(_request):
        answered.append(None)
        return bytes(size)

    async def call():
        with suppress(ProcessDown):
            replies.append(await store.call(("desk", B), 1))

    answered, replies = [], []
    async with trio.open_nursery() as callers, open_sender() as node, trio.open_nursery() as server:
        await server.start(node.serve_process, "desk", answer)
        for _ in range(count):
            callers.start_soon(call)
        await wait_all_tasks_blocked()
        assert len(answered) == count
        server.cancel_scope.cancel()

    assert replies == [bytes(size)] * count


@pytest.mark.parametrize("code", [0, None])
@pytest.mark.parametrize("in_nursery", [False, True])
async def test_successful_sys_exit_is_a_normal_end(
    autojump_clock, open_sender, inbox, code, in_nursery
):
    async def script():
        async with open_sender() as node:
            await send(node, LARGE)
            if in_nursery:
                async with trio.open_nursery():  # noqa: ASYNC100 - it only wraps the exception
                    sys.exit(code)
            sys.exit(code)

    with pytest.raises(BaseExceptionGroup if in_nursery else SystemExit):
        await script()
    await wait_all_tasks_blocked()
    assert len(inbox) == 1


@pytest.mark.parametrize(
    "error", [ValueError(), SystemExit(1), SystemExit(""), KeyboardInterrupt()]
)
async def test_failed_block_leaves_at_once_with_a_warning(
    autojump_clock, open_sender, caplog, error
):
    async def script():
        async with open_sender() as node:
            await send(node, LARGE)
            raise error

    with pytest.raises(type(error)):
        await script()
    assert trio.current_time() < 1
    assert "may be lost: only a block that ends normally waits" in caplog.text


@pytest.mark.parametrize("seconds_in_block", [0, 100])
async def test_cancellation_ends_the_block_and_its_wait(
    autojump_clock, open_sender, caplog, seconds_in_block
):
    with trio.move_on_after(2) as scope:
        async with open_sender() as node:
            await send(node, LARGE)
            await trio.sleep(seconds_in_block)

    assert scope.cancelled_caught
    assert trio.current_time() < 3
    assert "may be lost" in caplog.text


async def test_stalled_peer_raises_after_the_others_got_everything(
    autojump_clock, open_sender, network
):
    async def script():
        async with open_sender() as node:
            stop_reading(node)
            await send(node, 1)
            await node.send(("inbox", C), LARGE)

    async with network.open_node(C) as other, other.open_mailbox("inbox") as inbox:
        changes = record(other)
        with pytest.raises(PeerUnreachable, match=LOST):
            await script()

        assert STALL_TIMEOUT <= trio.current_time() < STALL_TIMEOUT + 1
        assert len(inbox) == 1
        assert summarize(changes) == ["up", "left"]


async def test_lost_messages_replace_a_successful_sys_exit(autojump_clock, open_sender):
    async def script():
        async with open_sender() as node:
            stop_reading(node)
            await send(node, 1)
            sys.exit(0)

    with pytest.raises(PeerUnreachable, match=LOST):
        await script()


@pytest.mark.parametrize("crashes", [False, True])
async def test_peer_that_ends_during_the_wait(autojump_clock, open_sender, store, nursery, crashes):
    async def end_later():
        await trio.sleep(2)
        if crashes:
            store._runtime.manager.has_crashed = True
            await store._runtime.manager.say_goodbye()
        else:
            await store.drain(0)

    raised = False
    try:
        async with open_sender() as node:
            await send(node, LARGE)
            nursery.start_soon(end_later)
    except PeerUnreachable:
        raised = True

    assert raised is crashes
    assert trio.current_time() < 3


async def test_peer_that_ends_its_block_during_the_wait(autojump_clock, network, nursery):
    async def run_peer(task_status):  # noqa: ASYNC128 - it is passed by `start`
        async with network.open_node(A):
            task_status.started()
            await trio.sleep(2)

    await nursery.start(run_peer)
    async with network.open_node(B) as node:
        await node.connect(A)
        stop_reading(node)
        await send(node, 1)
    assert 2 <= trio.current_time() < 3


async def test_peer_that_was_lost_earlier_does_not_fail_the_exit(
    autojump_clock, open_sender, network
):
    async with open_sender() as node:
        await send(node, LARGE)
        network.cut(A, B)
        await node.nodes.wait_value(frozenset())
        ended_at = trio.current_time()
    assert trio.current_time() == ended_at


@remote
async def upload(data: bytes) -> None:
    pass


async def read_stream(node):
    async with node.stream(("inbox", A), LARGE) as items:
        await anext(items)


@pytest.mark.parametrize(
    ("call", "overtakes"),
    [
        (lambda node: node.call(("inbox", A), LARGE), False),
        (lambda node: node.call(("inbox", A), LARGE), True),
        (lambda node: node.rpc(A, "erlang", "byte_size", LARGE), False),
        (lambda node: node.run(upload, LARGE), False),
        (read_stream, False),
    ],
    ids=["call", "overtaken call", "rpc", "run", "stream"],
)
async def test_call_that_timed_out_is_not_waited_for(
    autojump_clock, open_sender, store, inbox, nursery, caplog, call, overtakes
):
    await nursery.start(store.serve, upload)
    async with open_sender() as node, store.open_mailbox("other") as other:
        await node.send(("other", A), b"earlier")
        await other.receive()
        with trio.move_on_after(1):
            await call(node)
        if overtakes:
            await node.send(("other", A), b"later")
            await other.receive()
            await trio.sleep(3)
        assert node._runtime.peers.get(A).waiting_bytes
        ended_at = trio.current_time()

    assert trio.current_time() < ended_at + 1
    assert "may be lost" not in caplog.text
    assert "unsent" not in caplog.text


async def test_exit_needs_no_time_on_a_clock_that_stands_still(mock_clock, network, inbox):
    async with network.open_node(B) as node:
        await send(node, LARGE)
        await send(node, 1)

    await wait_all_tasks_blocked()
    assert len(inbox) == 2


async def test_messages_arrive_before_a_disconnect(autojump_clock, open_sender, inbox):
    async with open_sender() as node:
        await send(node, LARGE)
        await node.disconnect(A)
    with trio.fail_after(1):
        assert await inbox.receive() == LARGE


async def test_disconnect_gives_up_on_a_stalled_peer(autojump_clock, open_sender, caplog):
    async with open_sender() as node:
        stop_reading(node)
        await send(node, LARGE)
        with trio.fail_after(2 * STALL_TIMEOUT):
            await node.disconnect(A)
    assert f"last messages to '{A}' may be lost" in caplog.text


async def test_drain_delivers_within_its_grace_period(autojump_clock, open_sender, inbox):
    async with open_sender() as node:
        await send(node, LARGE)
        await node.drain(60)
        assert len(inbox) == 1


@pytest.mark.parametrize("grace", [0, 3])
async def test_block_raises_if_its_drain_was_too_short(autojump_clock, open_sender, grace):
    async def script():
        async with open_sender() as node:
            await send(node, LARGE)
            await node.drain(grace)

    with pytest.raises(PeerUnreachable, match=f"{LOST}.*longer grace period"):
        await script()
    assert trio.current_time() < grace + 1


async def test_block_raises_if_the_drain_of_drain_on_signal_was_too_short(
    autojump_clock, open_sender
):
    async def script():
        async with open_sender() as node, node.drain_on_signal(grace=3):
            await send(node, LARGE)

    with pytest.raises(PeerUnreachable, match=LOST):
        await script()


async def test_task_that_keeps_sending_does_not_fail_a_drained_block(autojump_clock, open_sender):
    async def keep_sending(node):
        while True:
            with suppress(trio.WouldBlock):
                node.send_nowait(("nobody", A), bytes(1000))
            await trio.sleep(0.001)

    async with open_sender() as node, trio.open_nursery() as nursery:
        nursery.start_soon(keep_sending, node)
        await trio.sleep(0.1)
        await node.drain(3)
        nursery.cancel_scope.cancel()
    assert trio.current_time() < 4
