"""Workers with ``batch=``."""

import pytest
import trio

from barnacle_trio import RemoteError
from tests.calls.jobs.workers import ONE, counts, open_shared_worker, open_workers, results


class Recorder:
    """A batch function that records its batches, and takes a second for each."""

    def __init__(self):
        self.batches = []

    async def run(self, _node, numbers):
        self.batches.append(numbers)
        await trio.sleep(1)
        if -1 in numbers:
            raise ValueError("a bad item")
        return [2 * number for number in numbers]


async def outcomes(node, arguments, **options):
    """Return each job's result or the text of its error, by argument."""
    found = {}
    async with node.run_jobs("work", arguments, **options) as done:
        async for job in done:
            try:
                found[job.argument] = job.result
            except RemoteError as error:
                found[job.argument] = str(error)
    return found


async def test_waiting_jobs_fill_batches(autojump_clock):
    recorder = Recorder()
    async with open_workers(recorder.run, batch=8) as (boss, _):
        assert sorted(await results(boss, range(64))) == list(range(0, 128, 2))

    assert max(map(len, recorder.batches)) == 8
    assert len(recorder.batches) <= 10


async def test_submitters_share_a_batch(autojump_clock):
    recorder = Recorder()
    async with (
        open_shared_worker(recorder.run, batch=4) as (boss, other, worker, pid, _),
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(boss.run_job, "work", 0)
        await trio.sleep(0.5)
        nursery.start_soon(boss.run_job, "work", 1)
        nursery.start_soon(other.run_job, "work", 2)
        nursery.start_soon(other.call, ("work", ONE), 3)
        nursery.start_soon(boss.call, pid, 4)

        await trio.sleep(1)
        assert counts(worker) == {"running": 4, "done": 1}

    assert [sorted(batch) for batch in recorder.batches] == [[0], [1, 2, 3, 4]]


async def test_batch_size_is_never_exceeded(autojump_clock):
    recorder = Recorder()
    async with (
        open_shared_worker(recorder.run, batch=4) as (boss, other, *_),
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(results, other, range(20))
        for number in range(20):
            nursery.start_soon(boss.call, ("work", ONE), number)

    assert max(map(len, recorder.batches)) == 4


async def test_large_arguments_are_batched(autojump_clock):
    async def work(_node, arguments):
        await trio.sleep(1)
        return [len(arguments)] * len(arguments)

    async with open_shared_worker(work, batch=4) as (boss, *_):
        assert max(await results(boss, [bytes(100_000)] * 12)) == 4


async def test_bad_item_fails_only_its_job(autojump_clock):
    async def work(_node, numbers):
        special = {2: KeyError("fig"), 3: object(), 4: RemoteError("error", 404)}
        return [special.get(number, number) for number in numbers]

    async with open_shared_worker(work, batch=8) as (boss, *_):
        found = await outcomes(boss, range(6))

    assert [found[0], found[1], found[5]] == [0, 1, 5]
    assert "KeyError: 'fig'" in found[2]
    assert "EncodeError" in found[3]
    assert "404" in found[4]


async def test_exception_fails_the_whole_batch(autojump_clock):
    recorder = Recorder()
    async with open_shared_worker(recorder.run, batch=8) as (boss, *_):
        found = await outcomes(boss, [0, 1, -1, 2])

    [batch] = [batch for batch in recorder.batches if -1 in batch]
    assert len(batch) > 1
    assert all("a bad item" in found[number] for number in batch)


async def test_retries_run_singly(autojump_clock):
    recorder = Recorder()
    async with open_shared_worker(recorder.run, batch=8) as (boss, other, worker, _, _):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(outcomes, other, range(100, 150))
            found = await outcomes(boss, [0, 1, -1, 2], retries=1)
        assert "running" not in counts(worker)

    assert "a bad item" in found.pop(-1)
    assert found == {0: 0, 1: 2, 2: 4}
    assert [-1] in recorder.batches


async def test_exception_keeps_its_text(autojump_clock, caplog):
    class UncopyableError(Exception):
        def __new__(cls, *, code):
            return super().__new__(cls)

        def __init__(self, *, code):
            super().__init__(f"code {code}")

    async def work(_node, numbers):
        if 1 in numbers:
            b"\xff".decode()
        raise UncopyableError(code=7)

    async with open_shared_worker(work, batch=8) as (boss, *_):
        with pytest.raises(RemoteError, match="can't decode byte 0xff"):
            await boss.run_job("work", 1)
        with pytest.raises(RemoteError, match="UncopyableError: code 7"):
            await boss.run_job("work", 2)

    assert caplog.text.count("in work") == 2


@pytest.mark.parametrize("returned", [[], [1, 2], (1,), None])
async def test_result_must_be_a_matching_list(autojump_clock, returned):
    async def work(_node, _numbers):
        return returned

    async with open_shared_worker(work, batch=8) as (boss, *_):
        with pytest.raises(RemoteError, match="a list with a result for each argument"):
            await boss.run_job("work", 1)


async def test_cancelled_job_is_left_out(autojump_clock):
    recorder = Recorder()
    async with open_shared_worker(recorder.run, batch=4) as (boss, _, _, _, nursery):
        nursery.start_soon(boss.run_job, "work", 0)
        await trio.sleep(0.1)
        with trio.move_on_after(0.1):
            await boss.run_job("work", 1)
        with trio.move_on_after(0.1):
            await boss.call(("work", ONE), 2)
        await boss.run_job("work", 3)

    assert recorder.batches == [[0], [3]]


@pytest.mark.parametrize(("timeouts", "ends_at"), [((2, 3), 3), ((2, 20), 11)])
async def test_batch_is_cancelled_with_last_job(autojump_clock, timeouts, ends_at):
    ended = []

    async def work(_node, seconds):
        try:
            await trio.sleep(max(seconds))
            return seconds
        finally:
            ended.append(trio.current_time() - started_at)

    async def submit(seconds):
        with trio.move_on_at(started_at + seconds):
            await boss.run_job("work", 10)

    async with open_shared_worker(work, batch=4) as (boss, _, _, _, nursery):
        started_at = trio.current_time()
        nursery.start_soon(boss.run_job, "work", 1)
        await trio.sleep(0.1)
        for seconds in timeouts:
            nursery.start_soon(submit, seconds)
        await trio.sleep(30)

    assert ended == [1, ends_at]
