"""A generator of arguments whose own scope is cancelled cannot cancel the caller or lose a result.

The scope is cancelled while the generator is paused at a ``yield``, so the generator cannot catch
the cancellation.
"""

import asyncio
from contextlib import aclosing, asynccontextmanager

import anyio
import pytest
import sniffio
import trio

from barnacle_trio._base.errors import leaf_exceptions
from tests.calls.remote.test_generator_nurseries import (
    echo,
    for_this_library,
    on_each_library,
    open_node,
    running,
)

REMEDY = "end the generator with `return`"


@asynccontextmanager
async def timeout():
    """Like the next two blocks, this yields a function that causes the block's cancellation."""
    if sniffio.current_async_library() == "trio":
        with trio.move_on_after(3600) as scope:
            yield scope.cancel
    else:
        async with asyncio.timeout(3600) as limit:
            yield lambda: limit.reschedule(0)


@asynccontextmanager
async def task_group():
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(anyio.sleep_forever)
        yield tasks.cancel_scope.cancel


@asynccontextmanager
async def failing_task():
    async def fail():
        await must_fail.wait()
        raise ValueError("the source failed")

    must_fail = anyio.Event()
    async with running(fail):
        yield must_fail.set


class Source:
    """Has endless generators that wait only at a ``yield`` inside a block."""

    def __init__(self, block):
        self.block = block
        self.yielded = 0
        self.cancel = None

    async def generate(self):
        async with self.block() as self.cancel:
            while True:
                self.yielded += 1
                yield self.yielded  # noqa: ASYNC119 - the library closes it

    async def forward(self):
        async with aclosing(self.generate()) as numbers:
            async for number in numbers:
                yield number  # noqa: ASYNC119 - the library closes it


async def run_many(node, tasks, generate):
    await tasks.start(node.serve, echo)
    return node.run_many(echo, generate())


async def run_jobs(node, tasks, generate):
    await tasks.start(node.serve_jobs, "absolute", abs)
    return node.run_jobs("absolute", for_this_library(generate)())


@on_each_library
@pytest.mark.parametrize("run", [run_many, run_jobs])
@pytest.mark.parametrize("generator", ["generate", "forward"])
@pytest.mark.parametrize(
    ("block", "error_type", "message"),
    [
        (timeout, RuntimeError, REMEDY),
        (task_group, RuntimeError, REMEDY),
        (failing_task, ValueError, "the source failed"),
    ],
    ids=["timeout", "task_group", "failing_task"],
)
def test_all_results_arrive_before_the_error(library, run, generator, block, error_type, message):
    source = Source(block)
    results = []

    async def main():
        generate = getattr(source, generator)
        async with open_node() as (node, tasks), await run(node, tasks, generate) as done:
            async for job in done:
                results.append(job.result)
                if len(results) == 1:
                    source.cancel()

    with pytest.raises(ExceptionGroup) as raised:
        anyio.run(main, backend=library)

    [error] = leaf_exceptions(raised.value)
    assert isinstance(error, error_type)
    assert message in str(error)
    assert "<locals>" not in str(error)
    assert sorted(results) == list(range(1, source.yielded + 1))


async def test_scope_that_stays_open_cannot_cancel_the_caller(autojump_clock):
    """The library closes only async generators, so nothing leaves the scope of this iterator."""
    scope = trio.CancelScope()
    yielded = []
    results = []

    def next_number():
        if not yielded:
            scope.__enter__()
        yielded.append(len(yielded))
        return yielded[-1]

    async with open_node() as (node, tasks):
        await tasks.start(node.serve, echo)
        with pytest.raises(RuntimeError, match=REMEDY):  # noqa: PT012
            async with node.run_many(echo, iter(next_number, None)) as done:
                async for job in done:
                    results.append(job.result)
                    scope.cancel()
    assert sorted(results) == yielded


async def test_cancelled_caller_does_not_blame_the_generator(autojump_clock, caplog):
    async with open_node() as (node, _tasks):
        with trio.move_on_after(1) as scope:
            async with node.run_jobs("not served", Source(task_group).generate()) as done:
                await anext(done)
    assert scope.cancelled_caught
    assert "iterable" not in caplog.text


async def test_ctrl_c_can_interrupt_the_iterable(autojump_clock):
    def is_protected():
        yield int(trio.lowlevel.currently_ki_protected())

    async with open_node() as (node, tasks), await run_many(node, tasks, is_protected) as done:
        assert [job.result async for job in done] == [0]
