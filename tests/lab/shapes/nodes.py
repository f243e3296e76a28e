"""Runs the calls of a shape on real nodes, which are connected in memory."""

import math
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, contextmanager, nullcontext
from unittest import mock

import trio

from barnacle_trio import Node, RemoteError, RemoteFunction, current_node, remote
from barnacle_trio._calls.jobs.endpoint import Endpoint
from tests.lab.calls.network import Network
from tests.lab.shapes.model import Call, Outcome, Shape, Traffic

# Seconds between the start of the workers and that of the calls.
START_DELAY = 1


@remote
async def work(number: int) -> int: ...


@remote
async def front(number: int) -> int: ...


@remote
async def items(number: int) -> AsyncIterator[int]:
    yield number


def implement_work(shape: Shape, calls: list[Call], worker: int) -> RemoteFunction:
    repaired_at = trio.current_time() + START_DELAY + shape.broken_until.get(worker, -math.inf)

    async def run_batch(numbers):
        if trio.current_time() < repaired_at:
            raise OSError("no space left on device")
        with trio.CancelScope(shield=shape.is_plain):
            await trio.sleep(shape.run_time([calls[number] for number in numbers], worker))
        if any(calls[number].is_bad_input for number in numbers):
            raise ValueError("bad input")
        return numbers

    async def run_one(number):
        await run_batch([number])
        return number

    async def generate(number):
        yield await run_one(number)

    if shape.batch:
        return work.implement(run_batch, batch=shape.batch, max_concurrent=shape.slots)
    if shape.is_stream:
        return items.implement(generate, max_concurrent=shape.slots)
    return work.implement(run_one, max_concurrent=shape.slots)


def implement_front(shape: Shape) -> RemoteFunction:
    pool = trio.Semaphore(shape.pool) if shape.pool else nullcontext()

    async def forward(number):
        async with pool:
            return await current_node().run(work, number)

    return front.implement(forward)


class Load:
    """Makes the calls at their times, and records their outcomes."""

    def __init__(self, shape: Shape, calls: list[Call], callers: list[Node]) -> None:
        self.shape, self.calls, self.callers = shape, calls, callers
        self.outcomes: dict[int, Outcome] = {}
        self.start = trio.current_time()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for traffic in self.shape.traffic:
                for caller in traffic.callers:
                    own = [c for c in self.calls if c.traffic is traffic and c.caller == caller]
                    submit = self._run_many if traffic.uses_run_many else self._run_each
                    nursery.start_soon(submit, self.callers[caller], self._function(traffic), own)

    def _function(self, traffic: Traffic) -> RemoteFunction:
        function = front if self.shape.is_nested else items if self.shape.is_stream else work
        return function.options(timeout=traffic.timeout, start_timeout=traffic.start_timeout)

    async def _numbers(self, calls: list[Call]) -> AsyncIterator[int]:
        for call in calls:
            await trio.sleep_until(self.start + call.at)
            yield call.number

    async def _run_many(self, node: Node, function: RemoteFunction, calls: list[Call]) -> None:
        async with node.run_many(function, self._numbers(calls)) as done:
            async for job in done:
                with self._recording(job.argument):
                    assert job.result == job.argument

    async def _run_each(self, node: Node, function: RemoteFunction, calls: list[Call]) -> None:
        async with trio.open_nursery() as nursery:
            async for number in self._numbers(calls):
                nursery.start_soon(self._run_one, node, function, number)

    async def _run_one(self, node: Node, function: RemoteFunction, number: int) -> None:
        with self._recording(number):
            if self.shape.is_stream:
                async with node.stream(function, number) as stream:
                    assert [item async for item in stream] == [number]
            else:
                assert await node.run(function, number) == number

    @contextmanager
    def _recording(self, number: int) -> Iterator[None]:
        is_ok = True
        try:
            yield
        except TimeoutError:
            is_ok = False
        except RemoteError as error:
            if error.type_name not in ("OSError", "ValueError"):
                raise
            is_ok = self.calls[number].is_bad_input
        self.outcomes[number] = Outcome(is_ok, trio.current_time() - self.start)


async def run_on_nodes(shape: Shape, calls: list[Call]) -> tuple[dict[int, Outcome], float]:
    """Return the calls' outcomes, and the messages for each call after the warm-up."""
    network = Network(shape.latency)
    messages = 0
    send = Endpoint.send

    def send_and_count(*args):
        nonlocal messages
        messages += trio.current_time() >= load.start + shape.warm_up
        send(*args)

    async with AsyncExitStack() as stack:

        async def open_nodes(role: str, count: int) -> list[Node]:
            names = [f"{role}{number}@memory" for number in range(count)]
            return [await stack.enter_async_context(network.open_node(name)) for name in names]

        workers = await open_nodes("worker", shape.workers)
        fronts = await open_nodes("front", int(shape.is_nested))
        callers = await open_nodes("caller", 1 + max(max(t.callers) for t in shape.traffic))

        async with trio.open_nursery() as serving:
            for number, worker in enumerate(workers):
                await serving.start(worker.serve, implement_work(shape, calls, number))
                for caller in fronts or callers:
                    await caller.connect(worker.name)
            for node in fronts:
                await serving.start(node.serve, implement_front(shape))
                for caller in callers:
                    await caller.connect(node.name)
            await trio.sleep(START_DELAY)

            load = Load(shape, calls, callers)
            with mock.patch.object(Endpoint, "send", send_and_count):
                await load.run()
            serving.cancel_scope.cancel()

    return load.outcomes, messages / sum(call.at >= shape.warm_up for call in calls)
