"""More calls than the workers can run: who gets the slots, load shedding, and backpressure."""

import gc
import itertools
import math
import random
import re
import weakref
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass

import pytest
import trio

from barnacle_trio import JobTimeoutError, Overloaded, ProcessDown, current_node, remote
from barnacle_trio._calls.jobs.backpressure import MAX_PAUSE_SECONDS, MIN_WAITING_CALLS
from barnacle_trio._calls.jobs.dispatcher import FEW_WORKERS
from barnacle_trio._calls.jobs.scheduler import OVERLOAD_RUN_TIMES, Scheduler
from barnacle_trio._calls.jobs.worker import DEADLOCK_WARNING_DELAY
from barnacle_trio._node.node import runtime_of
from barnacle_trio.testing import open_memory_nodes
from tests.calls.remote.shop import CALLER, ONE, TWO, open_cluster, read
from tests.calls.remote.test_versions import open_versions

RUN_TIME = 0.1


@pytest.fixture
def started():
    return []


@pytest.fixture
def work(started):
    @remote(max_concurrent=1)
    async def work(label: int | str, seconds: float = RUN_TIME) -> int | str:
        started.append(label)
        with trio.CancelScope(shield=True):  # Like a plain function.
            await trio.sleep(seconds)
        return label

    return work


@pytest.mark.slow
@pytest.mark.parametrize("load", [1.5, 10])
async def test_one_caller_keeps_the_capacity(autojump_clock, work, load):
    rng = random.Random(1)
    finished_at = []

    async def call():
        with suppress(TimeoutError):
            await caller.run(work.options(timeout=1), 0)
            finished_at.append(trio.current_time() - start)

    async with open_cluster(work) as (caller, _), trio.open_nursery() as nursery:
        start = trio.current_time()
        while trio.current_time() < start + 10:
            nursery.start_soon(call)
            await trio.sleep(rng.expovariate(load / RUN_TIME))

    assert sum(5 < time <= 10 for time in finished_at) >= 0.95 * 5 / RUN_TIME


@pytest.mark.slow
async def test_many_callers_with_one_call_each_keep_the_capacity(autojump_clock, work, monkeypatch):
    # Under overload, chance decides whose call is the freshest.
    monkeypatch.setattr("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True)
    monkeypatch.setattr("trio._core._run._r", random.Random(1))  # The order of runnable tasks.
    rng = random.Random(1)
    successes = Counter()

    async def call_repeatedly(node):
        await node.connect(ONE)
        await trio.sleep(rng.random() / 2)
        while True:
            with suppress(TimeoutError):
                await node.run(work.options(timeout=0.5), 0)
                successes[node.name] += 1

    names = [f"web{number}@h" for number in range(20)]
    async with open_memory_nodes(ONE, *names) as (worker, *callers), trio.open_nursery() as nursery:
        await nursery.start(worker.serve, work)
        for node in callers:
            nursery.start_soon(call_repeatedly, node)
        await trio.sleep(2)
        successes.clear()
        await trio.sleep(40)
        nursery.cancel_scope.cancel()

    assert successes.total() >= 0.95 * 40 / RUN_TIME
    assert len(successes) == len(names)


async def submit_in_order(caller, work, timeouts):
    """Queue one call for each timeout, behind a call that takes 1 s."""

    async def call(label, timeout):
        with suppress(TimeoutError):
            await caller.run(work.options(timeout=timeout), label, 1 if label == "first" else 0)

    async with trio.open_nursery() as nursery:
        for label, timeout in {"first": math.inf, **timeouts}.items():
            nursery.start_soon(call, label, timeout)
            await trio.sleep(0.01)


@pytest.mark.parametrize(
    ("timeout", "cancel_after", "pause", "order"),
    [
        pytest.param(math.inf, math.inf, 1, "abcde", id="success"),
        pytest.param(9, 0.5, 1, "abcde", id="cancellation"),
        pytest.param(0.5, math.inf, 1, "dcabe", id="timeout"),
        pytest.param(0.5, math.inf, OVERLOAD_RUN_TIMES, "abcde", id="timeout long ago"),
    ],
)
async def test_calls_give_way_to_fresher_ones_only_after_a_timeout(
    autojump_clock, work, started, timeout, cancel_after, pause, order
):
    async with open_cluster(work) as (caller, _):
        with suppress(TimeoutError), trio.move_on_after(cancel_after):
            await caller.run(work.options(timeout=timeout), "earlier", 1)
        await trio.sleep(pause)
        timeouts = {"a": 2, "b": math.inf, "c": 2.5, "d": 60, "e": math.inf}
        await submit_in_order(caller, work, timeouts)
    assert started == ["earlier", "first", *order]


async def test_reconnected_worker_learns_the_deadline_again(autojump_clock, work, monkeypatch):
    deadlines = []
    set_deadline = Scheduler.set_deadline

    def record(scheduler, reservation, deadline):
        deadlines.append(deadline)
        set_deadline(scheduler, reservation, deadline)

    monkeypatch.setattr(Scheduler, "set_deadline", record)
    async with open_cluster(work) as (caller, worker), trio.open_nursery() as nursery:
        nursery.start_soon(worker.run, work, "busy", 9)
        await trio.sleep(0.1)
        nursery.start_soon(caller.run, work.options(timeout=60), "waiting")
        await trio.sleep(0.1)

        deadlines.clear()
        await caller.disconnect(ONE)
        await caller.connect(ONE)
        await trio.sleep(0.3)
        assert any(deadline < math.inf for deadline in deadlines)


async def test_call_that_arrives_after_its_deadline_shows_overload(autojump_clock, work, started):
    async with open_cluster(work) as (caller, _):
        await submit_in_order(caller, work, {"late": 1.05, "short": 2, "fresh": 60})
    assert started == ["first", "late", "fresh", "short"]


@pytest.mark.parametrize(("workers", "at_first"), [(FEW_WORKERS, FEW_WORKERS), (12, 2)])
async def test_reservations_grow_with_the_wait_and_end_with_it(
    autojump_clock, work, monkeypatch, workers, at_first
):
    demands = {}
    reserve = Scheduler.reserve

    def record(scheduler, reservation, demand):
        demands[scheduler] = demand
        reserve(scheduler, reservation, demand)

    monkeypatch.setattr(Scheduler, "reserve", record)
    names = [f"w{number}@h" for number in range(workers)]
    async with open_cluster(work, workers=names) as (caller, *_), trio.open_nursery() as nursery:
        for _ in range(workers):
            nursery.start_soon(caller.run, work, "busy", 9)
        await trio.sleep(1)

        counts = []
        with trio.CancelScope() as waiting:
            async with trio.open_nursery() as calls:
                calls.start_soon(caller.run, work, "waiting")
                for pause in (0.001, 0.1):
                    await trio.sleep(pause)
                    counts.append(sum(demands.values()))
                waiting.cancel()
        await trio.sleep(0.001)
        assert [*counts, sum(demands.values())] == [at_first, workers, 0]


async def test_run_many_keeps_its_order(autojump_clock, work, started):
    async with (
        open_cluster(work) as (caller, _),
        caller.run_many(work.options(timeout=1.5 * RUN_TIME), range(20)) as done,
    ):
        assert [job.result async for job in done] == started == list(range(20))


async def test_start_timeout_sheds_a_waiting_call(autojump_clock, work, started):
    async with open_cluster(work) as (caller, _), trio.open_nursery() as nursery:
        nursery.start_soon(caller.run, work.options(start_timeout=0.5), "taken", 2)
        await trio.sleep(0.1)

        start = trio.current_time()
        with pytest.raises(Overloaded, match=r"no worker has started work\(\) within 0.5 s$"):
            await caller.run(work.options(start_timeout=0.5, timeout=9), "shed")
        assert trio.current_time() - start == pytest.approx(0.5)
        await trio.sleep(10)

    assert started == ["taken"]
    assert issubclass(Overloaded, TimeoutError)


@dataclass
class Upload:
    data: bytes


@pytest.mark.parametrize("option", ["timeout", "start_timeout"])
async def test_overdue_call_frees_its_argument_at_once(autojump_clock, work, option):
    @remote
    async def store(upload: Upload) -> None: ...

    upload = Upload(b"data")
    reference = weakref.ref(upload)
    async with open_cluster(work) as (caller, _):
        gc.disable()
        try:
            with pytest.raises(JobTimeoutError):
                await caller.run(store.options(**{option: 0.5}), upload)
            del upload
            assert reference() is None
        finally:
            gc.enable()


async def test_start_timeout_explains_a_missing_worker(autojump_clock, work):
    async with open_versions(work) as (caller, (worker,), network):
        await caller.disconnect(worker.name)
        with pytest.raises(Overloaded, match="no connected node serves it"):
            await caller.run(work.options(start_timeout=0.5), 0)

        network.cut(CALLER, worker.name)
        with pytest.raises(Overloaded, match="w0@h is not connected"):
            await caller.run(work.options(start_timeout=0.5, node=worker.name), 0)


@pytest.mark.parametrize("is_busy", [False, True])
async def test_call_that_a_worker_holds_is_shed_only_if_returned(
    autojump_clock, work, started, is_busy
):
    async def heal():
        await trio.sleep(2)
        network.heal(CALLER, worker.name)

    async with open_versions(work) as (caller, (worker,), network), trio.open_nursery() as nursery:
        await caller.run(work, "first")
        if is_busy:
            nursery.start_soon(worker.run, work, "local", 3)
        network.cut(CALLER, worker.name)
        nursery.start_soon(heal)

        start = trio.current_time()
        with suppress(Overloaded):
            await caller.run(work.options(start_timeout=0.5), "offered")
        assert 1.9 < trio.current_time() - start < 2.9
        await trio.sleep(5)

    assert ("offered" in started) is not is_busy


@pytest.mark.parametrize(("retries", "error"), [(0, ProcessDown), (1, JobTimeoutError)])
async def test_lost_call_is_never_shed(autojump_clock, work, retries, error):
    async def disconnect():
        await trio.sleep(0.1)
        await worker.disconnect(CALLER)

    async with open_cluster(work) as (caller, worker), trio.open_nursery() as nursery:
        nursery.start_soon(disconnect)
        with pytest.raises(error) as caught:
            await caller.run(work.options(start_timeout=0.5, timeout=9, retries=retries), 0, 1)
    assert not isinstance(caught.value, Overloaded)


async def test_lost_stream_is_never_shed(autojump_clock):
    @remote
    async def late_item() -> AsyncIterator[int]:
        await trio.sleep(1)
        yield 1

    async def disconnect():
        await trio.sleep(0.1)
        await worker.disconnect(CALLER)

    async with open_cluster(late_item) as (caller, worker), trio.open_nursery() as nursery:
        nursery.start_soon(disconnect)
        with pytest.raises(JobTimeoutError) as caught:
            await read(caller, late_item.options(start_timeout=0.5, timeout=9, retries=1))
    assert not isinstance(caught.value, Overloaded)


async def test_run_many_sheds_only_behind_other_callers(autojump_clock, work, started):
    async def outcomes():
        async with caller.run_many(work.options(start_timeout=RUN_TIME / 2), range(5)) as done:
            return {type(job._error) async for job in done}

    async with open_cluster(work) as (caller, worker), trio.open_nursery() as nursery:
        assert await outcomes() == {type(None)}

        started.clear()
        nursery.start_soon(worker.run, work, "local", 5)
        await trio.sleep(0.01)
        assert await outcomes() == {Overloaded}
    assert started == ["local"]


def test_start_timeout_is_validated(work):
    with pytest.raises(ValueError, match="start_timeout"):
        work.options(start_timeout=0)


@remote(max_concurrent=2)
async def outer(label: int) -> int:
    raise NotImplementedError


async def run_nested(work, calls, *, seconds, until, model_serves=True):
    """Call `outer`, which calls ``work`` on another node. Return how many calls were open."""
    counts = [0]

    async def call_work(label):
        counts.append(counts[-1] + 1)
        await current_node().run(work, label, seconds)
        counts.append(counts[-1] - 1)
        return label

    async with (
        open_cluster(outer.implement(call_work)) as (caller, _),
        trio.open_nursery() as nursery,
    ):
        if model_serves:
            await nursery.start(caller.serve, work)
        for label in range(calls):
            nursery.start_soon(caller.run, outer, label)
        await trio.sleep(until)
        seen = counts.copy()
        nursery.cancel_scope.cancel()
    return seen


async def test_backpressure_passes_through_nested_calls(autojump_clock, work, started):
    counts = await run_nested(work, 100, seconds=RUN_TIME, until=100 * RUN_TIME + 0.05)

    assert counts[-1] == 0
    assert len(started) == 100
    assert MIN_WAITING_CALLS < max(counts) <= MIN_WAITING_CALLS + 4


async def test_paused_function_admits_one_call_a_second(autojump_clock, work):
    before = max(await run_nested(work, 100, seconds=60, until=MAX_PAUSE_SECONDS / 2))
    later = max(await run_nested(work, 100, seconds=60, until=5.5 * MAX_PAUSE_SECONDS))
    assert later == before + 5


async def test_calls_without_any_worker_cause_no_backpressure(autojump_clock, work):
    assert max(await run_nested(work, 50, seconds=0, until=0.5, model_serves=False)) == 50


async def test_nested_calls_have_the_deadline_of_their_caller(autojump_clock, work, started):
    async def call_work(label):
        return await current_node().run(work, label, 1)

    async def call(label, timeout):
        with suppress(TimeoutError):
            await caller.run(outer.options(timeout=timeout), label)

    async with open_cluster(outer.implement(call_work), work) as (caller, _):
        await call(0, 0.5)  # The worker is now overloaded.
        await trio.sleep(1)
        async with trio.open_nursery() as nursery:
            for label, timeout in [(1, 9), (2, 1.5), (3, 9)]:
                nursery.start_soon(call, label, timeout)
                await trio.sleep(0.01)
    assert started == [0, 1, 3]


async def test_nested_call_that_outlives_its_caller_does_not_starve(autojump_clock, work, started):
    async def clean_up(label):
        with trio.CancelScope(shield=True):
            await current_node().run(work, "clean-up")

    async def call(function):
        with suppress(TimeoutError):
            await caller.run(function, 0)

    async with (
        open_cluster(outer.implement(clean_up), work) as (caller, _),
        trio.open_nursery() as nursery,
    ):
        for number in range(90):
            nursery.start_soon(call, work.options(timeout=5 * RUN_TIME))
            if number == 40:
                nursery.start_soon(call, outer.options(timeout=RUN_TIME / 10))
            await trio.sleep(RUN_TIME / 3)
        started_under_overload = started.copy()
        await trio.sleep(1)
    assert "clean-up" in started_under_overload


async def test_pool_around_a_nested_call_does_not_deadlock(autojump_clock, work):
    pool = trio.Semaphore(2)
    running = []

    @remote(max_concurrent=5)
    async def order(label: int) -> int:
        running.append(1)
        await trio.sleep(2 * MAX_PAUSE_SECONDS if label < 5 else 0)
        async with pool:
            running.append(-1)
            await current_node().run(work, label)
            running.append(1)
        running.append(-1)
        return label

    async with open_cluster(order, work) as (caller, _):
        with trio.fail_after(DEADLOCK_WARNING_DELAY):
            async with caller.run_many(order, range(20)) as done:
                assert sorted([job.result async for job in done]) == list(range(20))
    assert max(itertools.accumulate(running)) == 5


async def test_slot_for_resuming_calls_is_kept_for_a_second(autojump_clock, work):
    is_open = trio.Event()

    async def gate(label):
        if label == 0:
            await current_node().run(work, label, 60)
        elif label == 1:
            await is_open.wait()
        is_open.set()
        return label

    async with (
        open_cluster(outer.implement(gate), work) as (caller, _),
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(caller.run, outer, 1)
        nursery.start_soon(caller.run, outer, 0)
        await trio.sleep(0.01)
        start = trio.current_time()
        await caller.run(outer, 2)
        assert trio.current_time() - start == pytest.approx(MAX_PAUSE_SECONDS, abs=0.02)


async def test_deadlock_for_the_only_slot_is_logged_once(autojump_clock, work, caplog):
    lock = trio.Lock()

    @remote(max_concurrent=1)
    async def order(label: int) -> int | str:
        async with lock:
            return await current_node().run(work, label)

    async with open_cluster(order, work) as (caller, _):
        with trio.move_on_after(3.5 * DEADLOCK_WARNING_DELAY):
            async with caller.run_many(order, range(2)) as done:
                await anext(done)

    (message,) = [message for message in caplog.messages if "deadlocked" in message]
    waiting_line, holding_line = map(int, re.findall(r"test_overload.py:(\d+)", message))
    assert waiting_line == holding_line + 1
    assert "raise max_concurrent" in message


@pytest.mark.slow
async def test_drain_of_a_function_with_slower_nested_calls_loses_none(autojump_clock, work):
    async def call_work(label):
        return await current_node().run(work, label)

    async def drain():
        await trio.sleep(1)
        await one.drain(grace=5)

    async with (
        open_cluster(outer.implement(call_work), workers=(ONE, TWO)) as (caller, one, _),
        trio.open_nursery() as nursery,
    ):
        await nursery.start(caller.serve, work)
        nursery.start_soon(drain)
        async with caller.run_many(outer, range(200)) as done:
            assert sorted([job.result async for job in done]) == list(range(200))
        nursery.cancel_scope.cancel()


async def test_local_call_that_a_leaving_node_interrupts_is_lost(autojump_clock):
    async def lose_lock(label):
        runtime_of(current_node()).processes.work.refuse()  # As at the end of a drain.
        raise trio.ClosedResourceError("the lock was lost, because this node was closed")

    async with open_cluster(outer.implement(lose_lock)) as (_, worker):
        with pytest.raises(ProcessDown):
            await worker.run(outer, 0)
