"""A plain wrapper around an `async def` is called in a thread, and its result in the event loop."""

import asyncio
import functools
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager
from contextvars import ContextVar

import anyio
import pytest
import trio

from barnacle_trio import RemoteError, remote
from barnacle_trio._calls.jobs.protocol import plain_group
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop
from tests.calls.remote.shop import open_cluster, read
from tests.support.process import WAIT_TIMEOUT

wrapper_thread = ContextVar("wrapper_thread", default=None)


def recording(function):
    @functools.wraps(function)
    def wrapper(*args):
        wrapper_thread.set(threading.get_ident())
        return function(*args)

    return wrapper


def blocking(function):
    return functools.wraps(function)(lambda *args: asyncio.run(function(*args)))


async def threads():
    await anyio.sleep(0.001)
    return [wrapper_thread.get(), threading.get_ident()]


@remote
@recording
async def call() -> list[int]:
    return await threads()


@remote
@recording
async def stream() -> AsyncIterator[int]:
    for thread in await threads():
        yield thread


@remote
async def batched(number: int) -> list[int]: ...


@recording
async def run_batch(numbers):
    return [await threads()] * len(numbers)


async def check_threads():
    async with open_memory_nodes("a@h") as (node,), anyio.create_task_group() as tasks:
        await tasks.start(node.serve, call, stream, batched.implement(run_batch, batch=4))
        for _ in range(3):  # Later calls may take a faster path.
            results = [await node.run(call), await read(node, stream), await node.run(batched, 1)]
            for of_wrapper, of_function in results:
                assert of_wrapper != of_function == threading.get_ident()
        tasks.cancel_scope.cancel()


async def test_threads_and_context_on_trio():
    await check_threads()


@in_loop
async def test_threads_and_context_on_asyncio():
    await check_threads()


async def test_stream_starts_while_trios_threads_are_busy():
    trio.to_thread.current_default_thread_limiter().total_tokens = 1
    async with open_cluster(stream) as (caller, _), trio.to_thread.current_default_thread_limiter():
        with trio.fail_after(WAIT_TIMEOUT):
            assert len(await read(caller, stream)) == 2


@in_loop
async def test_stream_starts_while_asyncios_threads_are_busy():
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    has_ended = threading.Event()

    async with open_memory_nodes("a@h") as (node,), anyio.create_task_group() as tasks:
        await tasks.start(node.serve, stream)
        busy = loop.run_in_executor(None, has_ended.wait, WAIT_TIMEOUT)
        assert len(await read(node, stream)) == 2
        has_ended.set()
        assert await busy
        tasks.cancel_scope.cancel()


async def test_wrapper_of_a_stream_is_enclosed_like_a_plain_function(nursery):
    enclosed = []

    @contextmanager
    def around():  # `barnacle serve` closes Django's connections in this way.
        yield
        enclosed.append(threading.get_ident())

    async with open_memory_nodes("a@h") as (node,):
        serve = node._runtime.function_server.serve
        await nursery.start(functools.partial(serve, [stream], loop=None, around=around))
        of_wrapper, _ = await read(node, stream)
    assert enclosed == [of_wrapper]


async def test_a_hundred_calls_wait_concurrently():
    arrived = []
    is_full = trio.Event()

    @remote
    @recording
    async def meet(number: int) -> None:
        arrived.append(number)
        if len(arrived) == 100:
            is_full.set()
        await is_full.wait()

    async with open_cluster(meet) as (caller, _), trio.open_nursery() as nursery:
        for number in range(100):
            nursery.start_soon(caller.run, meet, number)
    assert sorted(arrived) == list(range(100))


async def check_own_loop_never_overlaps():
    running, overlaps = [], []

    async def work():
        overlaps.append(len(running))
        running.append(None)
        await asyncio.sleep(0.005)
        running.pop()

    async def numbers() -> AsyncIterator[int]:
        yield 1

    @remote
    @blocking
    async def deposit() -> None:
        await work()

    stream = remote(functools.wraps(numbers)(lambda: asyncio.run(work()) or [1]))
    async with open_memory_nodes("a@h") as (node,), anyio.create_task_group() as servers:
        await servers.start(node.serve, deposit, stream)
        for start in (lambda: node.run(deposit), lambda: read(node, stream)):
            async with anyio.create_task_group() as calls:
                for _ in range(10):
                    calls.start_soon(start)
        servers.cancel_scope.cancel()
    assert overlaps == [0] * 20


async def test_calls_with_their_own_loop_never_overlap_on_trio():
    await check_own_loop_never_overlaps()


@in_loop
async def test_calls_with_their_own_loop_never_overlap_on_asyncio():
    await check_own_loop_never_overlaps()


async def test_stated_limit_lets_calls_with_their_own_loop_overlap():
    barrier = threading.Barrier(3, timeout=WAIT_TIMEOUT)

    @remote(max_concurrent=3)
    @blocking
    async def meet(_number: int) -> int:
        return barrier.wait()

    async with open_cluster(meet) as (caller, _), caller.run_many(meet, range(3)) as done:
        assert sorted([job.result async for job in done]) == [0, 1, 2]


async def test_first_stream_does_not_hold_up_the_others():
    @remote
    @recording
    async def follow() -> AsyncIterator[int]:
        yield 1
        await trio.sleep_forever()  # noqa: ASYNC119 - the worker closes it

    async with open_cluster(follow) as (caller, _), AsyncExitStack() as stack:
        for _ in range(3):
            items = await stack.enter_async_context(caller.stream(follow))
            assert await anext(items) == 1


async def test_added_slots_are_announced_and_reported():
    async with open_memory_nodes("a@h") as (node,), trio.open_nursery() as nursery:
        await nursery.start(node.serve, call)
        for slots in (1, 100):
            assert len(await node.group_members("pg", plain_group("remote:call"))) == slots
            [declared] = node._runtime.function_statistics.report().declared
            assert declared.slots == slots
            await node.run(call)
        nursery.cancel_scope.cancel()


async def test_cancellation_reaches_the_function():
    started, ended = trio.Event(), trio.Event()

    @remote
    @recording
    async def wait() -> None:
        started.set()
        try:
            await trio.sleep_forever()
        finally:
            ended.set()

    async with open_cluster(wait) as (caller, _):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(caller.run, wait)
            await started.wait()
            nursery.cancel_scope.cancel()
        await ended.wait()


async def double(number: int) -> int:
    return 2 * number


class Later:
    def __init__(self, number):
        self._number = number

    def __await__(self):
        return double(self._number).__await__()


@pytest.mark.parametrize("body", [Later, lambda number: 2 * number], ids=["awaitable", "value"])
async def test_wrapper_need_not_return_a_coroutine(body):
    function = remote(functools.wraps(double)(lambda number: body(number)))
    async with open_cluster(function) as (caller, _):
        assert await caller.run(function, 21) == 42


async def test_wrapper_may_collect_a_stream():
    async def collect(items):
        return [item async for item in items]

    async def numbers() -> AsyncIterator[int]:
        yield 1

    function = remote(functools.wraps(numbers)(lambda: asyncio.run(collect(numbers()))))
    async with open_cluster(function) as (caller, _):
        assert await read(caller, function) == [1]


async def test_stream_wrapper_that_uses_the_loop_gets_advice():
    async def numbers() -> AsyncIterator[int]:
        yield 1

    function = remote(functools.wraps(numbers)(lambda: trio.current_time() and numbers()))
    async with open_cluster(function) as (caller, _):
        with pytest.raises(RemoteError, match=r"wrapper around .* define it with `async def`"):
            await read(caller, function)


@remote(in_process=True)
@blocking
async def finished_in_process() -> int:
    return 42


@remote(in_process=True)
@recording
async def unfinished_in_process() -> int:
    return 42


@pytest.mark.slow
async def test_wrapper_in_a_process_must_finish_the_call():
    async with open_cluster(finished_in_process, unfinished_in_process) as (caller, _):
        assert await caller.run(finished_in_process) == 42
        with pytest.raises(RemoteError, match="in_process=True needs a plain function"):
            await caller.run(unfinished_in_process)
