"""The sender of a message learns that a Python node has dropped it."""

import asyncio
import sys
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import PeerUnreachable, ProcessDown, aio, open_node, open_pubsub
from barnacle_trio._beam.connections.drops import NOTICE_INTERVAL
from barnacle_trio.etf import Atom
from tests.node.leaving.test_delivery import broadcast, cast, send, send_nowait
from tests.node.leaving.test_delivery_sockets import needs_freezing, thaw_later
from tests.support.beam import COOKIE, unique
from tests.support.memory_pairs import A, B, C
from tests.support.process import run_program

MAX_MESSAGE = 100_000
FULL = "dropped messages to the process 'inbox', because its mailbox was full"

SMALL_STORE = """
import sys, trio
from barnacle_trio import open_node

async def main(name, cookie):
    async with open_node(name, cookie=cookie) as node, node.open_mailbox("inbox", max_length=2):
        print("ready", flush=True)
        await trio.sleep_forever()

trio.run(main, *sys.argv[1:])
"""


@pytest.fixture
async def store(network):
    async with network.open_node(A) as node:
        yield node


@pytest.fixture
async def inbox(store):
    async with store.open_mailbox("inbox", max_length=2) as mailbox:
        yield mailbox


@pytest.fixture
def open_sender(network, store):
    @asynccontextmanager
    async def open_connected(name=B):
        async with network.open_node(name) as node:
            await node.connect(A)
            yield node

    return open_connected


async def send_many(open_sender, count, term=1, method=send):
    async with open_sender() as node:
        for _ in range(count):
            await method(node, term)


def notices(caplog):
    return [message for message in caplog.messages if " dropped messages to " in message]


@pytest.mark.parametrize("method", [send, send_nowait, cast, broadcast])
@pytest.mark.parametrize("size", [1, 5000, 90_000])
async def test_block_raises_if_its_last_message_is_dropped(
    mock_clock, open_sender, inbox, method, size
):
    with pytest.raises(PeerUnreachable, match=f"{A} {FULL}"):
        await send_many(open_sender, 3, bytes(size), method)
    assert (len(inbox), inbox.rejected) == (2, 1)


async def test_block_raises_if_a_gen_server_drops_a_cast(open_sender, store, nursery):
    class Stuck:
        async def cast(self, _message):
            await trio.sleep_forever()

        async def call(self, _request, _sender):
            pass

    await nursery.start(
        lambda **status: store.serve_process("inbox", Stuck(), max_length=2, **status)
    )
    with pytest.raises(PeerUnreachable, match=FULL):
        await send_many(open_sender, 10, method=cast)


async def test_block_raises_if_its_own_node_drops_a_message(network):
    async def script():
        async with network.open_node(A) as node, node.open_mailbox(max_length=0) as mailbox:
            await node.send(mailbox.pid, 1)

    with pytest.raises(PeerUnreachable, match=f"{A} dropped messages to an unnamed process"):
        await script()


async def test_only_the_sender_of_the_dropped_message_raises(open_sender, inbox):
    async with open_sender(C) as innocent:
        await send(innocent, 1)
        await send(innocent, 2)
        await wait_all_tasks_blocked()
        with pytest.raises(PeerUnreachable, match=FULL):
            await send_many(open_sender, 1)


async def test_local_drop_is_not_blamed_on_the_last_peer(network):
    async def run_store(peer):
        async with network.open_node(A) as node, node.open_mailbox("inbox", max_length=1) as inbox:
            await send(peer, 1)
            await wait_all_tasks_blocked()
            await node.send(inbox.pid, 2)
            await wait_all_tasks_blocked()

    async with network.open_node(B) as peer:
        with pytest.raises(PeerUnreachable, match=FULL):
            await run_store(peer)


async def test_rejected_call_fails_only_itself(open_sender, inbox, caplog):
    async with open_sender() as node:
        await send(node, 1)
        await send(node, 2)
        with pytest.raises(ProcessDown, match="system_limit"):
            await node.call(("inbox", A), 3)
    assert not notices(caplog)


async def test_slow_subscriber_does_not_fail_the_publisher(open_sender, store):
    async with open_pubsub(store, "Shop") as theirs, theirs.subscribe("news", max_buffer_size=2):
        async with open_sender() as node, open_pubsub(node, "Shop") as ours:
            for number in range(100):
                await ours.broadcast("news", number)
        assert node._runtime.peers.drops.first_drop is None


async def test_service_that_drains_only_logs(autojump_clock, open_sender, inbox, caplog):
    async with open_sender() as node:
        for _ in range(3):
            await send(node, 1)
        await trio.sleep(1)
        [notice] = notices(caplog)
        await node.drain()
    assert FULL in notice


async def test_exception_of_the_block_is_not_replaced(open_sender, inbox):
    async def script():
        async with open_sender() as node:
            for _ in range(3):
                await send(node, 1)
            await wait_all_tasks_blocked()
            raise KeyError

    with pytest.raises(KeyError):
        await script()


async def test_notices_are_limited(autojump_clock, open_sender, inbox, monkeypatch):
    received = []
    async with open_sender() as node:
        monkeypatch.setattr(node._runtime.peers.drops, "receive", lambda *n: received.append(n))
        for _ in range(3):
            for _ in range(500):
                await send(node, 1)
            await trio.sleep(0.6 * NOTICE_INTERVAL)
    assert received == 2 * [(A, Atom("full"), "inbox")]


async def test_flood_of_notices_is_logged_once(autojump_clock, open_sender, store, caplog):
    async with open_sender() as node:
        for notice in [(Atom("dropped"), 1), (Atom("dropped"), "full", None)]:
            await store.send(("barnacle_trio", B), notice)
        await trio.sleep(1)
        assert not notices(caplog)

        for number in range(500):
            await store.send(
                ("barnacle_trio", B), (Atom("dropped"), Atom("new"), Atom(f"{number}"))
            )
        await trio.sleep(1)
        await node.drain()
    assert caplog.text.count("WARNING") == 1


async def test_cut_link_needs_no_time_on_a_clock_that_stands_still(
    mock_clock, network, open_sender, inbox
):
    async with open_sender() as node:
        network.cut(A, B)
        await send(node, 1)
    assert len(inbox) == 0


# -- Real sockets ----------------------------------------------------------------------------------


@needs_freezing
async def test_busy_peer_reports_a_drop_in_a_burst(nursery):
    async def script():
        async with open_node(unique("script"), cookie=COOKIE) as node:
            await node.connect(name)
            store.freeze()
            nursery.start_soon(thaw_later, store)
            for _ in range(20):
                await node.send(("inbox", name), bytes(1000))

    name = unique("store")
    async with run_program(sys.executable, "-c", SMALL_STORE, name, COOKIE) as store:
        await store.line("ready")
        with pytest.raises(PeerUnreachable, match=FULL):
            await script()


@pytest.mark.parametrize("method", ["send", "call"])
async def test_message_that_exceeds_the_receivers_limit(method):
    async def script(dest):
        async with open_node(unique("script"), cookie=COOKIE) as node:
            await getattr(node, method)(dest, bytes(2 * MAX_MESSAGE))

    error, text = ProcessDown, "system_limit"
    if method == "send":
        error, text = PeerUnreachable, "because of their size"
    async with (
        open_node(unique("store"), cookie=COOKIE, max_message=MAX_MESSAGE) as store,
        store.open_mailbox() as inbox,
    ):
        with pytest.raises(error, match=text):
            await script(inbox.pid)


async def test_asyncio_block_raises(node):
    async def script():
        async with aio.open_node(unique("script"), cookie=COOKIE) as sender:
            for _ in range(20):
                await sender.send(("inbox", node.name), bytes(1000))

    async with node.open_mailbox("inbox", max_length=2):
        with pytest.raises(PeerUnreachable, match=FULL):
            await trio.to_thread.run_sync(asyncio.run, script())


async def test_beam_gets_no_notice(node, beam):
    async with node.open_mailbox("inbox", max_length=0) as inbox:
        flood = f"""
            register(barnacle_trio, self()),
            [{{inbox, '{node.name}'}} ! N || N <- lists:seq(1, 10)],
            pong = net_adm:ping('{node.name}'),
            unregister(barnacle_trio),
            receive {{dropped, _, _}} -> notice after 0 -> nothing end
        """
        assert await beam.eval(" ".join(flood.split())) == "nothing"
        assert inbox.rejected == 10
