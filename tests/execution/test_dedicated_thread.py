"""A function that is not async, and takes one call at a time, stays on one thread."""

import sqlite3
import threading
import time
from collections.abc import Iterator
from functools import partial

import pytest
import trio
import trio.testing

from barnacle_trio import ProcessDown, remote
from barnacle_trio._execution import thread_pool
from tests.support.gen_server_players import serving
from tests.support.memory_pairs import B
from tests.support.process import until


class Store:
    """A handler whose SQLite connection works only in the thread that opened it."""

    database = None

    def call(self, seconds, _sender):
        self.database = self.database or sqlite3.connect(":memory:")
        time.sleep(seconds)
        return self.database.execute("select total_changes()").fetchone()[0]

    def cast(self, _message):
        self.database.execute("create table notes (text)")
        self.database.execute("insert into notes values ('one')")

    def info(self, _message):
        self.database.close()
        self.database = None


def thread_id(_request):
    return threading.get_ident()


async def test_sqlite_connection_survives(a, b, nursery):
    store = Store()
    with b.expose({("m", "sleep"): time.sleep}):
        async with serving(b, store) as pid:
            for seconds in (0, 0.005) * 10:
                nursery.start_soon(a.rpc, B, "m", "sleep", 0.003)
                assert await a.call(pid, seconds) == 0

            await a.cast(pid, "insert")
            with pytest.raises(ProcessDown):
                await a.call(pid, "crash")

            await a.wait_for_process(("server", B))
            assert await a.call(("server", B), 0) == 1
            await a.send(("server", B), "close")
            await until(lambda: store.database is None)


async def test_function_with_one_slot_keeps_its_thread(a, b, nursery):
    for_jobs, for_calls = Store(), Store()

    @remote
    def query(seconds: float) -> int:
        return for_calls.call(seconds, None)

    await a.connect(B)
    await nursery.start(b.serve, query)
    await nursery.start(b.serve_jobs, "query", lambda seconds: for_jobs.call(seconds, None))
    delays = [0, 0, 0, 0.015] * 3

    with b.expose({("m", "sleep"): time.sleep}):
        for seconds in delays:
            nursery.start_soon(a.rpc, B, "m", "sleep", 0.003)
            assert await a.run_job("query", seconds) == await a.run(query, seconds) == 0

    async with a.run_many(query, [0] * 50 + delays) as done:
        assert {job.result async for job in done} == {0}


async def test_generator_with_one_slot_keeps_its_thread(single_node, nursery):
    store = Store()

    @remote
    def rows() -> Iterator[int]:
        yield store.call(0, None)

    await nursery.start(single_node.serve, rows)
    for _ in range(3):
        async with single_node.stream(rows) as items:
            assert [item async for item in items] == [0]
        nursery.start_soon(trio.to_thread.run_sync, time.sleep, 0.05)  # This takes an idle thread.
        await trio.testing.wait_all_tasks_blocked()


async def test_job_keeps_its_thread_after_a_cancellation(single_node, nursery):
    threads = []

    def work(should_wait):
        threads.append(threading.current_thread())
        if should_wait:
            trio.from_thread.run(trio.sleep_forever)

    await nursery.start(single_node.serve_jobs, "work", work)
    async with trio.open_nursery() as calls:
        calls.start_soon(single_node.run_job, "work", True)
        await until(lambda: threads)
        calls.cancel_scope.cancel()
    await until(lambda: not single_node.status().processes.jobs["work"].running)

    # Trio would give an idle thread to this function.
    may_end = threading.Event()
    nursery.start_soon(trio.to_thread.run_sync, may_end.wait, 60)
    await trio.testing.wait_all_tasks_blocked()
    await single_node.run_job("work", False)
    may_end.set()
    assert threads[0] is threads[1]


async def test_exposed_function_keeps_its_thread_while_alone(a, b, monkeypatch):
    monkeypatch.setattr(thread_pool, "SHARED_THREAD_IDLE_TIMEOUT", 60)
    with b.expose({("m", "query"): Store().call}):
        for seconds in (0, 0.001, 0, 0.015, 0, 0) * 2:
            assert await a.rpc(B, "m", "query", seconds, None) == 0


async def test_jobs_and_handlers_have_separate_limits(single_node, nursery, monkeypatch, caplog):
    monkeypatch.setattr(thread_pool, "MAX_DEDICATED_THREADS", 1)
    for name in ("first", "second"):
        await nursery.start(single_node.serve_jobs, name, abs)
        assert await single_node.run_job(name, -1) == 1

    async with serving(single_node, abs) as pid:
        assert await single_node.call(pid, -1) == 1
    [warning] = caplog.messages
    assert "job functions was reached: second" in warning


async def test_quick_call_does_not_suspend(single_node, monkeypatch):
    waits = []
    wait = thread_pool.ThreadCall.wait
    monkeypatch.setattr(thread_pool.ThreadCall, "wait", lambda call: waits.append(1) or wait(call))

    async with serving(single_node, thread_id) as pid:
        await single_node.call(pid, None)  # The thread cannot start while the loop waits for it.
        monkeypatch.setattr(thread_pool, "HANDOFF_TIMEOUT", 30)
        for _ in range(50):  # The loop does not wait for the first calls after a timeout.
            await single_node.call(pid, None)
        waits.clear()

        for _ in range(50):
            await single_node.call(pid, None)
    assert waits == []


async def test_handler_can_use_trio(single_node):
    def handler(number):
        return trio.from_thread.run(single_node.rpc, single_node.name, "m", "abs", number)

    with single_node.expose({("m", "abs"): abs}):
        async with serving(single_node, handler) as pid:
            for number in range(50):
                assert await single_node.call(pid, -number) == number


async def test_threads_are_limited(single_node, nursery, monkeypatch, caplog):
    monkeypatch.setattr(thread_pool, "MAX_DEDICATED_THREADS", 2)
    for _ in range(3):  # A process that ends frees its thread.
        async with serving(single_node, thread_id) as pid:
            await single_node.call(pid, None)

    pids = [await nursery.start(partial(single_node.serve_process, None, abs)) for _ in range(4)]
    for pid in pids[:2]:
        assert await single_node.call(pid, -1) == 1
    assert not caplog.records

    for pid in pids[2:]:
        assert await single_node.call(pid, -1) == 1
    assert caplog.text.count("the limit of 2 dedicated threads") == 1
