"""Remote functions on asyncio nodes."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial, wraps

import anyio
import pytest
import sniffio
import trio

from barnacle_trio import (
    ConfigurationError,
    ConversionError,
    Overloaded,
    RemoteError,
    aio,
    current_node,
    remote,
)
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

    def send(self):
        """Proxies are for objects with a method of this name, but not for results."""


class Undeliverable(Exception):
    pass


@remote(raises=Undeliverable)
async def compose(text: str, *, task_status: str = "") -> Mail:
    await asyncio.sleep(0.001)
    if not text:
        raise Undeliverable("empty")
    return Mail(text + task_status)


@remote(raises=Undeliverable)
async def compose_all(text: str, *, separator: str = " ") -> AsyncIterator[Mail]:
    for word in text.split(separator):
        yield await compose(word)


@remote
async def library(argument: int = 0) -> str:
    raise NotImplementedError


@remote
async def libraries(argument: int = 0) -> AsyncIterator[str]:
    raise NotImplementedError


@remote(max_concurrent=1)
async def one_at_a_time(argument: int) -> str:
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


@in_loop
async def test_run_and_stream():
    async with serving(compose, compose_all) as node:
        assert await node.run(compose, "hello", task_status="!") == Mail("hello!")
        with pytest.raises(Undeliverable, match="empty"):
            await node.run(compose, "")

        async with node.stream(compose_all, "a,b,", separator=",") as mails:
            assert [await anext(mails), await anext(mails)] == [Mail("a"), Mail("b")]
            with pytest.raises(Undeliverable):
                await anext(mails)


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
        with pytest.raises(ConfigurationError, match="@remote"):
            node.stream(find_libraries, 1)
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


@pytest.mark.parametrize("how", ["cancel", "timeout"])
@pytest.mark.parametrize("kind", ["run", "run_many", "stream"])
@in_loop
async def test_caller_cancels_function(kind, how):
    started = asyncio.Event()
    cancelled = asyncio.Event()

    async def hang(_argument):
        started.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.set()
            raise

    async def hang_in_generator(argument):
        yield await hang(argument)

    async def call(**options):
        if kind == "run":
            await node.run(library.options(**options))
        elif kind == "run_many":
            async with node.run_many(library.options(**options), [1]) as done:
                _ = (await anext(done)).result
        else:
            async with node.stream(libraries.options(**options)) as items:
                await anext(items)

    async with serving(library.implement(hang), libraries.implement(hang_in_generator)) as node:
        if how == "timeout":
            while not started.is_set():  # On a busy machine, the time can be up before the start.
                with pytest.raises(TimeoutError):
                    await call(timeout=0.1)
        else:
            task = asyncio.create_task(call())
            await started.wait()
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        await cancelled.wait()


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
async def test_items_before_a_bad_one_arrive():
    @remote(name="values")
    async def served() -> AsyncIterator[int | str]:
        for value in (1, 2, "three", 4):
            yield value

    @remote(name="values")
    async def declared() -> AsyncIterator[int]:
        raise NotImplementedError

    async with serving(served) as node, node.stream(declared) as items:
        assert [await anext(items), await anext(items)] == [1, 2]
        with pytest.raises(ConversionError):
            await anext(items)
        assert [item async for item in items] == []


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
async def test_function_has_context_of_serve():
    variable = ContextVar("variable")

    async def read(_argument):
        await asyncio.sleep(0)
        return variable.get()

    variable.set("served")
    async with serving(library.implement(read)) as node:
        variable.set("called")
        assert await node.run(library) == "served"


@in_loop
async def test_trace_follows_calls(monkeypatch):
    sdk = pytest.importorskip("opentelemetry.sdk.trace")
    from opentelemetry import trace

    provider = sdk.TracerProvider(shutdown_on_exit=False)
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)

    async def trace_id(_argument):
        await asyncio.sleep(0)
        return str(trace.get_current_span().get_span_context().trace_id)

    async def trace_ids(argument):
        yield await trace_id(argument)

    async with serving(library.implement(trace_id), libraries.implement(trace_ids)) as node:
        with provider.get_tracer("test").start_as_current_span("request"):
            expected = await trace_id(None)
            assert await node.run(library) == expected
            async with node.stream(libraries) as items:
                assert [item async for item in items] == [expected]
            async with node.run_many(library, [1]) as done:
                assert [job.result async for job in done] == [expected]


@in_loop
async def test_stream_without_its_block_says_what_to_write():
    async with serving(compose_all) as node:
        with pytest.raises(TypeError, match="`async with"):
            aiter(node.stream(compose_all, "a"))


@in_loop
async def test_workers():
    async with serving(compose) as caller:
        assert await caller.workers(compose) == [B]


@in_loop
async def test_call_that_no_worker_takes_is_shed_and_never_runs():
    started = []
    has_started = asyncio.Event()
    is_released = asyncio.Event()

    async def wait(argument):
        started.append(argument)
        has_started.set()
        await is_released.wait()
        return "done"

    async with serving(one_at_a_time.implement(wait)) as node:
        first = asyncio.create_task(node.run(one_at_a_time, 1))
        await has_started.wait()
        with pytest.raises(Overloaded):
            await node.run(one_at_a_time.options(start_timeout=0.01, timeout=60), 2)
        with pytest.raises(TimeoutError, match="did not finish"):
            await node.run(one_at_a_time.options(timeout=0.01), 3)

        is_released.set()
        assert await first == await node.run(one_at_a_time, 4) == "done"
    assert started == [1, 4]


@in_loop
async def test_nested_call_frees_the_slot_of_its_caller():
    async def count_down(argument):
        rest = await current_node().run(one_at_a_time, argument - 1) if argument else ""
        return f"{argument} {rest}"

    async with serving(one_at_a_time.implement(count_down)) as node:
        assert await node.run(one_at_a_time, 2) == "2 1 0 "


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
