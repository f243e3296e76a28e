"""A function on asyncio gives up its slot during a nested call, and gets it back afterwards."""

import asyncio
from contextlib import asynccontextmanager

import anyio
import pytest

from barnacle_trio import RemoteError, remote
from barnacle_trio.aio._guest import GuestRun
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop


class Worker:
    """Runs the async functions of a test as the calls of a function that has one slot."""

    def __init__(self, node):
        self.node = node
        self._bodies = {}
        self.inner_started, self.inner_may_end, self.inner_ended = (asyncio.Event() for _ in "123")
        self.slot_taken, self.slot_may_be_freed = asyncio.Event(), asyncio.Event()
        self.order = []

        @remote(max_concurrent=1)
        async def outer(name: str) -> None:
            await self._bodies[name]()
            self.order.append(name)

        @remote
        async def inner(fails: bool = False) -> None:
            self.inner_started.set()
            try:
                await self.inner_may_end.wait()
            finally:
                self.inner_ended.set()
            if fails:
                raise ValueError

        @remote
        async def ping() -> None:
            pass

        self.outer, self.inner, self.ping = outer, inner, ping

    def start(self, body):
        self._bodies[body.__name__] = body
        return asyncio.create_task(self.node.run(self.outer, body.__name__))

    async def take_slot(self):
        """Let another call occupy the slot that a nested call has freed."""

        async def occupant():
            self.slot_taken.set()
            await self.slot_may_be_freed.wait()

        await self.inner_started.wait()
        self._occupant = self.start(occupant)
        await self.slot_taken.wait()

    async def free_slot(self):
        """End that call, after a function that does not wait for the slot would have gone on."""
        await self.let_tasks_run()
        self.slot_may_be_freed.set()
        await self._occupant

    async def let_tasks_run(self):
        for _ in range(3):
            await self.node.run(self.ping)


@asynccontextmanager
async def open_worker():
    async with open_memory_nodes("a@memory") as (node,), anyio.create_task_group() as tasks:
        worker = Worker(node)
        await tasks.start(node.serve, worker.outer, worker.inner, worker.ping)
        yield worker
        tasks.cancel_scope.cancel()


@pytest.mark.parametrize("ending", ["result", "error", "timeout", "cancel scope"])
@in_loop
async def test_function_goes_on_only_with_its_slot(ending):
    async with open_worker() as worker:
        limits = {}

        async def nesting():
            try:
                async with asyncio.timeout(None) as limits["timeout"]:
                    with anyio.CancelScope() as limits["scope"]:
                        await worker.node.run(worker.inner, ending == "error")
                limits["ending"] = "cancel scope" if limits["scope"].cancelled_caught else "result"
            except RemoteError:
                limits["ending"] = "error"
            except TimeoutError:
                limits["ending"] = "timeout"

        call = worker.start(nesting)
        await worker.take_slot()
        if ending == "timeout":
            limits["timeout"].reschedule(0)
        elif ending == "cancel scope":
            limits["scope"].cancel()
        else:
            worker.inner_may_end.set()
        await worker.inner_ended.wait()
        await worker.free_slot()
        await call

        assert limits["ending"] == ending
        assert worker.order == ["occupant", "nesting"]


@in_loop
async def test_timeout_during_the_wait_for_the_slot_keeps_the_limit():
    async with open_worker() as worker:
        timeout = asyncio.timeout(None)

        async def nesting():
            with pytest.raises(TimeoutError):
                async with timeout:
                    await worker.node.run(worker.inner)

        call = worker.start(nesting)
        await worker.take_slot()
        worker.inner_may_end.set()
        await worker.let_tasks_run()
        timeout.reschedule(0)
        await worker.free_slot()
        await call

        assert worker.order == ["occupant", "nesting"]


@pytest.mark.parametrize("has_result", [False, True])
@in_loop
async def test_cancelled_function_does_not_wait_for_its_slot(has_result):
    async with open_worker() as worker:
        has_ended = asyncio.Event()

        async def nesting():
            try:
                await worker.node.run(worker.inner)
            finally:
                has_ended.set()

        call = worker.start(nesting)
        await worker.take_slot()
        if has_result:
            worker.inner_may_end.set()
            await worker.let_tasks_run()
        call.cancel()
        await has_ended.wait()
        await worker.inner_ended.wait()
        await worker.free_slot()

        assert worker.order == ["occupant"]


@in_loop
async def test_holder_of_a_lock_goes_on_without_a_free_slot():
    async with open_worker() as worker:

        async def nesting():
            async with worker.node.lock("x"):
                await worker.node.run(worker.inner)

        async def other_holder():
            async with worker.node.lock("y"):
                await worker.inner_started.wait()
                await worker.start(waiting)

        async def waiting():
            worker.inner_may_end.set()
            async with worker.node.lock("x"):
                pass

        # Only the nested call of another lock's holder may take a slot that a holder has freed.
        served = remote(other_holder)
        async with anyio.create_task_group() as tasks:
            await tasks.start(worker.node.serve, served)
            await asyncio.gather(worker.start(nesting), worker.node.run(served))
            tasks.cancel_scope.cancel()

        assert sorted(worker.order) == ["nesting", "waiting"]


@in_loop
async def test_concurrent_nested_calls_get_the_slot_back_once():
    async with open_worker() as worker:

        async def nesting():
            await asyncio.gather(*(worker.node.run(worker.inner) for _ in range(3)))

        call = worker.start(nesting)
        await worker.take_slot()
        worker.inner_may_end.set()
        await worker.free_slot()
        await call

        assert worker.order == ["occupant", "nesting"]


@in_loop
async def test_nested_call_starts_no_trio_task(monkeypatch):
    async with open_worker() as worker:

        async def nesting():
            await worker.node.run(worker.ping)

        with monkeypatch.context() as patch:
            patch.delattr(GuestRun, "start")
            await worker.start(nesting)

        assert worker.order == ["nesting"]
