"""Who gets a worker's next turn, and what travels meanwhile."""

import itertools

import pytest
import trio

from tests.calls.jobs.workers import (
    ONE,
    counts,
    open_shared_worker,
    open_workers,
    results,
    sleep,
    warm_up,
)


async def run_endlessly(node, seconds):
    async with node.run_jobs("work", itertools.repeat(seconds)) as done:
        async for _job in done:
            pass


async def wait_of(function, *args):
    started_at = trio.current_time()
    await function(*args)
    return trio.current_time() - started_at


@pytest.mark.parametrize("seconds", [0.0001, 0.003, 1])
async def test_single_job_beside_endless_submitter(autojump_clock, seconds):
    async with open_shared_worker(sleep) as (boss, other, _, _, nursery):
        nursery.start_soon(run_endlessly, other, seconds)

        for _ in range(4):
            await trio.sleep(0.0173)
            assert await wait_of(boss.run_job, "work", 0) <= max(seconds, 0.005)
            assert await wait_of(boss.call, ("work", ONE), 0) <= max(seconds, 0.005)
            assert await wait_of(other.run_job, "work", 0) <= max(2 * seconds, 0.01) + 1e-9


async def test_nodes_take_turns(autojump_clock):
    order = []

    async def work(_node, label):
        order.append(label)
        await trio.sleep(1)

    async with open_shared_worker(work) as (boss, other, *_), trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(boss.call, ("work", ONE), number)
            await trio.sleep(0.01)
        await results(other, [-1, -2, -3])

    assert order[:7] == [0, -1, 1, -2, 2, -3, 3]


async def test_single_jobs_start_in_order(autojump_clock):
    order = []

    async def work(_node, number):
        order.append(number)
        await trio.sleep(1)

    async with open_shared_worker(work) as (boss, *_), trio.open_nursery() as nursery:
        for number in range(10):
            nursery.start_soon(boss.run_job, "work", number)
            await trio.sleep(0.01)

    assert order == list(range(10))


@pytest.mark.parametrize("size", [1, 100_000])
@pytest.mark.parametrize("batch", [1, 8])
async def test_idle_worker_gets_the_next_job(autojump_clock, size, batch):
    async def work(_node, job):
        seconds, _padding = job[0] if batch > 1 else job
        await trio.sleep(seconds)
        return job

    async with open_workers(work, batch=batch) as (boss, _), trio.open_nursery() as nursery:
        nursery.start_soon(boss.call, ("work", ONE), (100, None))
        await trio.sleep(1)

        for _ in range(20):
            assert await wait_of(boss.run_job, "work", (0, bytes(size))) == 0


async def test_small_jobs_spread_over_workers(autojump_clock):
    async with open_workers(sleep, max_concurrent=10) as (boss, workers):
        await results(boss, [1] * 6)
        assert [counts(node) for node in workers] == [{"done": 3}, {"done": 3}]


async def test_argument_is_sent_once(autojump_clock):
    async def work(_node, _argument):
        await trio.sleep(1)

    async with open_workers(work) as (boss, (one, _)), trio.open_nursery() as nursery:
        nursery.start_soon(results, one, range(10))
        await results(boss, [bytes(100_000)] * 20)
        assert boss.status().node.sent_bytes < 2_050_000


async def test_long_job_does_not_hold_up_its_turn(autojump_clock):
    async with open_workers(sleep) as (boss, workers):
        await warm_up(boss)

        async with boss.run_jobs("work", [0] * 50 + [100] + [0] * 50) as done:
            with trio.fail_after(0.02):
                assert [(await done.receive()).result for _ in range(100)] == [0] * 100
            assert (await done.receive()).result == 100

        assert sum(counts(node)["done"] for node in workers) == 2101
        assert not any("running" in counts(node) for node in workers)


async def test_cancelling_one_job_of_a_turn(autojump_clock):
    finished = []

    async def work(_node, number):
        if number:
            await trio.sleep(0.001)
            finished.append(number)

    async def submit(number):
        with trio.move_on_after(0.0025 if number in (3, 5) else 1):
            await boss.run_job("work", number)

    async with open_shared_worker(work) as (boss, *_):
        await warm_up(boss)
        async with trio.open_nursery() as nursery:
            for number in range(1, 8):
                nursery.start_soon(submit, number)
                await trio.sleep(1e-6)

    assert finished == [1, 2, 4, 6, 7]


async def test_threads_keep_to_the_limit():
    running = []
    most = []

    def work(number):
        running.append(number)
        most.append(len(running))
        if number % 500 == 499:
            trio.from_thread.run(trio.sleep, 0.03)
        running.remove(number)
        return number

    async with open_shared_worker(lambda _node, number: work(number)) as (boss, *_):
        assert await results(boss, range(3000)) == list(range(3000))

    assert most == [1] * 3000
