"""How streams start and stop: limits, drains, restarts and dead worker processes."""

import asyncio
import os
import threading
import time
from functools import partial, wraps

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Atom, ProcessDown, RemoteError, aio, in_process
from barnacle_trio._beam.processes import table
from barnacle_trio._calls.streams import server
from barnacle_trio._execution import limit, process_executor, process_pool, thread_executor
from barnacle_trio.testing import open_memory_nodes
from tests.calls.streams.test_streams import count, read, serving
from tests.support.beam import COOKIE, unique
from tests.support.memory_pairs import A, B
from tests.support.process import KILL_SIGNAL, is_running, until, until_gone

pytestmark = pytest.mark.real_time


class Idle:
    """A stream function that yields once and then waits. It counts its running generators."""

    def __init__(self):
        self.running = 0

    async def items(self, _argument):
        self.running += 1
        try:
            yield "first"
            await trio.sleep_forever()
        finally:
            self.running -= 1


async def hold_open(node, dest, task_status):
    async with node.stream(dest, None) as items:
        task_status.started(await anext(items))
        await trio.sleep_forever()


@pytest.fixture
def quick_warnings(monkeypatch):
    monkeypatch.setattr(limit, "CHECK_INTERVAL", 0.02)
    monkeypatch.setattr(limit, "LONG_WAIT", 0.05)


@pytest.mark.parametrize("waits_for_reply", [True, False])
async def test_stop_closes_generator(a, b, waits_for_reply):
    idle = Idle()
    await a.connect(B)
    async with serving(b, idle=idle.items), a.open_mailbox() as box:
        ref = box.monitor(("idle", B))
        a.send_nowait(("idle", B), (Atom("$gen_call"), (box.pid, ref), (Atom("open"), ref, None)))
        if waits_for_reply:
            assert await box.receive() == (ref, [b"first"])
            assert idle.running == 1

        a.send_nowait(("idle", B), (Atom("$gen_cast"), (Atom("stop"), ref)))
        await wait_all_tasks_blocked()
        assert idle.running == 0
        assert await a.call(("idle", B), Atom("count")) == 0


async def test_restart_closes_generators(a, b, autojump_clock):
    idle = Idle()
    async with serving(b, idle=idle.items), a.stream(("idle", B), None) as items:
        await anext(items)
        async with a.open_mailbox() as box:
            request = (Atom("terminate"), Atom("restart"))
            await a.send(("idle", B), (Atom("system"), (box.pid, 1), request))

        with pytest.raises(ProcessDown, match="restart"):
            await anext(items)
        await trio.sleep(2)
        assert idle.running == 0


async def test_open_streams_are_limited(a, b, nursery, monkeypatch, caplog):
    monkeypatch.setattr(server, "MAX_STREAMS", 2)
    await nursery.start(b.serve_stream, "idle", Idle().items)
    for _ in range(2):
        await nursery.start(hold_open, a, ("idle", B))

    _items, error = await read(a, ("idle", B), None)
    assert error.reason is Atom("system_limit")
    assert "has 2 open streams" in caplog.text


@pytest.mark.parametrize("is_waiting", [True, False])
async def test_stream_counts_once_in_drain(a, b, is_waiting, autojump_clock, caplog):
    async def large(_argument):
        while not is_waiting:
            yield bytes(40_000)
        await trio.sleep_forever()

    async with serving(b, large=large), a.stream(("large", B), None):
        await trio.sleep(1)
        await b.drain(1)
    assert "unanswered calls: 1" in caplog.text


async def test_draining_node_takes_no_streams(a, b, nursery, autojump_clock):
    group = (Atom("stream"), Atom("idle"))
    await nursery.start(b.serve_stream, "idle", Idle().items)
    await nursery.start(hold_open, a, ("idle", B))
    assert len(await a.group_members("pg", group)) == 1
    assert await a.call(("idle", B), Atom("count")) == 1

    nursery.start_soon(b.drain, 60)
    await wait_all_tasks_blocked()
    assert await a.group_members("pg", group) == []
    assert await a.call(("idle", B), Atom("count")) > server.MAX_STREAMS
    # The reader that got the first count may have chosen this node.
    assert await nursery.start(hold_open, a, ("idle", B)) == b"first"

    await trio.sleep(2)
    _items, error = await read(a, ("idle", B), None)
    assert type(error) is ProcessDown
    assert error.reason is Atom("draining")
    assert await nursery.start(hold_open, b, ("idle", B)) == b"first"
    nursery.cancel_scope.cancel()


async def test_draining_node_finds_its_own_stream(a, b, nursery, autojump_clock):
    await nursery.start(b.serve_stream, "idle", Idle().items)
    await nursery.start(hold_open, a, ("idle", B))
    nursery.start_soon(b.drain, 60)
    await wait_all_tasks_blocked()

    with trio.fail_after(1):
        assert await nursery.start(hold_open, b, "idle") == b"first"
    with pytest.raises(trio.TooSlowError), trio.fail_after(1):
        await nursery.start(hold_open, a, "idle")
    nursery.cancel_scope.cancel()


async def test_cancelled_generator_does_not_pass_for_complete(a, b, monkeypatch):
    async with serving(b, idle=Idle().items), b.open_mailbox() as box, a.open_mailbox() as other:
        await a.connect(B)
        for _ in range(20):
            box.monitor(other.pid)
        # The server cannot monitor the reader, so it cancels the generator.
        monkeypatch.setattr(table, "MAX_LINKS_OR_MONITORS", 20)
        _items, error = await read(a, ("idle", B), None)
    assert type(error) is ProcessDown
    assert error.reason is Atom("stream_cancelled")


async def slow_count(to):
    for number in range(to):
        await trio.sleep(0.01)
        yield number
    await trio.sleep(0.01)


async def collect(items):
    return [item async for item in items]


async def test_two_tasks_share_a_stream(a, b, autojump_clock):
    received = []

    async def take_all(items):
        received.extend(await collect(items))

    async with serving(b, count=slow_count), a.stream(("count", B), 6) as items:
        with trio.fail_after(5):
            async with trio.open_nursery() as readers:
                readers.start_soon(take_all, items)
                readers.start_soon(take_all, items)
    assert sorted(received) == list(range(6))


def test_two_asyncio_tasks_share_a_stream():
    async def main():
        async with aio.open_node(unique("shared"), cookie=COOKIE) as node:
            serving = asyncio.create_task(node.serve_stream("count", slow_count))
            async with asyncio.timeout(30), node.stream("count", 6) as items:
                first, second = await asyncio.gather(collect(items), collect(items))
            serving.cancel()
        return first + second

    assert sorted(asyncio.run(main())) == list(range(6))


async def test_missing_server_is_logged(a, b, nursery, autojump_clock, caplog):
    async def serve_later():
        await trio.sleep(6)
        assert "no connected node serves the stream 'tokns'" in caplog.text
        assert "(served: 'tokens')" in caplog.text
        await b.serve_stream("tokns", count)

    await a.connect(B)
    await nursery.start(b.serve_stream, "tokens", count)
    nursery.start_soon(serve_later)
    assert await read(a, "tokns", 2) == ([0, 1], None)


async def test_error_has_frames_and_is_logged(a, b, caplog):
    async def fail(number):
        yield number
        raise [KeyError, ValueError, partial(RemoteError, "error")][number](Atom("draining"))

    async with serving(b, fail=fail):
        for number in (0, 1, 1, 2):
            async with a.stream(("fail", B), number) as items:
                assert await anext(items) == number
                with pytest.raises(RemoteError):
                    await anext(items)
            assert [frame.function for frame in items.failure.frames] == ["fail"]

    assert [record.exc_info[0] for record in caplog.records] == [KeyError, ValueError]


async def test_time_limit_around_yield(a, b, autojump_clock):
    async def limited(_argument):
        with trio.move_on_after(1):
            while True:
                yield "word"  # noqa: ASYNC101, ASYNC119 - the pattern under test
        yield "time is up"

    async with serving(b, limited=limited), a.stream(("limited", B), None) as items:
        await trio.sleep(2)
        assert [item async for item in items][-2:] == [b"word", b"time is up"]


@pytest.mark.parametrize("function", [bytes.upper, in_process(bytes.upper)])
async def test_returned_string_is_an_error(a, b, function):
    async with serving(b, shout=function):
        items, error = await read(a, ("shout", B), "hi")

    assert items == []
    assert "use `yield` instead of `return`" in str(error)


async def test_async_iterator_without_aclose(a, b):
    class Rows:
        def __init__(self, stop):
            self.rows = count(stop)

        def __aiter__(self):
            return self

        def __anext__(self):
            return anext(self.rows)

    async with serving(b, rows=lambda stop: Rows(stop)):
        assert await read(a, ("rows", B), 3) == ([0, 1, 2], None)


async def test_thread_stops_at_next_yield(a, b, nursery, monkeypatch, quick_warnings, caplog):
    """Until then it is logged, and counts against the limit."""
    monkeypatch.setattr(thread_executor, "LINGER_WARNING_DELAY", 0.01)
    monkeypatch.setattr(thread_executor, "MAX_GENERATOR_THREADS", 1)
    is_waiting = threading.Event()
    proceed = threading.Event()
    resumed = []

    def feed(name):
        yield "first"
        is_waiting.set()
        proceed.wait(60)
        yield "second"
        resumed.append(name)

    async def proceed_once_logged():
        await until(lambda: "feed has waited" in caplog.text)
        proceed.set()

    async with serving(b, feed=feed):
        async with a.stream(("feed", B), "abandoned") as items:
            await anext(items)
            await until(is_waiting.is_set)
        await until(lambda: "feed is still running in 1 thread" in caplog.text)

        nursery.start_soon(proceed_once_logged)
        assert await read(a, ("feed", B), "complete") == ([b"first", b"second"], None)
        assert "feed has waited" in caplog.text
    assert resumed == [b"complete"]


def pids(stop):
    for number in range(stop or 10**9):
        yield os.getpid(), number, bytes(1000)


def stuck(_argument):
    yield os.getpid()
    time.sleep(60)


@pytest.mark.slow
async def test_worker_process_is_reused(a, b, monkeypatch):
    monkeypatch.setattr(process_executor, "STOP_TIMEOUT", 60)
    async with serving(b, pids=in_process(pids)):
        async with a.stream(("pids", B), None) as items:
            pid, *_ = await anext(items)
        await until(lambda: b._runtime.executors._processes._idle)

        for _ in range(2):
            assert await read(a, ("pids", B), 1) == ([(pid, 0, bytes(1000))], None)
        with b.expose({("m", "pid"): in_process(os.getpid)}):
            assert await a.rpc(B, "m", "pid") == pid


@pytest.mark.slow
async def test_stuck_worker_process_is_killed(a, b, monkeypatch):
    monkeypatch.setattr(process_executor, "STOP_TIMEOUT", 0.1)
    async with serving(b, stuck=in_process(stuck)):
        async with a.stream(("stuck", B), None) as items:
            pid = await anext(items)
        await until_gone(pid)


@pytest.mark.slow
async def test_dead_process_does_not_restart_stream(a, b):
    numbers = []
    async with serving(b, pids=in_process(pids)), a.stream(("pids", B), 1000) as items:
        pid, *_ = await anext(items)
        await trio.sleep(0.2)  # The generator pauses.
        os.kill(pid, KILL_SIGNAL)
        await until(lambda: not is_running(pid))

        with pytest.raises(RemoteError, match="died"):  # noqa: PT012 - keeps the numbers
            async for _pid, number, _padding in items:
                numbers.append(number)

    assert numbers == [*range(1, len(numbers) + 1)]


@pytest.mark.slow
async def test_stalled_reader_frees_its_core(a, b, nursery, monkeypatch, quick_warnings, caplog):
    monkeypatch.setattr(process_executor, "usable_cores", lambda: 1)
    monkeypatch.setattr(process_executor, "STALL_TIMEOUT", 0.05)
    monkeypatch.setattr(process_pool, "usable_cores", lambda: 1)
    monkeypatch.setattr(process_pool, "STREAM_PROCESSES_PER_CORE", 2)
    await nursery.start(b.serve_stream, "pids", in_process(pids))

    firsts = [await nursery.start(hold_open, a, ("pids", B)) for _ in range(2)]
    assert firsts[0][0] != firsts[1][0]

    nursery.start_soon(hold_open, a, ("pids", B), trio.TASK_STATUS_IGNORED)
    await until(lambda: "all 2 worker processes for streams are in use: 2 by pids" in caplog.text)


def test_decorated_asyncio_generator():
    """The decorator is not bypassed, and the generator does not change an item that is in use."""

    async def progress(stop):
        state = [0]
        for state[0] in range(stop):
            await asyncio.sleep(0)
            yield state
        raise KeyError("at the end")

    def with_one_more(function):
        @wraps(function)
        async def wrapper(stop):
            async for item in function(stop + 1):
                await trio.sleep(0.001)
                yield item

        return wrapper

    async def main():
        function = with_one_more(aio.in_asyncio(progress))
        async with open_memory_nodes(A) as (node,), serving(node, progress=function):
            return await read(node, ("progress", A), 2)

    items, error = asyncio.run(aio.run(main))
    assert items == [[0], [1], [2]]
    assert "at the end" in str(error)
