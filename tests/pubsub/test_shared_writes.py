"""The broadcasts of a burst share their writes, and no other broadcast waits."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

import barnacle_trio
from barnacle_trio import Topic, aio
from barnacle_trio._node.node import runtime_of
from barnacle_trio._pubsub import bursts
from barnacle_trio._pubsub.protocol import SCOPE
from barnacle_trio.aio._objects import unwrap
from barnacle_trio.etf._speed import COMPILED
from tests.pubsub.test_pubsub import GROUP, NAME
from tests.support.beam import COOKIE, unique
from tests.support.process import WAIT_TIMEOUT

NUMBERS = Topic("numbers", int)
TOTAL = 500

pytestmark = pytest.mark.real_time


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """Let each reading of the clock take a microsecond, whatever the speed of this machine."""
    clock = SimpleNamespace(now=1.0)

    def read():
        clock.now += 1e-6
        return clock.now

    monkeypatch.setattr(bursts, "perf_counter", read)
    return clock


@pytest.fixture(params=["trio", "asyncio"])
def run(request, monkeypatch):
    """Return a function that runs a test with a `Pair`."""

    async def with_pair(test, api):
        async with open_pair(api, monkeypatch) as pair:
            await test(pair)

    async def in_trio(test):
        with trio.fail_after(WAIT_TIMEOUT):
            await with_pair(test, barnacle_trio)

    if request.param == "trio":
        return lambda test: trio.run(in_trio, test)
    return lambda test: asyncio.run(asyncio.wait_for(with_pair(test, aio), WAIT_TIMEOUT))


@asynccontextmanager
async def open_pair(api, monkeypatch):
    """Yield a publisher and a subscriber. No periodic check writes within one process."""
    async with (
        api.open_node(unique("reader"), cookie=COOKIE) as reader,
        api.open_pubsub(reader, NAME) as remote,
        remote.subscribe(NUMBERS) as messages,
        api.open_node(unique("sender"), cookie=COOKIE) as node,
        api.open_pubsub(node, NAME) as pubsub,
    ):
        await node.connect(reader.name)
        await node.wait_for_members(SCOPE, barnacle_trio.Atom(GROUP), 2)
        await node.ping(reader.name)
        writer = runtime_of(unwrap(node)).peers.get(reader.name).writer
        await (asyncio if api is aio else trio).sleep(0.02)

        writes = []
        record_write = writer._detector.record_write
        spy = SimpleNamespace(record_write=lambda: writes.append(record_write()))
        monkeypatch.setattr(writer, "_detector", spy)
        monkeypatch.setattr("barnacle_trio._beam.connections.writer.DIRECT_WRITE_GAP", 0)
        writer.in_burst = False
        yield SimpleNamespace(
            node=node, pubsub=pubsub, messages=messages, writer=writer, writes=writes
        )


async def publish(pair, count=TOTAL):
    for number in range(count):
        await pair.pubsub.broadcast(NUMBERS, number)


async def assert_received(messages, count=TOTAL):
    assert [await messages.receive() for _ in range(count)] == [*range(count)]


@pytest.mark.skipif(not COMPILED, reason="only the fast path defers frames")
def test_burst_shares_writes_and_arrives_whole(run):
    async def test(pair):
        await publish(pair)
        await assert_received(pair.messages)
        assert len(pair.writes) < TOTAL / 5

    run(test)


def test_first_broadcasts_are_written_immediately(run):
    async def test(pair):
        for number in range(bursts.DIRECT_BROADCASTS):
            await pair.pubsub.broadcast(NUMBERS, number)
            assert pair.writer.waiting_bytes == 0

    run(test)


def test_broadcast_after_a_pause_is_written_immediately(run, clock):
    async def test(pair):
        await publish(pair, 40)
        clock.now += 2 * bursts.MAX_GAP
        await pair.pubsub.broadcast(NUMBERS, 40)
        assert pair.writer.waiting_bytes == 0
        await assert_received(pair.messages, 41)

    run(test)


def test_burst_is_written_while_it_lasts(run, monkeypatch):
    monkeypatch.setattr(bursts, "MAX_DELAY", 20e-6)
    monkeypatch.setattr("barnacle_trio._beam.connections.writer.MAX_DEFERRED_BYTES", 1 << 20)

    async def test(pair):
        await publish(pair, 200)
        assert pair.writer.waiting_bytes < 4096

    run(test)


def test_burst_that_ends_with_a_drain_is_delivered(run):
    async def test(pair):
        await publish(pair, 40)
        await pair.node.drain()
        await assert_received(pair.messages, 40)

    run(test)
