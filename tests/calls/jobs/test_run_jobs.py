"""`Node.run_jobs`: how it reads its iterable, and how it buffers results."""

import asyncio
import gc
import itertools
import sqlite3
import time
from contextlib import closing

import pytest
import trio

from barnacle_trio import RemoteError, aio
from barnacle_trio._calls.jobs import bulk
from barnacle_trio.etf import EncodeError
from tests.calls.jobs.workers import (
    ONE,
    counts,
    echo,
    open_shared_worker,
    open_workers,
    results,
    sleep,
)
from tests.support.beam import COOKIE, unique


async def test_more_jobs_than_the_buffer_holds(autojump_clock):
    count = 3 * bulk.MAX_OPEN_JOBS
    async with open_shared_worker(echo) as (boss, *_):
        with trio.fail_after(10):
            assert await results(boss, range(count)) == list(range(count))


async def test_short_jobs_share_messages(autojump_clock):
    async with open_workers(echo) as (boss, _):
        await results(boss, range(5000))
        assert boss.status().node.sent_messages < 250


async def test_bad_jobs_fail_alone(autojump_clock):
    async def invert(_node, number):
        return 1 / number

    unencodable = object()
    async with (
        open_workers(invert) as (boss, _),
        boss.run_jobs("work", [1, 0, unencodable, 2]) as done,
    ):
        jobs = {job.argument: job async for job in done}

    assert (jobs[1].result, jobs[2].result) == (1, 0.5)
    with pytest.raises(RemoteError, match="ZeroDivisionError"):
        _ = jobs[0].result
    with pytest.raises(EncodeError):
        _ = jobs[unencodable].result


async def test_iterable_is_read_lazily(autojump_clock):
    arguments = iter(range(10, 100))
    async with open_workers(sleep) as (boss, _), boss.run_jobs("work", arguments) as done:
        assert (await done.receive()).argument in (10, 11)
        assert next(arguments) < 20


async def test_iterable_may_reuse_a_value(autojump_clock):
    def chunks():
        chunk = []
        for number in range(9):
            chunk[:] = [number]
            yield chunk

    async with open_workers(echo) as (boss, _):
        assert sorted(await results(boss, chunks())) == [[number] for number in range(9)]


async def test_iterable_stays_in_its_thread(autojump_clock):
    async with open_workers(echo) as (boss, _):
        with closing(sqlite3.connect(":memory:")) as database:
            numbers = (row[0] for row in database.execute("values (1), (2), (3), (4)"))
            assert sorted(await results(boss, numbers)) == [1, 2, 3, 4]


async def test_blocking_iterable_is_logged(autojump_clock, monkeypatch, caplog):
    def slow_rows():
        for number in range(2):
            time.sleep(0.02)
            yield number

    monkeypatch.setattr(bulk, "BLOCKING_WARNING_SECONDS", 0.01)
    async with open_workers(echo) as (boss, _):
        await results(boss, slow_rows())

    assert caplog.text.count("slow_rows) blocked the event loop") == 1


async def test_iterable_is_not_blamed_for_a_blocking_body(autojump_clock, monkeypatch, caplog):
    seconds = 0
    monkeypatch.setattr(bulk, "perf_counter", lambda: seconds)

    async with open_workers(echo) as (boss, _), boss.run_jobs("work", [1]) as done:
        seconds += 2 * bulk.BLOCKING_WARNING_SECONDS
        await done.receive()

    assert "the iterable of run_jobs" not in caplog.text


async def test_slow_async_iterable_delays_no_job(autojump_clock):
    async def arguments():
        for number in range(3):
            yield number
            await trio.sleep(10)

    async with open_workers(echo, max_concurrent=5) as (boss, _):
        started_at = trio.current_time()
        async with boss.run_jobs("work", arguments()) as done:
            assert [trio.current_time() - started_at async for _job in done] == [0, 10, 20]


async def test_iterable_error_follows_all_results(autojump_clock):
    saved = []

    def arguments():
        yield from range(3)
        raise OSError("the file is gone")

    async def save_all(boss):
        async with boss.run_jobs("work", arguments()) as done, trio.open_nursery():
            async for job in done:
                await trio.sleep(5)
                saved.append(job.result)
            saved.append("committed")

    async with open_workers(sleep) as (boss, _):
        with pytest.raises(OSError, match="the file is gone"):
            await save_all(boss)

    assert sorted(saved) == [0, 1, 2]


async def test_iterable_error_is_raised_at_exit(autojump_clock):
    async def read(boss, count):
        async with boss.run_jobs("work", (1 // number for number in (1, 1, 0))) as done:
            for _ in range(count):
                await done.receive()

    async with open_workers(sleep) as (boss, _):
        await read(boss, 1)  # This reader leaves before the position of the error.
        with pytest.raises(ZeroDivisionError):
            await read(boss, 2)


async def test_leaving_cancels_jobs_and_generator(autojump_clock):
    closed = []

    async def arguments():
        try:
            while True:
                yield 100
        finally:
            closed.append(True)

    async with open_shared_worker(sleep) as (boss, _, worker, _, _):
        generator = arguments()
        async with boss.run_jobs("work", generator):
            await trio.sleep(1)
        assert closed

        await trio.sleep(1)
        assert counts(worker) == {"failed": 1}
        assert counts(boss) == {}


async def test_unread_results_are_bounded_in_bytes(autojump_clock, monkeypatch):
    async def work(_node, _number):
        return bytes(1000)

    monkeypatch.setattr(bulk, "MAX_BUFFERED_BYTES", 10_000)
    async with open_workers(work) as (boss, workers), boss.run_jobs("work", range(100)) as done:
        for _ in range(3):
            await trio.sleep(10)
            assert len((await done.receive()).result) == 1000

        assert sum(counts(node).get("done", 0) for node in workers) < 30
        assert len([job async for job in done]) == 97


async def test_unread_results_are_bounded_in_number(autojump_clock):
    async with (
        open_shared_worker(echo) as (boss, _, worker, _, _),
        boss.run_jobs("work", itertools.count()),
    ):
        await trio.sleep(10)
        assert counts(worker) == {"done": bulk.MAX_OPEN_JOBS}


async def test_results_work_like_a_memory_channel(autojump_clock):
    found = []

    async def read(channel):
        async with channel:
            found.extend([job.result async for job in channel])

    async with open_workers(sleep) as (boss, _), boss.run_jobs("work", range(6)) as done:
        with pytest.raises(trio.WouldBlock):
            done.receive_nowait()
        await trio.sleep(0.5)
        assert done.statistics().current_buffer_used == 1

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read, done.clone())
            nursery.start_soon(read, done.clone())

    assert sorted(found) == list(range(6))
    with pytest.raises(trio.ClosedResourceError):
        await done.receive()


async def test_run_jobs_raises_after_drain(autojump_clock):
    async def submit(boss):
        async with boss.run_jobs("work", [100] * 9) as done:
            await trio.sleep(1)
            await boss.drain()
            assert (await done.receive()).result

    async with open_workers(sleep) as (boss, _):
        with pytest.raises(trio.ClosedResourceError):
            await submit(boss)


def test_run_jobs_in_asyncio():
    found = []

    def arguments():
        yield from range(500)
        raise OSError("the file is gone")

    async def double(numbers):
        await asyncio.sleep(0)
        return [2 * number for number in numbers]

    async def read_all(node):
        async with node.run_jobs("work", arguments()) as done:
            async for job in done:
                await asyncio.sleep(0)
                found.append(job.result)

    async def main():
        async with asyncio.timeout(60), aio.open_node(unique("aio"), cookie=COOKIE) as node:
            server = asyncio.create_task(node.serve_jobs("work", aio.in_asyncio(double), batch=8))
            with pytest.raises(OSError, match="the file is gone"):
                await read_all(node)
            server.cancel()

    asyncio.run(main())
    assert sorted(found) == list(range(0, 1000, 2))


@pytest.mark.slow
async def test_jobs_leave_no_garbage(autojump_clock):
    async with open_workers(echo) as (boss, _):
        await results(boss, range(1000))
        gc.collect()
        gc.disable()
        try:
            before = len(gc.get_objects())
            await results(boss, range(5000))
            for number in range(500):
                await boss.run_job("work", number, timeout=1000)
                await boss.call(("work", ONE), number)
            assert len(gc.get_objects()) - before < 500
        finally:
            gc.enable()


async def test_blocking_reader_lets_tasks_run(autojump_clock):
    async def tick():
        while True:
            ticks.append(len(found))
            await trio.lowlevel.checkpoint()

    found = []
    ticks = []
    async with open_workers(echo) as (boss, _), boss.run_jobs("work", range(10)) as done:
        await trio.sleep(1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(tick)
            async for job in done:
                found.append(job)
                time.sleep(2 * bulk.CHECKPOINT_INTERVAL)  # noqa: ASYNC251 - it is meant to block
            nursery.cancel_scope.cancel()

    assert len(set(ticks)) >= 5


async def test_any_async_iterable_works(autojump_clock):
    send, receive = trio.open_memory_channel(3)
    with send:
        for number in range(3):
            send.send_nowait(number)

    async with open_workers(echo) as (boss, _):
        assert sorted(await results(boss, receive)) == [0, 1, 2]


async def test_slow_iterable_lets_jobs_start(autojump_clock, monkeypatch, caplog):
    started = []
    started_before = []
    # Each argument takes two intervals. The real clock would also count stalls of the machine.
    monkeypatch.setattr(
        bulk, "perf_counter", lambda: len(started_before) * 2 * bulk.CHECKPOINT_INTERVAL
    )

    async def work(_node, number):
        started.append(number)

    def arguments():
        for number in range(20):
            started_before.append(len(started))
            yield number

    async with open_shared_worker(work, max_concurrent=100) as (boss, *_):
        await boss.run_job("work", -1)
        await results(boss, arguments())

    assert started_before[-1] > 5
    assert "the iterable of run_jobs" not in caplog.text
