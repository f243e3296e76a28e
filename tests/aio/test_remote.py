"""Remote functions on asyncio nodes."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial, wraps

import anyio
import pytest
import sniffio
import trio

from barnacle_trio import ConfigurationError, RemoteError, aio, remote
from barnacle_trio.aio._guest import GuestRun
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop

A, B = "a@127.0.0.1", "b@127.0.0.1"


@asynccontextmanager
async def serving(*functions):
    """Yield a node that is connected to a worker for these functions."""
    async with open_memory_nodes(A, B) as (caller, worker), anyio.create_task_group() as tasks:
        await tasks.start(worker.serve, *functions)
        await caller.connect(B)
        yield caller
        tasks.cancel_scope.cancel()


@dataclass
class Mail:
    text: str


@remote
async def compose(text: str) -> Mail:
    await asyncio.sleep(0.001)
    return Mail(text)


@remote
async def compose_all(text: str) -> AsyncIterator[Mail]:
    for word in text.split():
        yield await compose(word)


@remote
async def library(argument: int = 0) -> str:
    raise NotImplementedError


@remote
async def libraries(argument: int = 0) -> AsyncIterator[str]:
    raise NotImplementedError


async def find_library(_argument):
    await anyio.sleep(0.001)
    return sniffio.current_async_library()


async def find_libraries(argument):
    yield await find_library(argument)


def decorated(function):
    @wraps(function)
    def wrapper(*args):
        return function(*args)

    return wrapper


class Finder:
    async def __call__(self, argument):
        return await find_library(argument)


class Finders:
    async def __call__(self, argument):
        yield await find_library(argument)


@pytest.mark.parametrize(
    ("create", "expected"),
    [
        pytest.param(lambda: find_library, "asyncio", id="async def"),
        pytest.param(lambda: partial(find_library), "asyncio", id="partial"),
        pytest.param(lambda: decorated(find_library), "asyncio", id="decorated"),
        pytest.param(Finder, "asyncio", id="object"),
        pytest.param(lambda: lambda x: find_library(x), "asyncio", id="lambda"),
        pytest.param(lambda: aio.in_asyncio(find_library), "asyncio", id="in_asyncio"),
        pytest.param(lambda: partial(aio.run, find_library), "trio", id="aio.run"),
    ],
)
@in_loop
async def test_implementation_runs_on_asyncio(create, expected):
    async with serving(library.implement(create())) as node:
        assert await node.run(library) == expected
        assert await node.rpc(B, "python", "library") == expected.encode()


@pytest.mark.parametrize(
    "create",
    [
        pytest.param(lambda: find_libraries, id="async def"),
        pytest.param(lambda: decorated(find_libraries), id="decorated"),
        pytest.param(Finders, id="object"),
        pytest.param(lambda: aio.in_asyncio(find_libraries), id="in_asyncio"),
    ],
)
@in_loop
async def test_generator_runs_on_asyncio(create):
    async with serving(libraries.implement(create())) as node, node.stream(libraries) as items:
        assert [item async for item in items] == ["asyncio"]


@in_loop
async def test_plain_functions_run_in_threads():
    @remote
    def thread(argument: int = 0) -> int:
        return threading.get_ident()

    @remote
    def threads() -> Iterator[int]:
        yield threading.get_ident()

    other = library.implement(lambda _argument: str(threading.get_ident()))
    async with serving(thread, threads, other) as node, node.stream(threads) as items:
        found = [await node.run(thread), int(await node.run(other)), await anext(items)]
        assert threading.get_ident() not in found


@in_loop
async def test_misuse():
    async with serving(library) as node:
        with pytest.raises(RemoteError, match=r"library\.implement"):
            await node.run(library)
        with pytest.raises(ConfigurationError, match="@remote"):
            await node.serve(find_library)
        with pytest.raises(ConfigurationError, match="yields"):
            await node.serve(library.implement(find_libraries))


@in_loop
async def test_run_many_reads_arguments_on_asyncio():
    closed = asyncio.Event()

    async def texts(count):
        try:
            for number in range(count):
                await asyncio.sleep(0.001)
                yield str(number)
        finally:
            closed.set()

    async with serving(compose) as node:
        for arguments in (texts(3), ["0", "1", "2"]):
            async with node.run_many(compose, arguments) as done:
                assert sorted([job.result.text async for job in done]) == ["0", "1", "2"]

        closed.clear()
        async with node.run_many(compose, texts(10**9)) as done:
            await anext(done)
        assert closed.is_set()

        with pytest.raises(TypeError, match="in_asyncio"):
            async with node.run_jobs("older", texts(3)) as done:
                await anext(done)


@in_loop
async def test_cancelled_function_fails_only_its_call():
    async def cancel_self(argument):
        if argument:
            asyncio.current_task().cancel()
        return await find_library(argument)

    async with serving(library.implement(cancel_self)) as node:
        with pytest.raises(RemoteError, match="was cancelled"):
            await node.run(library, 1)
        assert await node.run(library, 0) == "asyncio"


@in_loop
async def test_timeout_loses_no_item():
    @remote
    async def count() -> AsyncIterator[int]:
        for number in range(100):
            await asyncio.sleep(0.0005)
            yield number

    # A timeout below the clock's resolution, which is 16 ms on Windows, expires immediately.
    step = max(0.0002, time.get_clock_info("monotonic").resolution / 3)
    received = []
    async with serving(count) as node, node.stream(count) as numbers:
        for attempt in range(10**6):
            try:
                async with asyncio.timeout(step * (attempt % 7)):
                    received.append(await anext(numbers))
            except TimeoutError:
                pass
            except StopAsyncIteration:
                break
    assert received == list(range(100))


@in_loop
async def test_cleanup_after_aclose_runs_under_repeated_cancellation():
    """AnyIO repeats a cancellation at every wait, as when a client of FastAPI disconnects."""

    @remote
    async def ticks() -> AsyncIterator[int]:
        yield 1
        await asyncio.Event().wait()

    async def relay():
        async with node.stream(ticks) as stream:
            async for tick in stream:
                yield tick

    has_cleaned_up = False
    async with serving(ticks) as node:
        items = relay()
        with anyio.CancelScope() as scope:
            try:
                await anext(items)
                scope.cancel()
                await anyio.sleep_forever()
            finally:
                await items.aclose()
                has_cleaned_up = True
    assert has_cleaned_up


@in_loop
async def test_drain_lets_function_finish():
    started = asyncio.Event()
    may_end = asyncio.Event()

    async def wait(_argument):
        started.set()
        await may_end.wait()
        return "done"

    async with open_memory_nodes(A, B) as (caller, worker), asyncio.TaskGroup() as tasks:
        serve = tasks.create_task(worker.serve(library.implement(wait)))
        call = tasks.create_task(caller.run(library.options(node=B)))
        await started.wait()
        asyncio.get_running_loop().call_later(0.05, may_end.set)
        await worker.drain(30)
        assert await call == "done"
        serve.cancel()


@in_loop
async def test_stream_without_its_block_says_what_to_write():
    async with serving(compose_all) as node:
        with pytest.raises(TypeError, match="`async with"):
            aiter(node.stream(compose_all, "a"))


@in_loop
async def test_calls_start_no_trio_task():
    class TaskCounter(trio.abc.Instrument):
        count = 0

        def task_spawned(self, task):
            self.count += 1

    counter = TaskCounter()
    async with serving(compose) as node:
        await node.run(compose, "first")
        trio.lowlevel.add_instrument(counter)
        for _ in range(50):
            await node.run(compose.options(timeout=60), "a")
    assert counter.count < 50  # The node's periodic work starts some.


@in_loop
async def test_later_items_need_no_trio_task_and_survive_cancelled_reads(monkeypatch):
    words = asyncio.Queue()

    @remote
    async def dictated() -> AsyncIterator[str]:
        while word := await words.get():
            yield word
        raise ValueError("an empty word")

    async with serving(dictated) as caller, caller.stream(dictated) as items:
        words.put_nowait("first")
        assert await anext(items) == "first"

        with monkeypatch.context() as patch:
            patch.delattr(GuestRun, "call")
            # The cancellation comes before the item, together with it, or after it.
            for steps in range(20):
                read = asyncio.ensure_future(anext(items))
                words.put_nowait(str(steps))
                for _ in range(steps):
                    await asyncio.sleep(0)
                assert (await anext(items) if read.cancel() else read.result()) == str(steps)

            words.put_nowait("")
            with pytest.raises(RemoteError, match="an empty word"):
                await anext(items)
