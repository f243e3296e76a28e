"""The last messages of a block on real sockets: with TLS, asyncio, clients and BEAM nodes."""

import select
import socket
import struct
import sys
from contextlib import asynccontextmanager, nullcontext

import pytest
import trio

from barnacle_trio import PeerUnreachable, open_node
from barnacle_trio._base.platform import sockets
from barnacle_trio._beam.connections import connection as connection_module
from barnacle_trio._beam.connections import peers
from barnacle_trio._node.leaving import delivery
from tests.support.beam import COOKIE, unique
from tests.support.intruder import open_intruder, reachable_node
from tests.support.platforms import needs_linux, needs_posix
from tests.support.process import WAIT_TIMEOUT, run_program, until
from tests.support.tls_lab import Lab

LARGE = 20_000_000  # bytes, more than the buffers of two sockets hold
# Longer than a node waits for a peer while it says goodbye.
BUSY_SECONDS = 1.5 * (peers.GOODBYE_TIMEOUT + peers.LINGER_TIMEOUT)

needs_acknowledgements = needs_linux("the number of unacknowledged bytes")
needs_freezing = needs_posix("SIGSTOP")

# It answers each message, so a socket that is closed too early gets reset.
STORE = """
import sys, trio
from barnacle_trio import ConnectError, open_node

async def main(name, cookie):
    async with open_node(name, cookie=cookie) as node, node.open_mailbox("inbox") as inbox:
        print("ready", flush=True)
        count = 0
        async for message in inbox:
            if message == b"last":
                print("received", count, flush=True)
            count += 1
            for peer in node.nodes.value:
                try:
                    await node.send(("log", peer), count)
                except ConnectError:
                    pass

trio.run(main, *sys.argv[1:])
"""


@asynccontextmanager
async def open_store(**env):
    name = unique("store")
    async with run_program(sys.executable, "-c", STORE, name, COOKIE, **env) as store:
        await store.line("ready")
        store.name = name
        yield store


async def thaw_later(program):
    await trio.sleep(BUSY_SECONDS)
    program.thaw()


@pytest.fixture(params=["plain", "tls"])
def environment(request, tmp_path, monkeypatch):
    """Make the nodes of this process, and of its children, use TLS or not."""
    if request.param == "tls":
        options = Lab(tmp_path).options()
        monkeypatch.setenv("BARNACLE_TLS_CERT", str(options.cert))
        monkeypatch.setenv("BARNACLE_TLS_KEY", str(options.key))
        monkeypatch.setenv("BARNACLE_TLS_CA", str(options.ca))
    return request.param


@pytest.mark.slow
@needs_acknowledgements
@pytest.mark.parametrize(("count", "size"), [(1, LARGE), (90, 10_000)])
async def test_busy_peer_gets_everything(environment, nursery, count, size):
    async with open_store() as store:
        async with open_node(unique("script"), cookie=COOKIE) as node:
            await node.connect(store.name)
            assert node._runtime.network.tls is (environment == "tls")
            store.freeze()
            nursery.start_soon(thaw_later, store)
            for _ in range(count):
                await node.send(("inbox", store.name), bytes(size))
            await node.send(("inbox", store.name), b"last")

        assert await store.line("received") == f"received {count}"


@pytest.mark.slow
@needs_acknowledgements
async def test_frozen_peer_raises(environment, monkeypatch):
    async def script(store):
        async with open_node(unique("script"), cookie=COOKIE) as node:
            await node.connect(store.name)
            store.freeze()
            await node.send(("inbox", store.name), bytes(1_000_000))

    monkeypatch.setattr(delivery, "STALL_TIMEOUT", 0.2)
    async with open_store() as store:
        with pytest.raises(PeerUnreachable, match=store.name):
            await script(store)


@needs_freezing
async def test_frozen_peer_whose_host_has_the_message_does_not_raise(environment):
    """Neither the bytes that TLS adds nor the call behind the message may count as missing."""
    async with open_store() as store:
        async with open_node(unique("script"), cookie=COOKIE) as node:
            await node.connect(store.name)
            store.freeze()
            for message in (1, 2, b"last"):
                node.send_nowait(("inbox", store.name), message)
            with trio.move_on_after(0.1):
                await node.rpc(store.name, "erlang", "byte_size", bytes(LARGE))

        store.thaw()
        assert await store.line("received") == "received 2"


@needs_freezing
async def test_killed_peer_raises(nursery):
    async def kill_later(store):
        await trio.sleep(0.1)
        await store.kill()

    async def script(store):
        async with open_node(unique("script"), cookie=COOKIE) as node:
            await node.connect(store.name)
            store.freeze()
            await node.send(("inbox", store.name), bytes(LARGE))
            nursery.start_soon(kill_later, store)

    async with open_store() as store:
        with pytest.raises(PeerUnreachable, match=store.name):
            await script(store)


@needs_acknowledgements
async def test_peer_that_was_killed_just_before_the_end_raises(monkeypatch):
    async def script(store):
        async with open_node(unique("script"), cookie=COOKIE) as node:
            await node.connect(store.name)
            store.freeze()
            await node.send(("inbox", store.name), bytes(LARGE))
            await store.kill()
            await node.nodes.wait_value(frozenset())

    monkeypatch.setattr(delivery, "UNWINDING_SECONDS", WAIT_TIMEOUT)
    async with open_store() as store:
        with pytest.raises(PeerUnreachable, match=store.name):
            await script(store)


@needs_acknowledgements
@pytest.mark.parametrize(("is_recent", "drains"), [(True, False), (False, False), (True, True)])
async def test_message_to_a_peer_that_ended_while_the_loop_was_blocked(
    monkeypatch, is_recent, drains
):
    async def script():
        async with reachable_node() as (node, port), open_intruder(node, port) as peer:
            await peer.receive_all_pending()
            peer.stream.socket.shutdown(socket.SHUT_RDWR)
            node.send_nowait(("inbox", peer.name), 1)
            await node.hidden_nodes.wait_value(frozenset())
            if drains:  # A service must not fail because its peer was stopped a moment earlier.
                await node.drain()

    monkeypatch.setattr(delivery, "UNWINDING_SECONDS", WAIT_TIMEOUT if is_recent else 0)
    raises = is_recent and not drains
    with pytest.raises(PeerUnreachable, match="may be lost") if raises else nullcontext():
        await script()


async def test_failed_write_leaves_time_to_read_what_has_arrived(monkeypatch):
    monkeypatch.setattr(connection_module, "READ_GRACE_PERIOD", 0)
    async with (
        open_node(unique("sender"), cookie=COOKIE) as sender,
        open_node(unique("receiver"), cookie=COOKIE) as receiver,
        receiver.open_mailbox("inbox") as inbox,
    ):
        await sender.connect(receiver.name)
        await receiver.wait_for_node(sender.name)
        receiver._runtime.peers.get(sender.name)._close_after_grace_period()
        await trio.sleep(0.01)
        assert sender.name in receiver.nodes.value

        await sender.send(("inbox", receiver.name), 1)
        assert await inbox.receive() == 1


@needs_acknowledgements
@pytest.mark.parametrize("noticed_by", ["read", "write"])
async def test_peer_that_reads_the_last_message_and_resets(noticed_by):
    """The reset does not acknowledge the message."""
    async with reachable_node() as (node, port), open_intruder(node, port) as peer:
        await peer.receive_all_pending()
        peer.stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        peer.stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection = node._runtime.peers.get(peer.name)

        # No other task runs from here on.
        connection.writer.in_burst = False
        connection.writer._last_write_at = 0
        node.send_nowait(("inbox", peer.name), b"stop")
        assert select.select([peer.stream.socket], [], [], WAIT_TIMEOUT)[0]
        peer.stream.socket.close()
        node._runtime.delivery.start()
        if noticed_by == "write":
            connection.writer._last_write_at = 0
            connection.writer.send_tick()

    assert not connection.has_lost_messages


async def test_peer_that_reads_the_last_message_and_leaves():
    async def read_one(task_status):  # noqa: ASYNC128 - it is passed by `start`
        async with open_node(unique("peer"), cookie=COOKIE) as peer, peer.open_mailbox() as inbox:
            task_status.started(inbox.pid)
            received.append(await inbox.receive())

    received = []
    for number in range(5):
        async with trio.open_nursery() as nursery, open_node(unique("py"), cookie=COOKIE) as node:
            await node.send(await nursery.start(read_one), number)
    assert received == list(range(5))


async def test_exit_needs_no_time_on_a_clock_that_stands_still(mock_clock, node):
    async with node.open_mailbox() as inbox:
        async with open_node(unique("script"), cookie=COOKIE) as script:
            for _ in range(20):  # After these round trips, the kernel delays acknowledgements.
                assert await script.ping(node.name)
            await script.send(inbox.pid, 1)
        assert await inbox.receive() == 1
    mock_clock.rate = 1  # The embedded port mapper needs time to end.


# -- Systems that do not report acknowledgements ---------------------------------------------------

BURST = bytes(2 * connection_module.INITIAL_WINDOW_BYTES)


def hide_counters(monkeypatch):
    """Make the sockets of this process report what they do on macOS and Windows."""
    monkeypatch.setattr(sockets, "_count_bytes", lambda _sock, _request: 0)
    monkeypatch.setattr("barnacle_trio._beam.connections.network._tcp_info", lambda _: b"")


@pytest.fixture
def no_counters(monkeypatch):
    hide_counters(monkeypatch)


@pytest.mark.slow
@needs_freezing
@pytest.mark.parametrize("end", ["block", "drain", "disconnect"])
async def test_busy_peer_gets_everything_without_counters(
    no_counters, environment, nursery, monkeypatch, caplog, end
):
    monkeypatch.setattr("barnacle_trio._node.leaving.drain.SLOW_READER_TIMEOUT", 0)
    async with open_store() as store:
        async with open_node(unique("script"), cookie=COOKIE) as node:
            await node.connect(store.name)
            store.freeze()
            nursery.start_soon(thaw_later, store)
            for _ in range(90):
                await node.send(("inbox", store.name), bytes(10_000))
            await node.send(("inbox", store.name), b"last")
            if end == "drain":
                await node.drain(WAIT_TIMEOUT)
            elif end == "disconnect":
                await node.disconnect(store.name)

        assert await store.line("received") == "received 90"
    assert "may be lost" not in caplog.text


@needs_freezing
@pytest.mark.parametrize(
    ("message", "raises"), [(b"short", False), (BURST, True)], ids=["short", "burst"]
)
async def test_frozen_peer_without_counters(no_counters, monkeypatch, message, raises):
    async def script(store):
        async with open_node(unique("script"), cookie=COOKIE) as node:
            await node.connect(store.name)
            store.freeze()
            await node.send(("inbox", store.name), message)

    monkeypatch.setattr(delivery, "STALL_TIMEOUT", 0.2)
    async with open_store() as store:
        with pytest.raises(PeerUnreachable, match="may be lost") if raises else nullcontext():
            await script(store)


@needs_freezing
async def test_burst_that_the_peer_has_read_does_not_count_later(no_counters, monkeypatch):
    monkeypatch.setattr(peers, "PROBE_INTERVAL", 3600)  # The burst itself must cause a probe.
    async with open_store() as store, open_node(unique("script"), cookie=COOKIE) as node:
        await node.send(("inbox", store.name), BURST)
        connection = node._runtime.peers.get(store.name)
        await until(lambda: not connection.has_unconfirmed_messages)
        store.freeze()
        await node.send(("inbox", store.name), b"short")
        assert not connection.has_unconfirmed_burst


# -- BEAM nodes ------------------------------------------------------------------------------------

# The process answers each message, and counts them.
START_COUNTER = """
Count = fun Count(N) ->
    receive {count, To} -> To ! {counted, N}; To -> To ! ok, Count(N + 1) end
end,
register(inbox, spawn(fun() -> Count(0) end))
"""


@asynccontextmanager
async def open_script_beside(beam):
    await beam.eval(START_COUNTER.replace("\n", " "))
    try:
        async with open_node(unique("script"), cookie=COOKIE) as node:
            assert await node.ping(beam.name)
            yield node
    finally:
        beam.thaw()


@needs_freezing
@pytest.mark.parametrize("drains", [False, True])
async def test_busy_beam_reads_everything(beam, nursery, monkeypatch, drains):
    """A BEAM node discards the unread messages on its host if a write of its own fails."""
    monkeypatch.setattr("barnacle_trio._node.leaving.drain.SLOW_READER_TIMEOUT", 0)
    async with open_script_beside(beam) as node, node.open_mailbox() as box:
        beam.freeze()
        nursery.start_soon(thaw_later, beam)
        for _ in range(200):
            await node.send(("inbox", beam.name), box.pid)
        if drains:
            await node.drain(WAIT_TIMEOUT)

    assert await beam.eval("inbox ! {count, self()}, receive {counted, N} -> N end") == "200"


@needs_freezing
async def test_beam_that_stays_frozen_raises(beam, monkeypatch):
    async def script():
        async with open_script_beside(beam) as node:
            beam.freeze()
            await node.send(("nobody", beam.name), 1)

    monkeypatch.setattr(delivery, "STALL_TIMEOUT", 0.2)
    with pytest.raises(PeerUnreachable, match=beam.name):
        await script()


@needs_freezing
async def test_beam_that_froze_after_reading_does_not_raise(beam, monkeypatch):
    monkeypatch.setattr(peers, "PROBE_INTERVAL", 3600)  # The message itself must cause a probe.
    async with open_script_beside(beam) as node:
        await node.send(("nobody", beam.name), 1)
        connection = node._runtime.peers.get(beam.name)
        await until(lambda: not connection.has_unconfirmed_messages)
        beam.freeze()
    assert connection.reason == "closed_by_us"


@needs_freezing
async def test_frozen_caller_of_a_gen_server_does_not_raise(beam):
    async def echo(request):
        return request

    async with open_script_beside(beam) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve_process, "desk", echo)
        assert await beam.eval(f"gen_server:call({{desk, '{node.name}'}}, 7)") == "7"
        beam.freeze()
        nursery.cancel_scope.cancel()


# -- Other kinds of programs -----------------------------------------------------------------------

SCRIPT = f"""
import asyncio, sys, trio
from barnacle_trio import aio, blocking, epmd, open_client_node

store, cookie, kind = sys.argv[1:]
data = bytes({LARGE})

def wait_until_frozen():
    print("connected", flush=True)
    input()

async def send(open_node):
    async with open_node(epmd([store]), cookie=cookie) as node:
        await node.connect(store)
        wait_until_frozen()
        if kind == "asyncio stream":
            try:
                async with asyncio.timeout(0.1), node.stream(("inbox", store), data) as items:
                    await anext(items)
            except TimeoutError:
                return
        await node.send(("inbox", store), data)
        print("sent", flush=True)
        if kind == "asyncio exit":
            sys.exit(0)
        if kind == "asyncio cancel":
            asyncio.get_running_loop().call_later(0.1, asyncio.current_task().cancel)

if kind == "trio":
    trio.run(send, open_client_node)
elif kind == "blocking":
    with blocking.Client(epmd([store]), cookie=cookie) as client:
        try:
            client.call(("nobody", store), 1)
        except Exception:
            wait_until_frozen()
        try:
            client.call(("inbox", store), data, timeout=0.1)
        except TimeoutError:
            pass
else:
    try:
        asyncio.run(send(aio.open_client_node))
    except asyncio.CancelledError:
        print("cancelled")
"""


@asynccontextmanager
async def run_beside_frozen_store(kind):
    async with (
        open_store() as store,
        run_program(sys.executable, "-c", SCRIPT, store.name, COOKIE, kind) as script,
    ):
        await script.line("connected")
        store.freeze()
        await script.write("\n")
        yield store, script


@needs_freezing
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["trio", "asyncio", "asyncio exit"])
async def test_client_delivers_before_it_exits(node, kind):
    async with run_beside_frozen_store(kind) as (store, script):
        await script.line("sent")
        await thaw_later(store)
        assert await script.process.wait() == 0
        await node.send(("inbox", store.name), b"last")
        assert await store.line("received") == "received 1"


@needs_freezing
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["blocking", "asyncio stream"])
async def test_client_whose_call_timed_out_exits_with_0(kind):
    async with run_beside_frozen_store(kind) as (_store, script):
        assert await script.process.wait() == 0


@needs_freezing
@pytest.mark.slow
async def test_asyncio_cancels_the_wait():
    async with run_beside_frozen_store("asyncio cancel") as (_store, script):
        await script.wait(lambda: "only a block that ends normally" in script.err)
        await script.line("cancelled")
