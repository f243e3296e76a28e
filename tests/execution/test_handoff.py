"""The event loop waits briefly for a call or a chain that is alone in the shared thread."""

import threading
import time
from contextvars import copy_context
from types import SimpleNamespace

import pytest
import trio

from barnacle_trio._execution import thread_pool
from barnacle_trio._execution.executors import Executors
from barnacle_trio.etf import Limits
from tests.support.process import until


@pytest.fixture
async def executor(nursery, monkeypatch):
    """Calls its argument in the shared thread, which is idle."""
    for name in ("HANDOFF_TIMEOUT", "QUICK_CALL_TIME", "MAX_QUEUE_DELAY"):
        monkeypatch.setattr(thread_pool, name, 10)
    monkeypatch.setattr(thread_pool, "SHARED_THREAD_IDLE_TIMEOUT", None)
    executor = Executors(nursery, Limits()).create(lambda function: function())
    for _ in range(50):  # The first calls wait for the thread to start.
        await executor.run(int)
    return executor


@pytest.fixture
def submit(executor):
    """Submits a function, and returns a list that will receive the result."""

    def submit(function):
        results = []
        executor.submit((function,), copy_context(), results.append)
        return results

    return submit


def submit_chain(executor, *functions):
    results = []
    calls = [((function,), copy_context()) for function in functions]
    executor.submit_serial(calls, lambda index, result: results.append((index, result)))
    return results


async def test_single_call_runs_at_once_and_is_delivered_later(submit):
    finished = []
    results = submit(lambda: time.sleep(0.05) or finished.append(True))
    assert finished
    assert results == []

    await until(lambda: results == [None])


async def test_loop_does_not_wait_for_second_call_of_burst(submit):
    is_submitted = threading.Event()
    first = submit(int)
    second = submit(lambda: is_submitted.wait(5))
    is_submitted.set()

    await until(lambda: first and second)
    assert (first, second) == ([0], [True])


async def test_calls_after_timeout_do_not_block_loop(submit, monkeypatch):
    for timeout in (0.001, 10):
        monkeypatch.setattr(thread_pool, "HANDOFF_TIMEOUT", timeout)
        is_submitted = threading.Event()
        results = submit(lambda event=is_submitted: event.wait(5))
        is_submitted.set()

        await until(results.__len__)
        assert results == [True]


async def test_chain_runs_without_waking_the_loop(executor, monkeypatch):
    monkeypatch.setattr(thread_pool, "DELIVERY_INTERVAL", 10)
    executor.pool._shared._delivered_at -= 60
    wakeups = []
    monkeypatch.setattr(
        executor.pool._shared, "_token", SimpleNamespace(run_sync_soon=wakeups.append)
    )

    finished = []
    results = submit_chain(executor, int, str, lambda: time.sleep(0.05) or finished.append(True))
    assert finished
    assert results == []

    await until(lambda: results == [(0, 0), (1, ""), (2, None)])
    assert wakeups == []


async def test_chain_outlasts_the_wait_of_the_loop(executor, monkeypatch):
    monkeypatch.setattr(thread_pool, "HANDOFF_TIMEOUT", 0.001)
    is_submitted = threading.Event()
    results = submit_chain(executor, int, lambda: is_submitted.wait(5), str)
    is_submitted.set()

    await until(lambda: results == [(0, 0), (1, True), (2, "")])


async def test_loop_finishes_a_call_in_the_middle_of_a_chain(executor, monkeypatch):
    monkeypatch.setattr(thread_pool, "HANDOFF_TIMEOUT", 0.05)
    results = submit_chain(executor, int, trio.lowlevel.checkpoint, str)

    await until(lambda: results == [(0, 0), (1, None), (2, "")])


@pytest.mark.parametrize("delivery_interval", [10, -1], ids=["never due", "always due"])
@pytest.mark.parametrize("length", [1, 3])
async def test_other_tasks_run_while_each_result_starts_the_next_chain(
    executor, monkeypatch, length, delivery_interval
):
    monkeypatch.setattr(thread_pool, "DELIVERY_INTERVAL", delivery_interval)
    chains = 100
    results = []

    def submit_next():
        executor.submit_serial([((int,), copy_context()) for _ in range(length)], on_done)

    def on_done(index, result):
        if index == length - 1:
            results.append(result)
            if len(results) < chains:
                submit_next()

    submit_next()
    while len(results) < chains:
        finished_before = len(results)
        await trio.lowlevel.checkpoint()
        assert len(results) - finished_before < chains / 10
