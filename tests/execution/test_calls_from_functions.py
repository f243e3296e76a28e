"""`current_node` and `current_client`, and the other ways in which a function calls its node."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial

import anyio
import pytest
import sniffio
import trio

from barnacle_trio import RemoteError, aio, blocking, current_node, remote
from barnacle_trio._execution import limit, thread_pool
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop
from tests.support.memory_pairs import A, B


def on_both(test):
    """Run a test on Trio and on asyncio."""

    async def limited():
        with anyio.fail_after(60):
            await test()

    @pytest.mark.parametrize("backend", ["trio", "asyncio"])
    def run(backend):
        anyio.run(limited, backend=backend)

    return run


def for_this_loop(function):
    return aio.in_asyncio(function) if sniffio.current_async_library() == "asyncio" else function


@asynccontextmanager
async def serving(*functions):
    """Yield a caller, a worker that serves these functions and the three below, and its tasks."""
    async with open_memory_nodes(A, B) as (caller, worker), anyio.create_task_group() as tasks:
        await tasks.start(worker.serve, double, count, forever, *functions)
        await caller.connect(B)
        yield caller, worker, tasks
        tasks.cancel_scope.cancel()


@remote
def double(n: int) -> int:
    return 2 * n


@remote
def count(n: int) -> Iterator[int]:
    yield from range(n)


@remote
async def forever() -> None:
    await anyio.sleep_forever()


async def read(node, function, *args):
    async with node.stream(function, *args) as items:
        return [item async for item in items]


@on_both
async def test_current_node_in_calls_and_streams():
    @remote(max_concurrent=1)
    async def factorial(n: int) -> int:
        assert current_node() is worker
        return n * await current_node().run(factorial, n - 1) if n else 1

    @remote
    async def doubles(n: int) -> AsyncIterator[int]:
        for item in await read(current_node(), count, n):
            yield await current_node().run(double, item)

    async with serving(factorial, doubles) as (caller, worker, _):
        assert await caller.run(factorial, 5) == 120
        assert await read(caller, doubles, 3) == [0, 2, 4]


@on_both
async def test_current_client_in_calls_and_streams():
    @remote
    def factorial(n: int) -> int:
        return n * blocking.current_client().run(factorial, n - 1) if n else 1

    @remote
    def factorials(n: int) -> Iterator[int]:
        with blocking.current_client() as client:  # This must not close the node.
            assert client.workers(count) == [B]
            with client.stream(count, n) as numbers, client.run_many(factorial, numbers) as done:
                yield from sorted(job.result for job in done)

    async with serving(factorial, factorials) as (caller, _, _):
        assert await read(caller, factorials, 4) == [1, 1, 2, 6]
        assert await caller.run(factorial, 5) == 120


@on_both
async def test_every_kind_of_server_has_a_current_node():
    async def in_task(n):
        return await current_node().run(double, n)

    def in_thread(n):
        return blocking.current_client().run(double, n)

    async def stream_in_task(n):
        yield await in_task(n)

    def stream_in_thread(n):
        yield in_thread(n)

    async def on_trio(n):
        await trio.lowlevel.checkpoint()
        return await current_node().run(double, n)

    async with serving() as (caller, worker, tasks):
        for index, function in enumerate([for_this_loop(in_task), in_thread, on_trio]):
            await tasks.start(worker.serve_jobs, f"job{index}", function)
            assert await caller.run_job(f"job{index}", 1) == 2
            assert (
                await caller.call(await tasks.start(worker.serve_process, None, function), 2) == 4
            )
            with worker.expose({("m", "f"): function}):
                assert await caller.rpc(B, "m", "f", 3) == 6

        for index, function in enumerate([for_this_loop(stream_in_task), stream_in_thread]):
            await tasks.start(worker.serve_stream, f"stream{index}", function)
            assert await read(caller, f"stream{index}", 4) == [8]


@on_both
async def test_client_gives_up_the_slot_from_other_threads():
    @remote
    def leaves(depth: int) -> int:
        if not depth:
            return 1
        with ThreadPoolExecutor(2) as pool:
            return sum(pool.map(partial(blocking.current_client().run, leaves), [depth - 1] * 2))

    async with serving(leaves) as (caller, _, _):
        assert await caller.run(leaves, 3) == 8


@on_both
async def test_leaving_run_many_early_waits_for_the_slot():
    steps = []
    is_in_block, rival_runs = threading.Event(), threading.Event()

    @remote
    def work(is_rival: bool) -> None:
        if is_rival:
            rival_runs.set()
            time.sleep(0.1)
        else:
            with blocking.current_client().run_many(double, range(100)):
                is_in_block.set()
                rival_runs.wait(30)
        steps.append(is_rival)

    async with serving(work) as (caller, _, _), anyio.create_task_group() as calls:
        calls.start_soon(caller.run, work, False)
        await anyio.to_thread.run_sync(is_in_block.wait, 30)
        await caller.run(work, True)
    assert steps == [True, False]


@on_both
async def test_cancellation_passes_through_the_client():
    has_started, was_cancelled = anyio.Event(), anyio.Event()

    @remote
    async def inner() -> None:
        has_started.set()
        try:
            await anyio.sleep_forever()
        finally:
            was_cancelled.set()

    @remote
    def outer(should_wait: bool) -> None:
        if should_wait:
            blocking.current_client().run(inner)

    async with serving(inner, outer) as (caller, _, _):
        async with anyio.create_task_group() as calls:
            calls.start_soon(caller.run, outer, True)
            await has_started.wait()
            calls.cancel_scope.cancel()
        await was_cancelled.wait()
        await caller.run(outer, False)


@on_both
async def test_closing_the_node_ends_a_waiting_client():
    is_waiting = threading.Event()

    @remote
    def outer() -> None:
        is_waiting.set()
        blocking.current_client().run(forever)

    async with serving(outer) as (caller, _, tasks):
        tasks.start_soon(caller.run, outer)
        assert await anyio.to_thread.run_sync(is_waiting.wait, 30)


@on_both
async def test_misplaced_calls_say_what_to_use():
    @remote
    def plain() -> None:
        current_node()

    @remote
    async def not_plain() -> None:
        blocking.current_client()

    async with serving(plain, not_plain) as (caller, worker, _):
        with pytest.raises(RemoteError, match=r"use blocking\.current_client\(\)"):
            await caller.run(plain)
        with pytest.raises(RemoteError, match=r"use current_node\(\)"):
            await caller.run(not_plain)

        with worker.expose({("m", "f"): abs}):
            for function in (current_node, blocking.current_client):
                with pytest.raises(RuntimeError, match="only in a function that a node is running"):
                    function()


@remote(in_process=True)
def in_other_process(wants_client: bool) -> None:
    blocking.current_client() if wants_client else current_node()


@pytest.mark.slow
@pytest.mark.parametrize("wants_client", [False, True])
async def test_worker_process_has_no_node(wants_client):
    async with serving(in_other_process) as (caller, _, _):
        with pytest.raises(RemoteError, match="not with in_process"):
            await caller.run(in_other_process, wants_client)


MISTAKES = {
    "no await": lambda node: closed(node.run(double, 1)) + 1,
    "trio.run": lambda node: trio.run(node.run, double, 1),
    "stream": lambda node: trio.run(read, node, count, 1),
    "rpc": lambda node: trio.run(node.rpc, A, "m", "f"),
    "drain": lambda node: trio.run(node.drain),
    "asyncio.run": lambda node: asyncio.run(node.run(double, 1)),
    "anyio": lambda node: anyio.from_thread.run(node.run, double, 1),
}


def closed(coroutine):
    coroutine.close()
    return coroutine


@on_both
async def test_mistakes_in_a_plain_function_fail_only_its_call():
    @remote
    def outer(mistake: str) -> None:
        MISTAKES[mistake](worker)

    async with serving(outer) as (caller, worker, _):
        for mistake in MISTAKES:
            with pytest.raises(RemoteError, match=r"blocking\.current_client\(\)"):
                await caller.run(outer, mistake)
            assert await caller.run(double, 1) == await worker.run(double, 1) == 2


@on_both
async def test_waiting_functions_do_not_use_up_the_threads():
    started = []
    all_started = anyio.Event()
    calls = 3 * 4

    @remote
    async def gate() -> None:
        started.append(1)
        if len(started) == calls:
            all_started.set()
        await all_started.wait()

    @remote(max_concurrent=2)
    def look_up() -> None:
        time.sleep(0.02)

    def handle() -> None:
        for function in (gate, look_up):
            if loop is None:
                trio.from_thread.run(worker.run, function)
            else:
                asyncio.run_coroutine_threadsafe(worker.run(function), loop).result()

    loop = asyncio.get_running_loop() if sniffio.current_async_library() == "asyncio" else None
    functions = [remote(handle, name=f"handle{n}") for n in range(3)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(thread_pool, "SOFT_THREAD_LIMIT", 2)
        patch.setattr(thread_pool, "HARD_THREAD_LIMIT", 2)
        async with serving(gate, look_up, *functions) as (caller, worker, _):
            await caller.run(look_up)  # From now on, it is known to be slow.
            async with anyio.create_task_group() as tasks:
                for function in functions * 4:
                    tasks.start_soon(caller.run, function)


@pytest.mark.parametrize("way", ["client", "threadsafe"])
@in_loop
async def test_exposed_functions_get_more_threads_on_asyncio(way, monkeypatch):
    monkeypatch.setattr(thread_pool, "SOFT_THREAD_LIMIT", 1)
    monkeypatch.setattr(limit, "CHECK_INTERVAL", 0.05)
    loop = asyncio.get_running_loop()

    def descend(depth):
        time.sleep(0.02)
        args = (B, "m", "descend", depth - 1)
        if not depth:
            return 0
        if way == "client":
            return 1 + blocking.current_client().rpc(*args)
        return 1 + asyncio.run_coroutine_threadsafe(worker.rpc(*args), loop).result(30)

    async with serving() as (caller, worker, _):
        with worker.expose({("m", "descend"): descend}):
            assert await caller.rpc(B, "m", "descend", 4) == 4


async def test_plain_function_can_run_its_own_loop_and_nodes():
    @remote
    async def inner() -> int:
        return 42

    async def serve_and_run(function):
        async with open_memory_nodes(A) as (node,), trio.open_nursery() as nursery:
            await nursery.start(node.serve, function)
            results = [await node.run(function) for _ in range(2)]
            nursery.cancel_scope.cancel()
        return sum(results)

    @remote
    def outer() -> int:
        return trio.run(serve_and_run, inner)

    with trio.fail_after(60):
        assert await serve_and_run(outer) == 4 * 42
