"""The library closes a user's generator that has yielded inside a nursery or a task group.

Such a block wraps the `GeneratorExit` in an exception group, which is not an error.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import pytest
import sniffio
import trio
from opentelemetry.trace import StatusCode

from barnacle_trio import aio, remote
from barnacle_trio._base.errors import leaf_exceptions
from barnacle_trio.testing import open_memory_nodes
from tests.calls.remote.test_error_reports import sentry_events  # noqa: F401 - a fixture
from tests.calls.remote.test_tracing import recorder, span  # noqa: F401 - a fixture

on_each_library = pytest.mark.parametrize("library", ["trio", "asyncio"])


@remote
async def numbers() -> AsyncIterator[int]:
    raise NotImplementedError
    yield


@remote
async def echo(number: int) -> int:
    return number


@asynccontextmanager
async def running(child):
    """Run a task in the block that is usual for the current library."""
    if sniffio.current_async_library() == "trio":
        async with trio.open_nursery() as nursery:
            nursery.start_soon(child)
            yield
    else:
        async with asyncio.TaskGroup() as group:
            group.create_task(child())
            yield


class Source:
    """Has an endless generator that yields inside two nested blocks, each with a task."""

    def __init__(self, cleanup_error=None):
        self.cleanup_error = cleanup_error
        self.is_closed = False

    async def generate(self, *_request) -> AsyncIterator[int]:
        try:
            with span("generator"):
                async with running(self._child), running(self._child):
                    await anyio.sleep(0.001)  # The tasks start.
                    while True:
                        yield 1  # noqa: ASYNC101, ASYNC119 - the library closes it
        finally:
            self.is_closed = True

    async def _child(self):
        try:
            await anyio.sleep_forever()
        finally:
            if self.cleanup_error is not None:
                raise self.cleanup_error

    async def wait_until_closed(self):
        while not self.is_closed:  # noqa: ASYNC110 - it is created outside the event loop
            await anyio.sleep(0.001)


@asynccontextmanager
async def open_node():
    async with open_memory_nodes("w@h") as (node,), anyio.create_task_group() as tasks:
        yield node, tasks
        tasks.cancel_scope.cancel()


def for_this_library(function):
    return aio.in_asyncio(function) if sniffio.current_async_library() == "asyncio" else function


async def leave_remote_stream(source):
    async with open_node() as (node, tasks):
        await tasks.start(node.serve, numbers.implement(source.generate))
        async with node.stream(numbers) as items:
            await anext(items)
        await source.wait_until_closed()


async def leave_plain_stream(source):
    async with open_node() as (node, tasks):
        await tasks.start(node.serve_stream, "numbers", for_this_library(source.generate))
        async with node.stream("numbers", None) as items:
            await anext(items)
        await source.wait_until_closed()


async def leave_stream_of_a_lambda(source):
    """With a lambda around it, an asyncio generator is iterated from Trio."""
    generate = for_this_library(source.generate)
    async with open_node() as (node, tasks):
        await tasks.start(node.serve_stream, "numbers", lambda _request: generate())
        async with node.stream("numbers", None) as items:
            await anext(items)
        await source.wait_until_closed()


async def leave_run_many(source):
    async with open_node() as (node, tasks):
        await tasks.start(node.serve, echo)
        async with node.run_many(echo, source.generate()) as done:
            await anext(done)


async def leave_run_jobs(source):
    async with open_node() as (node, tasks):
        await tasks.start(node.serve_jobs, "absolute", abs)
        async with node.run_jobs("absolute", for_this_library(source.generate)()) as done:
            await anext(done)


from_each_place = pytest.mark.parametrize(
    "leave",
    [
        leave_remote_stream,
        leave_plain_stream,
        leave_stream_of_a_lambda,
        leave_run_many,
        leave_run_jobs,
    ],
)


@on_each_library
@from_each_place
def test_closing_is_not_an_error(library, leave, caplog, recorder, sentry_events):  # noqa: F811
    source = Source()
    anyio.run(leave, source, backend=library)

    assert source.is_closed
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []
    assert sentry_events == []
    spans = recorder.exporter.get_finished_spans()
    assert "generator" in {span.name for span in spans}
    assert all(span.status.status_code is not StatusCode.ERROR for span in spans)


@on_each_library
@from_each_place
def test_error_of_the_cleanup_is_logged(library, leave, caplog):
    source = Source(ValueError("the cleanup failed"))
    anyio.run(leave, source, backend=library)

    [record] = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert list(leaf_exceptions(record.exc_info[1])) == [source.cleanup_error] * 2


@on_each_library
def test_error_of_a_task_ends_run_many(library):
    error = ValueError("the source failed")

    async def fail():
        raise error

    async def arguments():
        async with running(fail):
            while True:
                yield 1  # noqa: ASYNC101, ASYNC119 - the library closes it

    async def main():
        async with open_node() as (node, tasks):
            await tasks.start(node.serve, echo)
            with pytest.raises(ExceptionGroup) as raised:  # noqa: PT012
                async with node.run_many(echo, arguments()) as done:
                    async for _job in done:
                        pass
            assert list(leaf_exceptions(raised.value)) == [error]

    anyio.run(main, backend=library)
