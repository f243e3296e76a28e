"""One owner while the network is healthy, with real sockets, strategies and signals."""

import asyncio
import signal
import socket
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from barnacle_trio import (
    ConfigurationError,
    NameTakenError,
    PeerUnreachable,
    RemoteError,
    aio,
    epmd,
    open_barnacle,
    open_client_node,
    open_node,
)
from barnacle_trio._base.errors import leaf_exceptions
from barnacle_trio._base.net.drain_mark import is_marked_draining
from barnacle_trio._base.workarounds import trio_internals
from barnacle_trio._beam.connections import tcp
from barnacle_trio.epmd import FixedPort
from barnacle_trio.testing import open_memory_nodes
from tests.node.leaving.test_drain_name import drain_during_call
from tests.support.beam import COOKIE, unique
from tests.support.ports import free_port
from tests.support.process import WAIT_TIMEOUT, until

pytestmark = pytest.mark.real_time

HOST = "127.0.0.1"
WAITING = "shutting down; waiting up to"


@asynccontextmanager
async def open_draining_owner(name, **options):
    """Yield an event that ends the drain of a node that has used a lock."""
    async with (
        open_node(name, cookie=COOKIE, **options) as node,
        open_node(unique("caller"), cookie=COOKIE, hidden=True) as caller,
    ):
        async with node.lock("x"):
            pass
        async with drain_during_call(node, partial(caller.rpc, name, "work", "slow")) as finish:
            yield finish


async def test_tcp_check_does_not_close_the_port():
    name, port = unique("old"), free_port()
    async with open_draining_owner(name, listen=(HOST, port)) as finish:
        await (await trio.open_tcp_stream(HOST, port)).aclose()
        async with open_node(unique("new"), cookie=COOKIE) as new:
            assert await new.ping(name)
        finish.set()

    assert not is_marked_draining([HOST], port)


@pytest.mark.parametrize("same", ["name", "port", "name and port", "port without a mapper"])
async def test_successor_waits_for_a_draining_owner(same, caplog):
    name, port = unique("old"), free_port()
    options = {"listen": (HOST, port)} if "port" in same else {}
    if "mapper" in same:
        options["epmd"] = FixedPort(port)
    opened = trio.Event()

    async def succeed():
        async with open_node(name if "name" in same else unique("new"), cookie=COOKIE, **options):
            opened.set()

    async with (
        trio.open_nursery() as nursery,
        open_draining_owner(name, listen=(HOST, port)) as finish,
    ):
        nursery.start_soon(succeed)
        await until(lambda: WAITING in caplog.text or opened.is_set())
        assert not opened.is_set()
        finish.set()

    assert opened.is_set()


async def test_running_owner_is_not_waited_for(caplog):
    name, listen = unique("live"), (HOST, free_port())
    async with open_node(name, cookie=COOKIE, listen=listen) as node, node.lock("x"):
        for options, error in ({}, NameTakenError), ({"listen": listen}, ConfigurationError):
            with pytest.raises(error):
                async with open_node(name, cookie=COOKIE, **options):
                    pass

    assert WAITING not in caplog.text


async def test_program_with_both_ports_is_left_alone(monkeypatch):
    monkeypatch.setattr(tcp, "DRAIN_WAIT_TIMEOUT", 0.3)
    address = (HOST, free_port())
    with socket.create_server(address) as server, socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(address)
        with pytest.raises(ConfigurationError, match="cannot listen"):
            async with open_node(unique("new"), cookie=COOKIE, listen=address):
                pass

        server.setblocking(False)
        udp.setblocking(False)
        for read in server.accept, partial(udp.recv, 1):
            with pytest.raises(BlockingIOError):
                read()


@pytest.mark.parametrize("starts_first", [True, False])
async def test_client_finds_a_replacement_before_its_next_round(starts_first, monkeypatch):
    rarely_polling = partial(open_barnacle, poll_interval=10 * WAIT_TIMEOUT)
    monkeypatch.setattr("barnacle_trio._client.node.open_barnacle", rarely_polling)

    async def list_workers(_local):
        return [worker.name for worker in listed]

    async with (
        open_node(unique("first"), cookie=COOKIE) as first,
        open_node(unique("second"), cookie=COOKIE) as second,
        open_node(unique("new"), cookie=COOKIE) as new,
    ):
        listed = {first, second}
        async with open_client_node(list_workers, cookie=COOKIE) as client:
            await until(lambda: len(client.nodes.value) == 2)
            async with client.lock("x"):
                listed = {second, new} if starts_first else {second}
                await first.drain()
                await trio.sleep(0.2)
                listed = {second, new}
                await until(lambda: new.name in client.nodes.value)
                await client.ping(new.name)  # Its reply follows that to the request for the lock.

                await second.drain()
                async with new.lock("x", wait=False) as held:
                    assert not held


def test_asyncio_client_loses_its_lock_with_its_last_peer():
    steps = []

    async def hold(client, worker):
        async with client.lock("x"):
            drain = asyncio.create_task(worker.drain())
            try:
                await asyncio.sleep(WAIT_TIMEOUT)
            except asyncio.CancelledError:
                await drain
                steps.append("cleaned up")
                raise

    async def main():
        async with (
            aio.open_node(unique("worker"), cookie=COOKIE) as worker,
            aio.open_client_node(epmd([worker.name]), cookie=COOKIE) as client,
        ):
            await client.connect(worker.name)
            with pytest.raises(PeerUnreachable, match="has lost the lock"):
                await hold(client, worker)
            assert not asyncio.current_task().cancelling()

    asyncio.run(main())
    assert steps == ["cleaned up"]


# -- Ctrl-C in a served function -------------------------------------------------------------------


async def interrupt():
    await trio.lowlevel.checkpoint()
    signal.raise_signal(signal.SIGINT)


async def interrupt_in_nursery():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(interrupt)
        await trio.sleep_forever()


def run_with_mock_clock(main):
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0.05))


@pytest.mark.parametrize("function", [interrupt, interrupt_in_nursery])
@pytest.mark.parametrize("can_inspect", [True, False])
def test_lock_outlasts_the_cleanup_after_ctrl_c(function, can_inspect, monkeypatch):
    if not can_inspect:
        monkeypatch.setattr(trio_internals, "CAN_INSPECT_SCOPES", False)
    results = []

    async def main():
        async with open_memory_nodes("peer@memory", "owner@memory") as (peer, owner):
            await owner.connect(peer.name)
            with owner.expose({("work", "run"): function}):
                async with owner.lock("x"):
                    try:
                        await peer.rpc(owner.name, "work", "run")
                    finally:
                        with trio.CancelScope(shield=True):
                            await trio.sleep(0.5)
                            async with peer.lock("x", wait=False) as held:
                                results.append(held)

    with pytest.raises((KeyboardInterrupt, BaseExceptionGroup)) as caught:
        run_with_mock_clock(main)

    assert [type(error) for error in leaf_exceptions(caught.value)] == [KeyboardInterrupt]
    assert results == [False]


def test_interrupted_call_fails_if_the_program_goes_on():
    errors = []

    async def call(peer, owner):
        with pytest.raises(RemoteError) as caught:
            await peer.rpc(owner.name, "work", "run")
        errors.append(str(caught.value))

    async def main():
        async with open_memory_nodes("peer@memory", "owner@memory") as (peer, owner):
            with owner.expose({("work", "run"): interrupt}):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(call, peer, owner)
                    with pytest.raises(KeyboardInterrupt):
                        await trio.sleep_forever()

    run_with_mock_clock(main)
    [error] = errors
    assert "was interrupted by Ctrl-C" in error
