"""Jobs that submit jobs."""

import gc
from functools import partial

import pytest
import trio

from barnacle_trio import RemoteError
from barnacle_trio._calls.jobs import scheduler
from barnacle_trio._calls.jobs.queue_items import JobRequest
from tests.calls.jobs.workers import (
    counts,
    open_shared_worker,
    open_workers,
    results,
    sleep,
    warm_up,
)
from tests.support.process import until


class Gauge:
    """Records how many jobs work at the same time."""

    def __init__(self):
        self.current = 0
        self.peak = 0

    async def work(self, seconds):
        self.current += 1
        self.peak = max(self.peak, self.current)
        await trio.sleep(seconds)
        self.current -= 1


async def test_waiting_job_frees_its_slot(autojump_clock):
    async def work(node, depth):
        if not depth:
            return 1
        return sum(await results(node, [depth - 1] * 2)) + await node.run_job("work", 0)

    async with open_workers(work) as (boss, (one, two)):
        await one.connect(two.name)
        with trio.fail_after(10):
            assert await boss.run_job("work", 5) == 63


async def grow(node, depth):
    await trio.sleep(0.01)
    return 1 + await node.run_job("work", depth - 1) if depth else 0


async def grow_all(node, depths):
    return [await grow(node, depth) for depth in depths]


@pytest.mark.parametrize(
    ("work", "options"), [(grow, {"max_concurrent": 2}), (grow_all, {"batch": 4})]
)
async def test_many_jobs_wait_for_their_own_name(autojump_clock, work, options):
    async with open_workers(work, **options) as (_, (one, _two)):
        with trio.fail_after(60):
            assert await results(one, [2] * 30) == [2] * 30


@pytest.mark.parametrize("nested_name", ["work", "relay"])
@pytest.mark.parametrize("slots", [1, 2])
async def test_nested_job_under_a_lock(autojump_clock, nested_name, slots):
    gauge = Gauge()

    async def work(node, is_outer):
        if not is_outer:
            await gauge.work(0.1)
            return 1
        async with node.lock("it"):
            await gauge.work(0.1)
            return await node.run_job(nested_name, False)

    async def relay(argument):
        return await worker.run_job("work", argument)

    async with open_shared_worker(work, max_concurrent=slots) as (boss, _, worker, _, nursery):
        await nursery.start(worker.serve_jobs, "relay", relay)
        with trio.fail_after(60):
            assert await results(boss, [True] * 10) == [1] * 10

        # Every slot is free again.
        gauge.peak = 0
        await results(boss, [False] * 10)
        assert gauge.peak == slots


async def test_job_of_a_lock_holder_gets_its_slot_back(autojump_clock):
    """Another job that is ready to continue would take the slot, and wait for the lock for ever."""

    async def work(node, needs_lock):
        await node.run_job("sleep", 1 if needs_lock else 2)
        if needs_lock:
            async with node.lock("it"):
                pass

    async def hold_lock(_argument):
        await trio.sleep(0.5)
        async with worker.lock("it"):
            await worker.run_job("work", False)

    async with open_shared_worker(work) as (boss, _, worker, _, nursery):
        await nursery.start(
            partial(worker.serve_jobs, "sleep", partial(sleep, worker), max_concurrent=2)
        )
        await nursery.start(worker.serve_jobs, "hold_lock", hold_lock)

        nursery.start_soon(boss.run_job, "hold_lock", None)
        with trio.fail_after(60):
            await boss.run_job("work", True)


async def test_limit_holds_after_nested_timeout(autojump_clock):
    gauge = Gauge()

    async def work(node, _job):
        with trio.move_on_after(0.05):
            await node.run_job("nobody", 0)
        await gauge.work(1)

    async with open_shared_worker(work) as (boss, *_):
        await results(boss, range(10))

    assert gauge.peak == 1


async def test_cancelled_job_does_not_wait_for_slot(autojump_clock):
    async def work(node, seconds):
        if seconds:
            await trio.sleep(seconds)
        else:
            await node.run_job("nobody", 0)

    async with open_shared_worker(work) as (boss, other, worker, _, nursery):
        with trio.move_on_after(2):
            async with boss.run_jobs("work", [0]):
                await trio.sleep(1)
                nursery.start_soon(other.run_job, "work", 100)
                await trio.sleep_forever()

        await trio.sleep(1)
        assert counts(worker) == {"running": 1, "failed": 1}


@pytest.mark.parametrize("slots", [1, 2])
async def test_several_tasks_of_a_job_submit(autojump_clock, slots):
    async def submit(node, delay, seconds):
        await trio.sleep(delay)
        await node.run_job("work", seconds)

    async def work(node, seconds):
        if seconds:
            await trio.sleep(seconds)
            return seconds

        async with trio.open_nursery() as nursery:
            nursery.start_soon(submit, node, 0, 0.01)
            nursery.start_soon(submit, node, 0.03, 0.15)
        return seconds

    async with (
        open_workers(work, max_concurrent=slots) as (boss, nodes),
        trio.open_nursery() as others,
    ):
        for _ in range(2 * slots):
            others.start_soon(boss.run_job, "work", 0.1)
        with trio.fail_after(10):
            assert await nodes[0].run_job("work", 0) == 0


async def test_leftover_tasks_take_no_slot(autojump_clock):
    gauge = Gauge()

    async def work(node, leftovers):
        for _ in range(leftovers):
            nursery.start_soon(node.run_job, "work", 0)
        await gauge.work(0 if leftovers else 0.1)
        return "done"

    async with open_shared_worker(work) as (boss, _, worker, _, nursery):
        for _ in range(5):
            with trio.fail_after(1):
                assert await boss.run_job("work", 3) == b"done"
            await trio.sleep(1)

        assert counts(worker) == {"done": 20}


async def test_nested_job_in_a_turn_of_short_jobs(autojump_clock):
    gauge = Gauge()

    async def work(node, number):
        if number == 2:
            await node.run_job("work", 1)
        if number:
            await gauge.work(0.001)
        return number

    async with open_shared_worker(work) as (boss, *_):
        await warm_up(boss)
        assert sorted(await results(boss, [1, 2] * 20)) == [1] * 20 + [2] * 20

    assert gauge.peak == 1


async def test_suspended_jobs_are_bounded(autojump_clock, monkeypatch):
    async def work(node, is_outer):
        if is_outer:
            await node.run_job("late", None)
            await node.run_job("work", False)

    async def late(_argument):
        pass

    monkeypatch.setattr(scheduler, "SOFT_SUSPENDED_LIMIT", 5)
    async with (
        open_shared_worker(work) as (boss, _, worker, _, nursery),
        boss.run_jobs("work", [True] * 20) as done,
    ):
        await trio.sleep(1)
        assert counts(worker)["running"] == 5

        await nursery.start(worker.serve_jobs, "late", late)
        with trio.fail_after(10):
            assert len([job.result async for job in done]) == 20


async def test_nested_job_from_a_thread():
    def work(node, depth):
        return 1 + trio.from_thread.run(node.run_job, "work", depth - 1) if depth else 0

    async with open_shared_worker(work) as (boss, *_):
        assert await results(boss, [3] * 5) == [3] * 5


async def test_waiting_jobs_leave_threads_for_nested_jobs(monkeypatch):
    def work(node, _number):
        return trio.from_thread.run(node.run_job, "late", -1)

    monkeypatch.setattr("barnacle_trio._calls.jobs.worker.MAX_SUSPENDED_THREADS", 3)
    async with (
        open_shared_worker(work) as (boss, _, worker, _, nursery),
        boss.run_jobs("work", range(6)) as done,
    ):
        await until(lambda: counts(worker).get("running", 0) >= 3)
        await trio.sleep(0.2)  # Time for further jobs to start, which they must not do.
        assert counts(worker) == {"running": 3}

        await nursery.start(worker.serve_jobs, "late", abs)
        assert [job.result async for job in done] == [1] * 6


async def test_nested_submitter_does_not_keep_the_first_argument(autojump_clock):
    """The submitter's tasks inherit the context of the job that first used the submitter."""

    async def work(node, argument):
        if argument:
            await node.run_job("work", None)

    async with open_shared_worker(work) as (boss, *_):
        argument = b"the argument of the outer job"
        await boss.run_job("work", argument)
        await trio.sleep(1)

        gc.collect()
        requests = [item for item in gc.get_objects() if type(item) is JobRequest]
        assert argument not in [request.argument for request in requests]


async def test_endless_recursion_fails(autojump_clock, monkeypatch):
    async def work(node, depth):
        return await node.run_job("work", depth + 1)

    monkeypatch.setattr("barnacle_trio._calls.jobs.sessions.HARD_SUSPENDED_LIMIT", 20)
    async with open_shared_worker(work) as (boss, _, worker, _, _):
        with pytest.raises(RemoteError, match="system_limit"):
            await boss.run_job("work", 0)
        assert counts(worker) == {"failed": 20}


async def test_concurrent_waits_free_one_slot(autojump_clock):
    gauge = Gauge()

    async def work(node, fan_out):
        async with trio.open_nursery() as nursery:
            for _ in range(fan_out):
                nursery.start_soon(node.run_job, "work", 0)
        await gauge.work(1)

    async with open_shared_worker(work) as (boss, *_):
        await results(boss, [4] * 3)

    assert gauge.peak == 1
