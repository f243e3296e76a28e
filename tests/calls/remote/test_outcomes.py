"""A call gets its own outcome, which tells the truth about whether and how often it has run."""

from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
import trio

from barnacle_trio import (
    NotServedError,
    ProcessDown,
    RemoteError,
    blocking,
    current_node,
    epmd,
    open_node,
    remote,
)
from barnacle_trio._execution.executor import CANCELLED
from tests.calls.remote.shop import CALLER, ONE, TWO, nap, open_cluster, tokens
from tests.execution.test_process_series import Script
from tests.support.beam import COOKIE, unique


async def test_invalid_argument_does_not_move_results_of_batch(autojump_clock):
    @remote
    def double(value: int) -> int: ...

    @remote(name="double")
    def untyped(value): ...

    async def double_all(values):
        batches.append(values)
        await trio.sleep(10)
        return [2 * value for value in values]

    async def call(value):
        with suppress(RemoteError):
            results[value] = await caller.run(untyped, value)

    batches = []
    results = {}
    async with (
        open_cluster(double.implement(double_all, batch=8)) as (caller, _worker),
        trio.open_nursery() as nursery,
    ):
        # The first call keeps the worker busy until all the others wait, so they form one batch.
        for value in (0, 1, "x", 2, 3):
            nursery.start_soon(call, value)
            await trio.sleep(1)

    assert batches == [[0], [1, 2, 3]]
    assert results == {0: 0, 1: 2, 2: 4, 3: 6}


async def test_lost_call_that_busy_worker_returns_is_not_overloaded(autojump_clock):
    @remote(max_concurrent=1)
    async def work(seconds: float) -> None:
        used.append(current_node())
        await trio.sleep(seconds)

    async def occupy_one_worker_and_disconnect_other():
        await trio.sleep(2)
        lost = used[-1]
        (other,) = set(workers) - {lost}
        nursery.start_soon(other.run, work.options(node=other.name), 10)  # It still seems idle.
        await trio.sleep(1)
        await lost.disconnect(CALLER)

    used = []
    async with open_cluster(work, workers=(ONE, TWO)) as (caller, *workers):
        async with trio.open_nursery() as nursery:
            for _ in workers:  # Only a worker that has replied gets a call without a grant.
                nursery.start_soon(caller.run, work, 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(occupy_one_worker_and_disconnect_other)
            await caller.run(work.options(start_timeout=1, retries=1), 5)
    assert len(used) == 5


async def test_lost_call_that_finds_no_worker_reports_its_loss(autojump_clock):
    async def serve_briefly(task_status):
        with trio.move_on_after(1):
            await worker.serve(nap, task_status=task_status)

    async with open_cluster(tokens) as (caller, worker), trio.open_nursery() as nursery:
        await nursery.start(serve_briefly)
        with pytest.raises(ProcessDown) as raised:
            await caller.run(nap.options(node=ONE, retries=1), 5)
    assert not isinstance(raised.value, NotServedError)


@pytest.mark.parametrize(("first_item_after", "expected_starts"), [(0, 1), (60, 3)])
async def test_stream_starts_again_only_within_retries_and_before_first_item(
    autojump_clock, first_item_after, expected_starts
):
    @remote
    async def slow() -> AsyncIterator[int]:
        starts.append(trio.current_time())
        await trio.sleep(first_item_after)
        yield 1
        await trio.sleep_forever()

    async def disconnect_often():
        while True:
            await trio.sleep(5)
            await worker.disconnect(CALLER)
            await caller.connect(ONE)

    async def read_slowly():
        async with caller.stream(slow.options(retries=2)) as items:
            async for _item in items:
                await trio.sleep(20)

    starts = []
    async with open_cluster(slow) as (caller, worker), trio.open_nursery() as nursery:
        nursery.start_soon(disconnect_often)
        with pytest.raises(ProcessDown):
            await read_slowly()
        nursery.cancel_scope.cancel()
    assert len(starts) == expected_starts


@pytest.mark.parametrize("passes", range(3, 9))
async def test_own_call_that_loses_its_lock_to_drain_is_lost(autojump_clock, passes):
    @remote
    async def locked(seconds: float) -> None:
        async with current_node().lock("lock"):
            await trio.sleep(seconds)

    async with open_cluster(locked) as (_caller, worker), trio.open_nursery() as nursery:
        await worker.run(locked, 0)
        nursery.start_soon(worker.drain, 10)  # It finds the node idle.
        for _ in range(passes):
            await trio.lowlevel.checkpoint()
        with suppress(ProcessDown, trio.ClosedResourceError):  # But not `RemoteError`.
            await worker.run(locked, 1)


async def test_cancelled_calls_do_not_make_function_seem_quick(autojump_clock):
    @remote(max_concurrent=1)
    async def work(label: str) -> None:
        started.append(label)
        await trio.sleep(1)

    async def call(label, timeout):
        with suppress(TimeoutError):
            await caller.run(work.options(timeout=timeout), label)

    started = []
    async with open_cluster(work) as (caller, _worker):
        await caller.run(work, "complete")
        for _ in range(50):
            with trio.move_on_after(0.01):
                await caller.run(work, "cancelled")

        started.clear()
        async with trio.open_nursery() as nursery:
            for label, timeout in [("times out", 0.1), ("hopeless", 0.7), ("fresh", 5)]:
                nursery.start_soon(call, label, timeout)
                await trio.sleep(0.01)
    assert started == ["times out", "fresh"]


async def test_call_does_not_run_after_cluster_unreachable():
    @remote
    async def record(text: str) -> None:
        seen.append(text)

    def call_until_connected(text):
        while True:
            try:
                return client.run(record, text)
            except blocking.ClusterUnreachable:
                pass

    seen, name = [], unique("late")
    with blocking.Client(epmd([name]), cookie=COOKIE, connect_timeout=0.1) as client:
        with pytest.raises(blocking.ClusterUnreachable):
            await trio.to_thread.run_sync(client.run, record, "given up")

        async with open_node(name, cookie=COOKIE) as worker, trio.open_nursery() as nursery:
            await nursery.start(worker.serve, record)
            await trio.to_thread.run_sync(call_until_connected, "later")
            nursery.cancel_scope.cancel()
    assert seen == ["later"]


async def test_cancelled_call_does_not_go_to_process_with_others(nursery, tmp_path):
    script = Script(nursery, tmp_path)
    script.submit(*"abcd").cancel(2)

    assert await script.wait_for(4) == ["A", "B", CANCELLED, "D"]
    assert script.started == ["a", "b", "d"]
