"""Our port mapper with clients that exceed limits or send garbage."""

import errno
import logging
import math
import struct
import tracemalloc
from contextlib import AsyncExitStack
from functools import partial

import pytest
import trio

from barnacle_trio._base.net import accepting as _accepting
from barnacle_trio.epmd import _server, _wire, serve_epmd
from tests.support.epmd_lab import alive, ask, connect, framed, read_all, register
from tests.support.platforms import LOOPBACK_ADDRESSES, needs_loopback_addresses, needs_posix
from tests.support.ports import free_port


async def test_kill_and_stop_are_ignored(server_port, caplog):
    """No warning is logged, because Java nodes send STOP whenever they exit."""
    assert await ask(server_port, framed(b"k")) == b"NO"
    stream, _answer = await register(server_port, alive(b"java"))
    async with stream:
        assert await ask(server_port, framed(b"sjava")) == b""
        assert (await ask(server_port, framed(b"zjava"))).startswith(b"w\0")
    assert caplog.records == []


@pytest.mark.parametrize("sent", [b"", b"\0", b"\0\x10x", framed(b"z" + b"n" * 60)], ids=len)
async def test_incomplete_request_times_out(sent, autojump_clock, server_port):
    """More bytes do not extend the deadline."""

    async def drip(stream):
        for byte in sent:
            await stream.send_all(bytes((byte,)))
            await trio.sleep(0.5)

    async with await connect(server_port) as stream, trio.open_nursery() as dripping:
        start = trio.current_time()
        dripping.start_soon(drip, stream)
        assert await read_all(stream) == b""
        assert trio.current_time() - start == pytest.approx(5.0, abs=0.2)
        dripping.cancel_scope.cancel()


@pytest.fixture
def pretend_remote(monkeypatch):
    """Return a switch that makes the server treat loopback clients as remote."""

    def set_remote(remote):
        monkeypatch.setattr(_server.sockets, "is_loopback", lambda _address: not remote)

    return set_remote


async def test_remote_clients_cannot_register(server_port, pretend_remote):
    pretend_remote(True)
    assert await ask(server_port, framed(alive(b"far"))) == b""
    assert await ask(server_port, framed(b"d")) == b""
    assert await ask(server_port, framed(b"zfar")) == b"w\x01"


async def test_connection_limit_favours_loopback(server_port, monkeypatch, pretend_remote):
    monkeypatch.setattr(_server, "MAX_PENDING_CLIENTS", 8)
    holder, _answer = await register(server_port, alive(b"kept"))
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(holder)

        async def open_many(count):
            streams = [
                await stack.enter_async_context(await connect(server_port)) for _ in range(count)
            ]
            await trio.testing.wait_all_tasks_blocked(0.02)
            return streams

        pretend_remote(True)
        remote_clients = await open_many(30)
        for stream in remote_clients[:22]:  # the oldest were evicted
            assert await read_all(stream) == b""
        pretend_remote(False)
        await open_many(8)
        for stream in remote_clients[22:]:
            assert await read_all(stream) == b""
        pretend_remote(True)
        assert await ask(server_port, framed(b"n")) == b""  # loopback clients hold all slots
        pretend_remote(False)
        assert b"name kept at port 1234\n" in await ask(server_port, framed(b"n"))


@needs_loopback_addresses
async def test_name_limit_spans_addresses(nursery, monkeypatch, caplog):
    monkeypatch.setattr(_wire, "MAX_REGISTERED_NAMES", 5)
    hosts = [*(f"127.0.0.{number}" for number in range(2, 8)), *LOOPBACK_ADDRESSES]
    port = await nursery.start(partial(serve_epmd, port=free_port(), addresses=hosts))
    async with AsyncExitStack() as stack:
        results = []
        for number, host in enumerate(hosts):
            stream = await trio.open_tcp_stream(host, port, local_address=host)
            await stack.enter_async_context(stream)
            await stream.send_all(framed(alive(b"n%d" % number)))
            results.append((await stream.receive_some())[1])
        assert results == [0] * 5 + [1] * (len(hosts) - 5)
    assert caplog.text.count("cannot register 'n5': it is full with 5 names") == 1


@pytest.mark.parametrize(
    ("soft", "capacity"), [(300, 100), (1024, 341), (20_000, 1024), (None, 1024)]
)
@needs_posix("a limit on open files")
async def test_name_capacity_follows_ulimit(monkeypatch, soft, capacity):
    import resource

    limits = (soft or resource.RLIM_INFINITY, resource.RLIM_INFINITY)
    monkeypatch.setattr(resource, "getrlimit", lambda _which: limits)
    assert _server.name_capacity() == capacity


async def test_remote_lists_are_rate_limited(nursery, autojump_clock, monkeypatch, pretend_remote):
    monkeypatch.setattr(_server, "LISTS_PER_SECOND", 5)
    port = await nursery.start(partial(serve_epmd, port=0))

    async def ask_many():
        return sum([bool(await ask(port, framed(b"n"))) for _ in range(30)])

    pretend_remote(True)
    assert 10 <= await ask_many() < 30
    await trio.sleep(1)
    assert 5 <= await ask_many() < 30
    pretend_remote(False)
    assert await ask_many() == 30


async def test_survives_descriptor_exhaustion(server, autojump_clock, caplog, monkeypatch):
    failures = iter([OSError(errno.EMFILE, "Too many open files")] * 3)
    accept = _accepting.accept

    def short_of_descriptors(listener):
        for failure in failures:
            raise failure
        return accept(listener)

    caplog.set_level(logging.INFO, "barnacle_trio")
    monkeypatch.setattr(_accepting, "accept", short_of_descriptors)
    assert await ask(server.port, framed(b"n")) == struct.pack(">I", server.port)
    assert caplog.text.count("cannot accept connections") == 1
    assert caplog.text.count("accepts connections again") == 1


async def test_internal_error_drops_one_client(server_port, monkeypatch, caplog):
    with monkeypatch.context() as broken:
        broken.setattr(_wire, "extract_request", lambda _data: 1 / 0)
        assert await ask(server_port, framed(b"n")) == b""
    assert "a request to the port mapper failed" in caplog.text
    assert await ask(server_port, framed(b"n")) == struct.pack(">I", server_port)


@pytest.mark.slow
async def test_garbage_connections_do_not_leak(server):
    garbage = [b"", b"\0", b"\0\0", b"\xff\xff", framed(b"?"), framed(b"x" * 2000), b"\0\x10x"]

    async def attack(count):
        for number in range(count):
            stream = await trio.open_tcp_stream("127.0.0.1", server.port)
            if data := garbage[number % len(garbage)]:
                await stream.send_all(data)
            await trio.aclose_forcefully(stream)

    async def settle():
        await ask(server.port, framed(b"n"))
        while server._pending:
            await trio.lowlevel.checkpoint()
        await trio.testing.wait_all_tasks_blocked()
        return trio.lowlevel.current_statistics().tasks_living

    server._warnings._interval = math.inf  # Each new interval would reset the counts.
    before = await settle()
    await attack(70)
    tracemalloc.start()
    try:
        await settle()
        start, _peak = tracemalloc.get_traced_memory()
        await attack(280)
        assert await settle() == before
        end, _peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert sum(count for *_, count in server._warnings._limiter._kinds.values()) > 140
    assert end - start < 40_000, end - start  # bytes
