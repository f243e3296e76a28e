"""Calls that go on after they were cancelled: the log, the status, and the other workers."""

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress

import anyio
import pytest
import trio

from barnacle_trio import Atom, ProcessDown, remote
from barnacle_trio._execution import running
from barnacle_trio.testing import open_memory_nodes
from tests.support.memory_pairs import A, B, C

on_both = pytest.mark.parametrize("backend", ["trio", "asyncio"])


class Hang:
    """Lets functions hang, whether or not they are cancelled."""

    def __init__(self):
        self.has_begun = False
        self.may_end = threading.Event()

    def in_thread(self):
        self.has_begun = True
        self.may_end.wait(60)

    async def in_task(self):
        self.has_begun = True
        while not self.may_end.is_set():
            with trio.CancelScope(shield=True):
                await trio.sleep(0.005)

    async def in_asyncio_task(self):
        self.has_begun = True
        while not self.may_end.is_set():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.005)


async def until(condition):
    with anyio.fail_after(30):
        while True:
            if condition():
                return
            await anyio.sleep(0.005)


@asynccontextmanager
async def cluster(hang, *functions):
    async with open_memory_nodes(A, B, C) as nodes, anyio.create_task_group() as tasks:
        await tasks.start(nodes[1].serve, *functions)
        await nodes[0].connect(B)
        try:
            yield *nodes, tasks
        finally:
            hang.may_end.set()
            tasks.cancel_scope.cancel()


async def abandon(hang, function, *args):
    """Start a call, and cancel it once it hangs."""
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(function, *args)
        await until(lambda: hang.has_begun)
        tasks.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def _short_timeout(monkeypatch):
    monkeypatch.setattr(running, "STUCK_TIMEOUT", 0.05)


@on_both
@pytest.mark.parametrize("kind", ["plain", "task", "plain_stream", "task_stream"])
def test_stuck_call_is_logged_and_in_status(backend, kind, caplog):
    caplog.set_level(logging.INFO)
    hang = Hang()
    wait = hang.in_task if backend == "trio" else hang.in_asyncio_task

    def plain() -> None:
        hang.in_thread()

    async def task() -> None:
        await wait()

    def plain_stream() -> Iterator[int]:
        yield 1
        hang.in_thread()

    async def task_stream() -> AsyncIterator[int]:
        yield 1
        await wait()

    function = remote(locals()[kind], name="fetch")
    innermost = hang.in_thread if "plain" in kind else wait

    async def call(node):
        if "stream" not in kind:
            return await node.run(function)
        async with node.stream(function) as items:
            return [item async for item in items]

    async def main():
        async with cluster(hang, function) as (caller, worker, _, _):
            await abandon(hang, call, caller)
            await until(lambda: "still holds its slot" in caplog.text)

            headline = worker.status().headline
            assert headline.text == "The other node is up; 1 call is stuck"
            [finding] = headline.findings
            for text in (caplog.text, finding.text):
                assert ":fetch, running for " in text
                assert f"in {innermost.__name__} ({__file__}:" in text
            assert f", in {kind}\n" in caplog.text  # The log has the whole stack.

            hang.may_end.set()
            await until(lambda: ":fetch has ended after" in caplog.text)
            assert not worker.status().headline.findings

    anyio.run(main, backend=backend)


async def test_slow_and_promptly_cancelled_calls_are_not_stuck(autojump_clock, caplog):
    @remote
    async def sleep(seconds: float) -> None:
        await trio.sleep(seconds)

    async with cluster(Hang(), sleep) as (caller, worker, _, _):
        await caller.run(sleep, 60)
        with pytest.raises(TimeoutError):
            await caller.run(sleep.options(timeout=1), 60)
        await trio.sleep(30)
        assert not worker.status().headline.findings
    assert not caplog.records


async def test_other_workers_get_the_calls():
    hang = Hang()

    @remote
    def fetch() -> int:
        hang.in_thread()
        return 0

    async with cluster(hang, fetch) as (caller, _, healthy, tasks):
        await abandon(hang, caller.run, fetch)
        await tasks.start(healthy.serve, fetch.implement(lambda: 1))
        await caller.connect(C)
        assert [await caller.run(fetch.options(timeout=30)) for _ in range(20)] == [1] * 20


async def test_drain_names_the_function_that_outlasts_it(caplog):
    hang = Hang()

    @remote
    def export() -> None:
        hang.in_thread()

    async def call(node):
        with pytest.raises(ProcessDown) as caught:
            await node.run(export)
        errors.append(caught.value)

    errors = []
    async with cluster(hang, export) as (caller, worker, _, tasks):
        tasks.start_soon(call, caller)
        await until(lambda: hang.has_begun)
        await worker.drain(0.05)
        await until(lambda: errors)

    assert "the grace period ended during a call: remote:export, running for " in caplog.text
    assert f"in in_thread ({__file__}:" in caplog.text
    assert errors[0].reason == Atom("noconnection")
    assert "its grace period ended" in str(errors[0])
