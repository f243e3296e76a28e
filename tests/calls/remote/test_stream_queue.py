"""Streams wait in the queue of calls."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
import trio

from barnacle_trio import Atom, Overloaded, ProcessDown, RemoteError, remote
from barnacle_trio.testing import open_memory_nodes
from tests.calls.remote.shop import CALLER, ONE, TWO, open_cluster, read


class Sleeper:
    """A generator with one slot that yields, sleeps and yields again. It records its starts."""

    def __init__(self):
        self.starts = {}

        @remote(max_concurrent=1)
        async def sleep(seconds: int) -> AsyncIterator[int]:
            assert seconds not in self.starts
            self.starts[seconds] = round(trio.current_time() - began)
            yield 0
            await trio.sleep(seconds)
            yield seconds

        began = trio.current_time()
        self.function = sleep


async def read_in_order(node, function, durations):
    async def check(seconds):
        assert await read(node, function, seconds) == [0, seconds]

    async with trio.open_nursery() as readers:
        for seconds in durations:
            readers.start_soon(check, seconds)
            await trio.sleep(0.01)


async def test_stream_takes_the_first_free_slot(autojump_clock):
    sleeper = Sleeper()
    async with open_cluster(sleeper.function, workers=(ONE, TWO)) as (caller, *_):
        await read_in_order(caller, sleeper.function, [100, 5, 1, 2, 3])
    assert sleeper.starts == {100: 0, 5: 0, 1: 5, 2: 6, 3: 8}


@pytest.mark.parametrize("fault", ["loss", "drain"])
async def test_waiting_streams_survive_their_first_worker(autojump_clock, fault):
    sleeper = Sleeper()
    async with (
        open_cluster(sleeper.function, workers=(ONE, TWO)) as (caller, one, _),
        AsyncExitStack() as stack,
    ):
        await caller.disconnect(TWO)
        running, *waiting = [
            await stack.enter_async_context(caller.stream(sleeper.function, seconds))
            for seconds in (100, 1, 2, 3)
        ]
        assert await anext(running) == 0
        await (caller.disconnect(ONE) if fault == "loss" else one.drain(1))
        await caller.connect(TWO)

        assert [[item async for item in items] for items in waiting] == [[0, 1], [0, 2], [0, 3]]
        with pytest.raises(ProcessDown):
            await anext(running)


async def test_unread_stream_starts_and_frees_its_slot(autojump_clock):
    sleeper = Sleeper()
    async with (
        open_cluster(sleeper.function) as (caller, _),
        caller.stream(sleeper.function, 1) as first,
        caller.stream(sleeper.function, 2) as second,
    ):
        assert [item async for item in second] == [0, 2]
        assert [item async for item in first] == [0, 1]


async def test_stream_that_is_left_while_it_waits_never_starts(autojump_clock):
    sleeper = Sleeper()
    async with open_cluster(sleeper.function) as (caller, _):
        async with caller.stream(sleeper.function, 5), caller.stream(sleeper.function, 1):
            await trio.sleep(1)
        assert await read(caller, sleeper.function, 2) == [0, 2]
    assert sleeper.starts == {5: 0, 2: 1}


async def test_start_timeout_sheds_a_waiting_stream(autojump_clock):
    sleeper = Sleeper()
    impatient = sleeper.function.options(start_timeout=2)
    async with open_cluster(sleeper.function) as (caller, _):
        async with caller.stream(impatient, 5) as items:
            with pytest.raises(Overloaded, match=r"sleep\(\) within 2 s"):
                async with caller.stream(impatient, 1):
                    pass
            assert [item async for item in items] == [0, 5]
        assert await read(caller, impatient, 3) == [0, 3]
    assert sleeper.starts == {5: 0, 3: 5}


async def test_stream_that_was_lost_is_not_shed(autojump_clock, nursery):
    @remote
    async def late() -> AsyncIterator[int]:
        await trio.sleep(5)
        yield 1

    async def interrupt():
        await trio.sleep(1)
        await caller.disconnect(ONE)
        await trio.sleep(10)
        await caller.connect(ONE)

    async with open_cluster(late) as (caller, _):
        nursery.start_soon(interrupt)
        assert await read(caller, late.options(start_timeout=2, retries=1)) == [1]


async def test_waiting_stream_dials_its_node_again(autojump_clock):
    sleeper = Sleeper()
    pinned = sleeper.function.options(node=ONE)
    async with (
        open_cluster(sleeper.function) as (caller, _),
        caller.stream(pinned, 100) as running,
        caller.stream(pinned, 1) as waiting,
    ):
        await anext(running)
        await caller.disconnect(ONE)
        assert [item async for item in waiting] == [0, 1]


async def test_items_that_arrived_unread_prevent_a_retry(autojump_clock):
    sleeper = Sleeper()
    async with (
        open_cluster(sleeper.function) as (caller, _),
        caller.stream(sleeper.function.options(retries=3), 100) as items,
    ):
        await trio.sleep(1)
        await caller.disconnect(ONE)
        await caller.connect(ONE)
        await trio.sleep(10)

        assert await anext(items) == 0
        with pytest.raises(ProcessDown, match="noconnection"):
            await anext(items)


async def test_two_tasks_share_a_stream_that_is_retried(autojump_clock):
    @remote
    async def late() -> AsyncIterator[int]:
        for number in range(4):
            await trio.sleep(5)
            yield number

    received = []

    async def take_all(items):
        received.extend([item async for item in items])

    async with (
        open_cluster(late) as (caller, _),
        caller.stream(late.options(retries=1, node=ONE, timeout=60)) as items,
        trio.open_nursery() as readers,
    ):
        readers.start_soon(take_all, items)
        readers.start_soon(take_all, items)
        await trio.sleep(1)
        await caller.disconnect(ONE)
    assert sorted(received) == [0, 1, 2, 3]


async def test_generators_and_their_readers_keep_their_slots(autojump_clock):
    events = []

    @remote
    async def pause() -> None:
        await trio.sleep(1)

    @remote(max_concurrent=1)
    async def inner() -> AsyncIterator[int]:
        events.append("start")
        await worker.run(pause)
        events.append("end")
        yield 1

    @remote(max_concurrent=1)
    async def outer() -> None:
        events.append("start")
        async with worker.stream(sleeper.function, len(events)) as items:
            assert len([item async for item in items]) == 2
        events.append("end")

    sleeper = Sleeper()
    async with open_cluster(pause, inner, outer, sleeper.function) as (caller, worker):
        for use in [lambda: read(caller, inner), lambda: caller.run(outer)]:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(use)
                nursery.start_soon(use)
    assert events == ["start", "end"] * 4


async def test_running_call_reads_a_local_stream_during_a_drain(autojump_clock):
    @remote
    async def answer() -> list[int]:
        await trio.sleep(2)
        return await read(worker, sleeper.function, 1)

    async def drain():
        await trio.sleep(1)
        await worker.drain(60)

    sleeper = Sleeper()
    async with (
        open_cluster(answer, sleeper.function) as (caller, worker),
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(drain)
        assert await caller.run(answer) == [0, 1]


async def test_stream_counts_once_in_a_drain(autojump_clock, caplog):
    sleeper = Sleeper()
    async with (
        open_cluster(sleeper.function) as (caller, worker),
        caller.stream(sleeper.function, 100) as items,
    ):
        await anext(items)
        await worker.drain(1)
    assert "unanswered calls: 1" in caplog.text


async def test_retry_that_finds_no_worker_reports_the_loss(autojump_clock, nursery):
    @remote
    async def silent() -> AsyncIterator[int]:
        serving.cancel()
        await trio.sleep_forever()
        yield 1

    async def serve(task_status):
        with serving:
            await worker.serve(silent, task_status=task_status)

    serving = trio.CancelScope()
    async with open_memory_nodes(CALLER, ONE) as (caller, worker):
        await nursery.start(serve)
        with pytest.raises(ProcessDown, match="shutdown"):
            await read(caller, silent.options(node=ONE, retries=1))


@pytest.mark.parametrize("reader", ["missing", "on an unknown node"])
async def test_job_without_a_valid_reader_is_refused(autojump_clock, reader):
    sleeper = Sleeper()
    async with (
        open_cluster(sleeper.function) as (caller, _),
        open_memory_nodes("other@h") as (other,),
        other.open_mailbox() as box,
    ):
        request = {Atom("args"): [1]}
        if reader != "missing":
            request[Atom("reader")] = (box.pid, box.monitor(box.pid))
        reason = "unknown_request" if reader == "missing" else "not_the_caller"
        assert await caller.run_job("remote-stream:sleep", request) == (Atom("error"), Atom(reason))
    assert not sleeper.starts


async def test_stream_cannot_be_opened_without_a_job(autojump_clock):
    sleeper = Sleeper()
    async with open_cluster(sleeper.function) as (caller, _):
        with pytest.raises(RemoteError, match="unknown_request"):
            await read(caller, ("remote:sleep", ONE), {Atom("args"): [1]})
    assert not sleeper.starts


async def test_stream_waits_for_a_job_worker_that_restarts(autojump_clock):
    sleeper = Sleeper()
    async with open_cluster(sleeper.function) as (caller, _):
        group = (Atom("barnacle_jobs"), 1, Atom("remote-stream:sleep"))
        [worker] = await caller.wait_for_members("pg", group)
        terminate = (Atom("terminate"), Atom("shutdown"))
        await caller.send(worker, (Atom("system"), (worker, 1), terminate))
        await trio.sleep(0.03)
        assert not await caller.group_members("pg", group)

        assert await read(caller, sleeper.function, 1) == [0, 1]
