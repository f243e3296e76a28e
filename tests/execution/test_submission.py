"""`Executor.submit_serial`: order, cancellation and withdrawal, in tasks and in threads."""

import asyncio
import math
import threading
import time
from contextvars import ContextVar, copy_context

import pytest
import trio

from barnacle_trio._execution import thread_pool
from barnacle_trio._execution.asyncio_executor import AsyncioExecutor
from barnacle_trio._execution.executor import CANCELLED
from barnacle_trio._execution.executors import Executors
from barnacle_trio._execution.failure import Failure
from barnacle_trio.etf import Limits
from tests.support.process import until

index_var = ContextVar("index")
in_threads = pytest.mark.parametrize("place", ["thread", "dedicated"])


class Script:
    """A function that records its calls. For the argument "wait", it waits for `proceed`."""

    def __init__(self, executors, place):
        self.started = []
        self.results = []
        self.proceed = threading.Event()
        functions = {
            "task": self.in_task,
            "thread": self.in_thread,
            "dedicated": self.in_thread,
            "awaitable": lambda argument: self.in_task(argument),
        }
        self.thread = thread_pool.DedicatedThread(executors.threads, "script")
        self.executor = executors.create(
            functions[place],
            encode=lambda result: [result],
            thread=self.thread if place == "dedicated" else None,
        )

    async def in_task(self, argument):
        self.started.append(index_var.get())
        if argument == "wait":
            await until(self.proceed.is_set)
        return argument.upper()

    def in_thread(self, argument):
        self.started.append(index_var.get())
        while argument == "wait" and not self.proceed.is_set():
            trio.from_thread.check_cancelled()
            time.sleep(0.001)
        return argument.upper()

    def submit(self, *arguments):
        calls = []
        for index, argument in enumerate(arguments):
            context = copy_context()
            context.run(index_var.set, index)
            calls.append(((argument,), context))
        return self.executor.submit_serial(calls, self._record)

    def _record(self, index, result):
        self.results.append((index, result.type_name if type(result) is Failure else result))

    async def wait_for(self, count):
        await until(lambda: len(self.results) >= count)
        return self.results


@pytest.fixture(params=["task", "thread", "dedicated", "awaitable"])
async def script(request, nursery):
    return Script(Executors(nursery, Limits()), request.param)


async def test_calls_run_in_order(script):
    script.submit("a", 1, "wait", "b")
    assert script.results == []

    assert await script.wait_for(2) == [(0, ["A"]), (1, "AttributeError")]
    await until(lambda: len(script.started) >= 3)
    await trio.sleep(0.02)
    assert script.started == [0, 1, 2]

    script.proceed.set()
    assert (await script.wait_for(4))[2:] == [(2, ["WAIT"]), (3, ["B"])]


@in_threads
async def test_result_does_not_wait_for_slow_call_after_pause(nursery, monkeypatch, place):
    """The thread is paused between two calls, as on a busy machine."""
    monkeypatch.setattr(thread_pool, "record_duration", lambda *_: time.sleep(0.1))
    monkeypatch.setattr(thread_pool, "DELIVERY_INTERVAL", math.inf)
    script = Script(Executors(nursery, Limits()), place)
    script.submit("a", "wait")
    try:
        assert await script.wait_for(1) == [(0, ["A"])]
    finally:
        script.proceed.set()


async def test_cancel_one_call(script):
    submission = script.submit("wait", "a", "b")
    await until(lambda: script.started)
    submission.cancel(1)
    submission.cancel(0)

    assert await script.wait_for(3) == [(0, CANCELLED), (1, CANCELLED), (2, ["B"])]
    assert script.started == [0, 2]


async def test_cancel_all_before_start(script):
    script.submit("wait", "wait").cancel()

    assert await script.wait_for(2) == [(0, CANCELLED), (1, CANCELLED)]


async def test_withdraw_drops_later_calls(script):
    submission = script.submit("a", "wait", "b", "c")
    await until(lambda: len(script.started) == 2)
    assert submission.withdraw() == 2

    script.proceed.set()
    await script.wait_for(2)
    await trio.sleep(0.02)
    assert script.results == [(0, ["A"]), (1, ["WAIT"])]
    assert script.started == [0, 1]


@in_threads
async def test_withdraw_keeps_calls_that_the_thread_has_begun(nursery, monkeypatch, place):
    """Their submitter would run them a second time."""
    # A thread cannot start while the loop is blocked, so it must be there already.
    monkeypatch.setattr(thread_pool, "SHARED_THREAD_IDLE_TIMEOUT", 60)
    monkeypatch.setattr(thread_pool, "QUICK_CALL_TIME", 60)
    script = Script(Executors(nursery, Limits()), place)
    script.submit("warm up")
    await script.wait_for(1)
    script.results.clear()
    script.started.clear()

    submission = script.submit("a", "b", "wait", "c")
    block_until(lambda: len(script.started) == 3)  # The loop has not seen any result yet.
    try:
        assert submission.withdraw() == 3
    finally:
        script.proceed.set()

    assert await script.wait_for(3) == [(0, ["A"]), (1, ["B"]), (2, ["WAIT"])]
    assert script.started == [0, 1, 2]


def block_until(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.001)


@pytest.mark.parametrize("place", ["task", "dedicated"])
async def test_calls_are_timed(nursery, place):
    script = Script(Executors(nursery, Limits()), place)
    submission = script.submit("a", "b")
    await script.wait_for(2)

    assert submission.is_serial == (place == "task")
    assert math.isfinite(submission.seconds_per_call)


@pytest.mark.parametrize("waits", [False, True])
def test_asyncio_calls_report_waiting(waits):
    async def function():
        if waits:
            await asyncio.sleep(0)

    async def main():
        executor = AsyncioExecutor(asyncio.get_running_loop(), function, "f", None, None)
        calls = [((), copy_context()), ((), copy_context())]
        events = asyncio.Queue()
        submission = executor.submit_serial(calls, lambda index, _result: events.put_nowait(index))
        submission.on_wait = lambda: events.put_nowait("wait")
        for expected in ["wait", 0, 1] if waits else [0, 1]:
            assert await events.get() == expected
        assert math.isinf(submission.seconds_per_call) == waits

    asyncio.run(main())


async def test_closed_node_cancels_calls():
    async with trio.open_nursery() as nursery:
        script = Script(Executors(nursery, Limits()), "task")
    script.submit("a", "b")

    assert await script.wait_for(2) == [(0, CANCELLED), (1, CANCELLED)]
