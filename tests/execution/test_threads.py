"""Functions that are not async: their threads, and their effect on other calls."""

import asyncio
import gc
import math
import os
import signal
import sys
import sysconfig
import threading
import time
import weakref
from contextlib import closing, suppress
from contextvars import ContextVar
from functools import cache, partial, wraps

import pytest
import trio
import trio.lowlevel

from barnacle_trio import RemoteError, in_process
from barnacle_trio._execution import limit, thread_pool
from barnacle_trio._execution.executors import Executors
from barnacle_trio._execution.failure import Failure
from barnacle_trio.etf import Limits
from tests.support.beam import unique
from tests.support.platforms import needs_posix
from tests.support.process import run_program, send_signal, until

pytestmark = pytest.mark.real_time

where = ContextVar("where", default=None)


@pytest.fixture(params=["shared", "own", "dedicated"])
async def run(request, nursery):
    """A function that runs another one in the shared thread, in its own, or in a dedicated one."""
    executors = Executors(nursery, Limits())

    async def run(function, *args):
        thread = thread_pool.DedicatedThread(executors.threads, "test")
        executor = executors.create(
            function, thread=thread if request.param == "dedicated" else None
        )
        if request.param == "own":
            executor.slowness = thread_pool.VERY_SLOW + 1

        with closing(thread):
            result = await executor.run(*args)
        if type(result) is Failure:
            raise result.take_exception()
        return result

    return run


async def test_context_and_from_thread(run):
    def function():
        assert trio.from_thread.run_sync(where.get) == "here"
        trio.from_thread.run(trio.sleep, 0.01)
        where.set("changed")
        return trio.from_thread.run_sync(where.get), threading.get_ident()

    where.set("here")
    for _ in range(2):
        got, thread = await run(function)
        assert got == "changed"
        assert thread != threading.get_ident()


@pytest.mark.parametrize("asks", ["check_cancelled", "run"])
async def test_cancel_reaches_only_its_call(run, asks):
    begun = trio.Event()
    others = []

    def function():
        trio.from_thread.run_sync(begun.set)
        while asks == "check_cancelled":
            trio.from_thread.check_cancelled()
            time.sleep(0.001)
        trio.from_thread.run(trio.sleep_forever)

    async def other():
        others.append(await run(trio.from_thread.check_cancelled))

    async with trio.open_nursery() as nursery:
        with trio.CancelScope() as scope:
            nursery.start_soon(begun.wait)
            async with trio.open_nursery() as calls:
                calls.start_soon(run, function)
                await begun.wait()
                for _ in range(10):
                    nursery.start_soon(other)
                scope.cancel()
        assert scope.cancelled_caught
    assert others == [None] * 10


async def test_cancel_waits_for_thread(run):
    def function():
        trio.from_thread.run_sync(scope.cancel)
        time.sleep(0.3)

    before = time.monotonic()
    with trio.CancelScope() as scope:
        await run(function)
    assert time.monotonic() - before >= 0.3
    assert not scope.cancelled_caught


async def test_cancelled_call_does_not_start(run):
    ran = []
    with trio.CancelScope() as scope:
        scope.cancel()
        await run(ran.append, 1)
    assert scope.cancelled_caught
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run, ran.append, 2)
        await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()
    assert ran in ([], [2])


class Weak:
    pass


@pytest.fixture
def _keep_idle_thread(monkeypatch):
    monkeypatch.setattr(thread_pool, "SHARED_THREAD_IDLE_TIMEOUT", None)


@pytest.mark.usefixtures("_keep_idle_thread")  # A thread that exits would hide a leak.
async def test_call_leaves_no_references(run):
    def fail(_argument):
        raise ValueError

    def are_freed():
        if sysconfig.get_config_var("Py_GIL_DISABLED"):
            # Free-threaded Python leaves an object to the thread that created it, which is idle.
            gc.collect()
        return (result(), argument()) == (None, None)

    gc.disable()
    try:
        argument = Weak()
        result = weakref.ref(await run(lambda _argument: Weak(), argument))
        with suppress(ValueError):
            await run(fail, argument)
        argument = weakref.ref(argument)
        await until(are_freed, 5)  # Trio ends its own idle threads after 10 s.
    finally:
        gc.enable()


async def test_slow_calls_do_not_delay_quick_ones(a, b, monkeypatch):
    # A quick call must not count as slow because the machine has paused its thread.
    monkeypatch.setattr(thread_pool, "QUICK_CALL_TIME", 10)
    running = []
    may_end = threading.Event()

    def slow():
        running.append(threading.get_ident())
        may_end.wait(60)

    functions = {("m", "slow"): slow, ("m", "quick"): lambda: 1}
    with b.expose(functions):
        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(a.rpc, b.name, "m", "slow")
            try:
                for _ in range(50):
                    await trio.sleep(0.01)
                    assert await a.rpc(b.name, "m", "quick") == 1
                assert 0 < len(running) <= thread_pool.SOFT_THREAD_LIMIT + 1, (
                    "one more for the shared thread"
                )
            finally:
                may_end.set()
    assert len(running) == 100


async def test_nested_calls_get_more_threads(single_node, monkeypatch):
    monkeypatch.setattr(limit, "CHECK_INTERVAL", 0.2)

    def ask(depth):
        time.sleep(0.01)
        return (
            1 + trio.from_thread.run(single_node.rpc, single_node.name, "m", "ask", depth - 1)
            if depth
            else 0
        )

    got = []

    async def call():
        got.append(await single_node.rpc(single_node.name, "m", "ask", 3))

    with single_node.expose({("m", "ask"): ask}):
        async with trio.open_nursery() as nursery:
            for _ in range(50):
                nursery.start_soon(call)
    assert got == [3] * 50


async def test_thread_shortage_is_logged(single_node, monkeypatch, caplog):
    monkeypatch.setattr(limit, "CHECK_INTERVAL", 0.2)
    monkeypatch.setattr(limit, "LONG_WAIT", 0.1)
    over = threading.Event()

    def from_database():
        over.wait(60)

    with single_node.expose({("m", "read"): from_database}):
        async with trio.open_nursery() as nursery:
            for _ in range(50):
                nursery.start_soon(single_node.rpc, single_node.name, "m", "read")
            await until(lambda: "from_database" in caplog.text)
            await trio.sleep(0.5)  # This is long enough for a second warning.
            over.set()
    assert caplog.text.count("40 by") == caplog.text.count("from_database has waited") == 1


def fail(kind):
    raise kind(3)


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", [SystemExit, KeyboardInterrupt, GeneratorExit, asyncio.CancelledError, StopIteration]
)
async def test_base_exceptions_go_to_caller(a, b, kind):
    async def fail_in_loop():
        async with trio.open_nursery():
            fail(kind)

    functions = [partial(fail, kind), in_process(partial(fail, kind))]
    if kind is not GeneratorExit:
        functions.append(fail_in_loop)
    for function in functions:
        with b.expose({("m", "fail"): function, ("m", "good"): lambda: 1}):
            with pytest.raises(RemoteError) as caught:
                await a.rpc(b.name, "m", "fail")
            _, name, text = caught.value.reason
            reported = name.decode().rpartition(".")[2], text
            assert kind is StopIteration or reported == (kind.__name__, b"3")
            assert await a.rpc(b.name, "m", "good") == 1


def thread(*_args):
    """Return the current process and thread."""
    return os.getpid(), threading.get_ident()


@wraps(thread)
def decorated(*args):
    return thread(*args)


async def in_loop(*_args):
    await trio.lowlevel.checkpoint()
    return thread()


class Model:
    def __call__(self, *_args):
        return thread()

    method = decorated


class Async:
    async def __call__(self, *_args):
        return await in_loop()


IN_THREADS = {
    "function": thread,
    "decorated": decorated,
    "lambda": lambda *_args: thread(),
    "cache": cache(thread),
    "partial": partial(thread, 1),
    "object": Model(),
    "method": Model().method,
    "process": in_process(thread),
}
IN_LOOP = {
    "async function": in_loop,
    "async lambda": lambda *_args: in_loop(),
    "async partial": partial(in_loop, 1),
    "async object": Async(),
    "partial of it": partial(Async()),
}


@pytest.mark.parametrize("what", [*IN_THREADS, *IN_LOOP])
async def test_only_async_functions_run_in_loop(single_node, what, nursery):
    function = (IN_THREADS | IN_LOOP)[what]
    await nursery.start(single_node.serve_process, "f", function)
    await nursery.start(single_node.serve_jobs, "jobs", function)
    with single_node.expose({("m", "f"): function, ("m", "c"): math.factorial}):
        assert await single_node.rpc(single_node.name, "m", "c", 4) == 24
        got = {
            await single_node.rpc(single_node.name, "m", "f"),
            await single_node.call(("f", single_node.name), 1),
            await single_node.run_job("jobs", 1),
        }
    assert (thread() in got) == (what in IN_LOOP)
    assert (os.getpid() in dict(got)) == (what != "process")


PROGRAM = """
import os, sys, time, trio
from multiprocessing import get_context
from barnacle_trio import open_node

def serve(how):
    trio.run(main, "child", "child_" + sys.argv[2])

async def main(how, name):
    def work():
        if how == "forks":
            child = get_context("fork").Process(target=serve, args=["child"])
            child.start()
            child.join()
            return child.exitcode
        if how == "interrupt":
            print("runs", flush=True)
            os.read(0, 1)  # This returns when the signal has been sent.
            time.sleep(1)
        return 0

    async with open_node(name, cookie="c" * 20) as node:
        with node.expose({("m", "work"): work, ("m", "quick"): lambda: 1}):
            for _ in range(10):
                await node.rpc(name, "m", "quick")
            assert await node.rpc(name, "m", "work") == 0
    print(how, "ends", flush=True)

if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
"""


@pytest.mark.parametrize(
    "how",
    [
        "ends",
        pytest.param("forks", marks=[needs_posix("fork"), pytest.mark.slow]),
        pytest.param("interrupt", marks=pytest.mark.slow),
    ],
)
async def test_threads_do_not_block_exit(how):
    async with run_program(
        sys.executable, "-W", "ignore", "-c", PROGRAM, how, unique("py")
    ) as program:
        if how == "interrupt":
            await program.line("runs")
            send_signal(program.process, signal.SIGINT)
            await program.stdin.aclose()
            assert await program.process.wait() != 0
        else:
            await program.line(f"{how} ends")
            assert await program.process.wait() == 0


async def test_timeouts_do_not_hide_deadlock(single_node, monkeypatch):
    monkeypatch.setattr(limit, "CHECK_INTERVAL", 0.2)
    rpc = partial(single_node.rpc, single_node.name, "m")
    all_started = threading.Barrier(thread_pool.SOFT_THREAD_LIMIT)

    def outer():
        all_started.wait(60)
        trio.from_thread.run(rpc, "inner")

    async def give_up_repeatedly():
        while True:
            with trio.move_on_after(0.05):
                await rpc("inner")

    with single_node.expose({("m", "outer"): outer, ("m", "inner"): partial(time.sleep, 0.02)}):
        await rpc("inner")  # From now on, it is known to be slow.
        async with trio.open_nursery() as background:
            background.start_soon(give_up_repeatedly)
            async with trio.open_nursery() as nursery:
                for _ in range(thread_pool.SOFT_THREAD_LIMIT):
                    nursery.start_soon(rpc, "outer")
            background.cancel_scope.cancel()
