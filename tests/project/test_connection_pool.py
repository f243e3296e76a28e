"""The pool of TCP connections in docs/guides/transports.md, with real sockets and back ends."""

import asyncio
import socket
import sys
from contextlib import asynccontextmanager
from functools import partial
from types import ModuleType

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import (
    NodeDown,
    NodeName,
    PeerUnreachable,
    aio,
    custom_transport,
    epmd,
    open_barnacle,
    open_node,
)
from barnacle_trio.testing import EventRecorder, ScriptedStrategy
from tests.aio.loops import in_loop
from tests.project import asyncio_pool
from tests.support.beam import COOKIE, unique
from tests.support.pages import blocks
from tests.support.ports import free_port
from tests.support.process import WAIT_TIMEOUT, run_program, until

pytestmark = pytest.mark.real_time

ECHO_SERVER = """
import socket, sys

with socket.create_server(("127.0.0.1", int(sys.argv[1]))) as server:
    print("listening", flush=True)
    while True:
        connection, _ = server.accept()
        with connection:
            while data := connection.recv(1024):
                connection.sendall(data)
"""


@pytest.fixture
def channel():
    return trio.open_memory_channel(100)


@pytest.fixture
def block():
    [block] = [block for block in blocks("python") if "class Pool:" in block.text]
    return block


@pytest.fixture
def example(block, monkeypatch):
    module = ModuleType("pool_example")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(compile(block.code(), block.page, "exec"), vars(module))  # noqa: S102 - our own manual
    return module


@pytest.fixture
async def pool(nursery, channel, example):
    """Return the guide's pool. If one of its tasks crashes the nursery, the test fails."""
    return example.Pool(nursery, channel[0])


@pytest.fixture
async def listener():
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener:
        yield listener


def name_of(port):
    return NodeName(f"echo@127.0.0.1:{port}")


def name_of_listener(listener):
    return name_of(listener.socket.getsockname()[1])


def transport_of(pool):
    return custom_transport(
        name="proxy@127.0.0.1",
        connect=pool.connect,
        disconnect=pool.disconnect,
        list_nodes=pool.list_nodes,
    )


@asynccontextmanager
async def run_back_end(port):
    async with run_program(sys.executable, "-IS", "-c", ECHO_SERVER, port) as program:
        await program.line("listening")
        yield program


async def assert_closed(stream):
    with trio.fail_after(WAIT_TIMEOUT):
        assert await stream.receive_some() == b""


async def test_pool_recovers_after_back_end_is_killed(pool, channel):
    async def assert_echoes(name):
        await pool.send(name, b"x")
        with trio.fail_after(WAIT_TIMEOUT):
            assert await channel[1].receive() == (name, b"x")

    killed_port, healthy_port = free_port(), free_port()
    killed, healthy = name_of(killed_port), name_of(healthy_port)
    strategy = ScriptedStrategy([killed, healthy])
    recorder = EventRecorder()
    async with (
        run_back_end(killed_port) as back_end,
        run_back_end(healthy_port),
        open_barnacle(strategy, transport_of(pool), listener=recorder.send) as barnacle,
    ):
        await until(lambda: barnacle.nodes.value == {killed, healthy})
        await assert_echoes(killed)

        await back_end.kill()
        await until(lambda: barnacle.nodes.value == {healthy})
        assert set((await barnacle.refresh()).failed) == {killed}
        with pytest.raises(trio.BrokenResourceError):
            await pool.send(killed, b"x")
        await assert_echoes(healthy)

        async with run_back_end(killed_port):
            await until(lambda: barnacle.nodes.value == {killed, healthy})
            await assert_echoes(killed)
            assert [event.node for event in recorder.of(NodeDown)] == [killed]


async def test_reset_connection_does_not_crash_nursery(pool, listener, caplog):
    name = name_of_listener(listener)
    await pool.connect(name)
    async with await listener.accept() as stream:
        # Closing a socket that has unread data resets the connection.
        await pool.send(name, b"x")
        await stream.socket.recv(1, socket.MSG_PEEK)

    await until(lambda: f"the connection to {name} failed" in caplog.text)
    assert await pool.list_nodes() == []


async def test_cancelled_connect_leaks_no_connection(pool, listener, monkeypatch):
    async def open_and_cancel(open_tcp_stream, *address):
        stream = await open_tcp_stream(*address)
        scope.cancel()
        return stream

    monkeypatch.setattr(trio, "open_tcp_stream", partial(open_and_cancel, trio.open_tcp_stream))
    with trio.CancelScope() as scope:
        await pool.connect(name_of_listener(listener))

    assert await pool.list_nodes() == []
    async with await listener.accept() as stream:
        await assert_closed(stream)


async def test_stale_task_keeps_newer_connection(pool, listener, monkeypatch):
    async def receive_until_released(_stream):
        with trio.CancelScope(shield=True):
            await released.wait()
        await trio.sleep_forever()

    name = name_of_listener(listener)
    released = trio.Event()
    monkeypatch.setattr(trio.SocketStream, "receive_some", receive_until_released)
    try:
        await pool.connect(name)
        await pool.disconnect(name)
        await pool.connect(name)
    finally:
        released.set()

    await wait_all_tasks_blocked()
    assert await pool.list_nodes() == [name]


async def test_lost_connection_is_unlisted_before_it_has_closed(pool, listener, monkeypatch):
    async def record_and_close(stream):
        listings.append(await pool.list_nodes())
        stream.socket.close()

    listings = []
    await pool.connect(name_of_listener(listener))
    monkeypatch.setattr(trio.SocketStream, "aclose", record_and_close)
    (await listener.accept()).socket.close()

    await until(lambda: listings)
    assert listings == [[]]


async def test_pruning_closes_connection(pool, listener):
    name = name_of_listener(listener)
    strategy = ScriptedStrategy([name])
    async with (
        open_barnacle(strategy, transport_of(pool), poll_interval=0.05, prune_after=0) as barnacle,
        await listener.accept() as stream,
    ):
        await until(lambda: barnacle.nodes.value)
        strategy.answer = [name_of(free_port())]  # An empty result would prune nothing.
        await assert_closed(stream)
        await until(lambda: not barnacle.nodes.value)


async def test_drain_leaves_connections_open(pool, listener):
    name = name_of_listener(listener)
    recorder = EventRecorder()
    strategy = ScriptedStrategy([name])
    async with open_barnacle(strategy, transport_of(pool), listener=recorder.send) as barnacle:
        await until(lambda: barnacle.nodes.value)
        await barnacle.drain()

    assert not recorder.of(NodeDown)
    async with await listener.accept() as stream:
        await pool.send(name, b"x")
        assert await stream.receive_some() == b"x"


# -- with a node as the base -----------------------------------------------------------------------


def transport_over(node, pool):
    return custom_transport(
        node, connect=pool.connect, disconnect=pool.disconnect, list_nodes=pool.list_nodes
    )


async def check_status_and_drain(open_barnacle, node, transport, send):
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(WAIT_TIMEOUT)
        name = name_of(server.getsockname()[1])
        async with open_barnacle(epmd([name]), transport) as barnacle:
            assert await barnacle.wait_for_nodes(1) == {name}
            assert node.status().peers[name].condition == "up"
            assert barnacle.status().peers[name].state == "connected"
            await barnacle.drain()

        # Until the node has closed, only the task that drained it gets `ClosedResourceError`.
        errors = (trio.ClosedResourceError, PeerUnreachable)
        with pytest.raises(errors, match=r"this node (was closed|is shutting down)"):
            await node.connect("other@127.0.0.1")

        await send(name, b"x")  # The drain has left the connection open.
        connection, _address = server.accept()
        with connection:
            assert connection.recv(1) == b"x"


async def test_pool_over_node_on_trio(pool):
    async with open_node(unique("proxy"), cookie=COOKIE) as node:
        await check_status_and_drain(open_barnacle, node, transport_over(node, pool), pool.send)


@in_loop
async def test_pool_over_node_on_asyncio(example, channel):
    async def run_pool():
        async with trio.open_nursery() as nursery:
            opened.set_result(example.Pool(nursery, channel[0]))
            await trio.sleep_forever()

    opened = asyncio.get_running_loop().create_future()
    async with aio.open_node(unique("proxy"), cookie=COOKIE) as node, asyncio.TaskGroup() as tasks:
        task = tasks.create_task(aio.run(run_pool))
        pool = await opened
        send = partial(aio.run, pool.send)
        await check_status_and_drain(aio.open_barnacle, node, transport_over(node, pool), send)
        task.cancel()


@in_loop
async def test_pool_written_for_asyncio_over_node():
    async with aio.open_node(unique("proxy"), cookie=COOKIE) as node, asyncio.TaskGroup() as tasks:
        pool = asyncio_pool.Pool(tasks)
        transport = asyncio_pool.transport_of(pool, node)
        await check_status_and_drain(aio.open_barnacle, node, transport, pool.send)


@pytest.mark.slow
async def test_both_pools_pass_strict_mypy(block, tmp_path):
    guide = tmp_path / "guide.py"
    guide.write_text(block.text, encoding="utf-8")
    mypy = (sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent")
    async with run_program(*mypy, guide, asyncio_pool.__file__) as program:
        finished = await program.end(None, 200)
    assert finished.out.strip() == "Success: no issues found in 2 source files"
