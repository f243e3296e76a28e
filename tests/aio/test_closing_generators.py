"""A cancellation arrives while a generator that has yielded inside an `aio` block is closed."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress

import aiohttp
import anyio
import pytest
from aiohttp import web

from barnacle_trio import remote
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop
from tests.support.memory_pairs import A

# The passes of the event loop after which the cancellation arrives. A block's exit takes longer.
each_moment = pytest.mark.parametrize("passes", [0, 1, 2, 3])


def later(passes, function):
    if passes:
        asyncio.get_running_loop().call_soon(later, passes - 1, function)
    else:
        function()


@remote
async def words() -> AsyncIterator[str]:
    while True:
        yield "word"


@asynccontextmanager
async def open_worker():
    async with open_memory_nodes(A) as (node,):
        serving = asyncio.create_task(node.serve(words))
        yield node
        serving.cancel()
        await asyncio.wait([serving])


@asynccontextmanager
async def connection(log):
    try:
        yield
    finally:
        await asyncio.sleep(0.001)
        log.append("released")


async def tokens(node, log, inner=nullcontext):
    async with connection(log), node.lock("a"), node.stream(words) as items, inner():
        async for item in items:
            yield item


async def read_one(items, before_close):
    async with aclosing(items):
        await anext(items)
        before_close()


@each_moment
@pytest.mark.parametrize("count", [1, 2])
@in_loop
async def test_cancellation_is_raised_and_cleanup_runs(passes, count):
    def cancel():
        for delay in range(count):
            later(passes + delay, task.cancel)

    log = []
    async with open_worker() as node:
        task = asyncio.create_task(read_one(tokens(node, log), cancel))
        await asyncio.wait([task])
        assert task.cancelled()
        assert log == ["released"]


@in_loop
async def test_second_cancellation_does_not_hide_the_first():
    async def numbers():
        async with node.lock("a"):
            yield 1

    async def read(gap):
        cancel = asyncio.current_task().cancel
        await read_one(numbers(), lambda: (later(1, cancel), later(1 + gap, cancel)))

    async with open_memory_nodes(A) as (node,):
        for gap in range(1, 20):
            task = asyncio.create_task(read(gap))
            await asyncio.wait([task])
            assert task.cancelled(), gap


@in_loop
async def test_generator_with_a_task_group_is_cancelled():
    async with open_worker() as node:
        items = tokens(node, [], asyncio.TaskGroup)
        task = asyncio.create_task(read_one(items, lambda: later(1, task.cancel)))
        await asyncio.wait([task])
        assert task.cancelled()


@each_moment
@in_loop
async def test_timeout_is_raised(passes):
    log = []
    async with open_worker() as node:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as limit:
                await read_one(
                    tokens(node, log), lambda: later(passes, lambda: limit.reschedule(0))
                )
        assert log == ["released"]
        assert asyncio.current_task().cancelling() == 0


@in_loop
async def test_cancellation_does_not_replace_an_exit():
    async with open_memory_nodes(A) as (node,):
        with pytest.raises(SystemExit):  # noqa: PT012 - the block is what raises
            async with node.lock("a"):
                later(1, asyncio.current_task().cancel)
                raise SystemExit(3)


@pytest.mark.parametrize("holder", ["generator", "handler"])
@in_loop
async def test_aiohttp_handler_ends_and_leaks_nothing(holder):
    log = []
    handler_task = asyncio.Future()

    async def handle(request):
        handler_task.set_result(asyncio.current_task())
        async with connection(log if holder == "handler" else []):
            items = tokens(node, log if holder == "generator" else [])
            await read_one(items, request.transport.abort)
        log.append("survived")
        return web.Response()

    app = web.Application()
    app.router.add_post("/", handle)
    runner = web.AppRunner(app, handler_cancellation=True)
    async with open_worker() as node, aiohttp.ClientSession() as session:
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            with pytest.raises(aiohttp.ClientError):
                await session.post(f"http://127.0.0.1:{runner.addresses[0][1]}/")
            await asyncio.wait([await handler_task])
        finally:
            await runner.cleanup()
    assert log == ["released"]


@each_moment
@in_loop
async def test_starlette_response_ends_and_cleans_up(passes):
    responses = pytest.importorskip("starlette.responses")
    log = []
    is_gone = asyncio.Event()

    async def relay():
        async with node.stream(words) as items:
            yield await anext(items)

    async def body():
        items = relay()
        try:
            yield await anext(items)
            later(passes, is_gone.set)
        finally:
            await items.aclose()
            log.append("closed")
        with suppress(TimeoutError), anyio.fail_after(30):
            await anyio.sleep_forever()
        log.append("survived")

    async def receive():
        await is_gone.wait()
        return {"type": "http.disconnect"}

    async def send(_message):
        pass

    async with open_worker() as node:
        await responses.StreamingResponse(body())({"type": "http"}, receive, send)
    assert log == ["closed"]
