"""Callers avoid a worker that keeps failing. ``tests.lab shapes`` has the figures under load."""

import logging
import math
import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from unittest.mock import Mock

import pytest
import trio

from barnacle_trio import RemoteError, remote
from barnacle_trio._calls.jobs.avoidance import MAX_TRIAL_INTERVAL, Avoidance
from tests.calls.remote.shop import read
from tests.calls.remote.test_versions import named, open_versions, version

FIRST, SECOND = "w0@h", "w1@h"
BAD_INPUT = -1
# Enough calls for the first two trials of a broken worker, and too few for the third.
FEW_CALLS = 25


@pytest.fixture(autouse=True)
def _seed_choice_of_worker(monkeypatch):
    """A caller chooses among idle workers at random, which can delay a trial that is due."""
    monkeypatch.setattr("barnacle_trio._calls.jobs.roster.random", random.Random(0))


@remote(raises=KeyError)
async def work(seconds: float) -> None: ...


@remote(raises=KeyError)
async def items(seconds: float) -> AsyncIterator[None]:
    yield


class Worker:
    """Counts its calls, and raises ``error`` in each."""

    def __init__(self, error=None):
        self.error = error
        self.calls = 0

    async def work(self, seconds):
        self.calls += 1
        if self.error or seconds == BAD_INPUT:
            raise self.error or ValueError
        await trio.sleep(seconds)

    async def batch(self, seconds):
        return [await self.work(each) for each in seconds]

    async def items(self, seconds):
        yield await self.work(seconds)
        yield

    def implement(self, kind):
        if kind == "batch":
            return work.implement(self.batch, batch=8, max_concurrent=1)
        if kind.endswith("stream"):
            return items.implement(self.items, max_concurrent=1)
        return work.implement(self.work, max_concurrent=1)


@asynccontextmanager
async def open_workers(*workers, kind="call"):
    async with open_versions(*(worker.implement(kind) for worker in workers)) as opened:
        yield opened


async def call_once(caller, kind, seconds, **options):
    if kind == "stream":
        await read(caller, items.options(**options), seconds)
    elif kind == "unfinished stream":
        async with caller.stream(items.options(**options), seconds) as stream:
            await anext(stream)
    else:
        await caller.run(work.options(**options), seconds)


async def call_repeatedly(caller, count, *, kind="call", seconds=0.01, **options):
    """Make one call at a time, and return how many have failed."""
    failures = 0
    for _ in range(count):
        try:
            await call_once(caller, kind, seconds, **options)
        except RemoteError, KeyError, TimeoutError:
            failures += 1
        await trio.sleep(0.01)
    return failures


async def call_until_avoided(caller, broken, kind="call"):
    while broken.calls < 3:
        await call_repeatedly(caller, 1, kind=kind)


def messages(caplog):
    return [(r.levelname, r.getMessage()) for r in caplog.records if "avoiding" in r.getMessage()]


@pytest.mark.parametrize("kind", ["call", "batch", "stream", "unfinished stream"])
async def test_broken_worker_gets_trials_until_one_succeeds(autojump_clock, kind):
    broken = Worker(OSError)
    async with open_workers(broken, Worker(), kind=kind) as (caller, *_):
        await call_until_avoided(caller, broken, kind)
        assert await call_repeatedly(caller, FEW_CALLS, kind=kind) == 2
        assert await call_repeatedly(caller, FEW_CALLS, kind=kind) == 0

        broken.error = None
        assert await call_repeatedly(caller, 5 * FEW_CALLS, kind=kind) == 0
        assert broken.calls > 15


@pytest.mark.slow
@pytest.mark.parametrize("broken", [1, 3])
async def test_share_of_trials_is_bounded(autojump_clock, broken):
    async with open_workers(*(Worker(OSError) for _ in range(broken)), Worker()) as (caller, *_):
        await call_repeatedly(caller, 3 * MAX_TRIAL_INTERVAL)
        assert await call_repeatedly(caller, 3 * MAX_TRIAL_INTERVAL) in (2, 3)


async def test_recovery_of_one_worker_gives_the_avoided_one_a_trial(autojump_clock):
    first, second = Worker(OSError), Worker()
    async with open_workers(first, second) as (caller, *_):
        await call_repeatedly(caller, 4 * FEW_CALLS)  # The next trial is now far away.
        second.error = OSError
        await call_repeatedly(caller, 4)

        first.error = second.error = None
        first.calls = 0
        await call_repeatedly(caller, 10)
        assert first.calls


def test_worker_that_fails_at_random_causes_few_trials():
    chance = random.Random(1)
    broken, unreliable = (Mock(failures_in_a_row=0, failure_share=0) for _ in range(2))
    avoidance = Avoidance({1: unreliable}, Mock(abandoned=0), on_change=Mock())
    for _ in range(3):
        avoidance.record_result(broken, has_failed=True)

    trials = 0
    for attempt in range(10_000):
        avoidance.calls_added += 1
        if avoidance.awaits_trial(broken):
            avoidance.record_result(unreliable, has_failed=chance.random() < 0.7)
        else:
            avoidance.record_attempt(broken, attempt)
            trials += 1
    assert 50 < trials < 200  # Of 10,000 calls, about 700 are a success after four failures.


async def test_finite_run_many_gives_few_calls_to_a_broken_worker(autojump_clock):
    broken, healthy = Worker(OSError), Worker()
    async with (
        open_workers(broken, healthy) as (caller, *_),
        caller.run_many(work, [0.01] * 200) as done,
    ):
        assert len([job async for job in done]) == broken.calls + healthy.calls == 200
    assert broken.calls < 10


async def test_start_and_end_are_logged(autojump_clock, caplog):
    caplog.set_level(logging.INFO)
    broken = Worker(OSError)
    async with open_workers(broken, Worker()) as (caller, *_):
        await call_repeatedly(caller, 3 * FEW_CALLS)
        broken.error = None
        await call_repeatedly(caller, 9 * FEW_CALLS)

    start, end = messages(caplog)
    assert start[0] == "WARNING"
    assert start[1].startswith(f"[remote:work] avoiding {FIRST}, where 3 calls in a row")
    assert end == ("INFO", f"[remote:work] no longer avoiding {FIRST}: a call has succeeded there")


@pytest.mark.parametrize("kind", ["call", "batch", "stream"])
async def test_listed_exception_is_an_answer(autojump_clock, caplog, kind):
    async with open_workers(Worker(KeyError), Worker(), kind=kind) as (caller, *_):
        assert await call_repeatedly(caller, 80, kind=kind) > 15
    assert not messages(caplog)


@pytest.mark.parametrize("kind", ["call", "stream"])
async def test_timeouts_do_not_count(autojump_clock, caplog, kind):
    async with open_workers(Worker(), Worker(), kind=kind) as (caller, *_):
        assert await call_repeatedly(caller, 20, kind=kind, seconds=math.inf, timeout=1) == 20
    assert not messages(caplog)


async def test_batch_with_one_bad_input_counts_once(autojump_clock, caplog):
    async with (
        open_workers(Worker(), Worker(), kind="batch") as (caller, *_),
        caller.run_many(work, [*[0.01] * 40, BAD_INPUT, *[0.01] * 40]) as done,
    ):
        failures = 0
        async for job in done:
            try:
                assert job.result is None
            except RemoteError:
                failures += 1
    assert failures > 3
    assert not messages(caplog)


async def test_broken_workers_share_the_calls_without_a_delay(autojump_clock):
    workers = Worker(OSError), Worker(OSError)
    async with open_workers(*workers) as (caller, *_):
        start = trio.current_time()
        await call_repeatedly(caller, 100)
        assert trio.current_time() - start == pytest.approx(1)
    assert min(worker.calls for worker in workers) > 25


@pytest.mark.parametrize("fault", ["disconnect", "drain", "freeze"])
async def test_avoided_worker_gets_all_calls_while_no_other_is_usable(autojump_clock, fault):
    broken = Worker(OSError)
    async with open_workers(broken, Worker()) as (caller, (_, healthy), network):
        await call_until_avoided(caller, broken)
        if fault == "disconnect":
            await caller.disconnect(SECOND)
        elif fault == "drain":
            await healthy.drain()
        else:
            network.cut(caller.name, SECOND)
            await call_repeatedly(caller, 3, timeout=0.5)

        before = broken.calls
        await call_repeatedly(caller, 10, timeout=0.5)
        assert broken.calls == before + 10


async def test_call_for_a_given_node_goes_there(autojump_clock):
    broken = Worker(OSError)
    async with open_workers(broken, Worker()) as (caller, *_):
        await call_until_avoided(caller, broken)
        await call_repeatedly(caller, 10, node=FIRST)
        assert broken.calls == 13
        assert sorted(await caller.workers(work)) == [FIRST, SECOND]


@asynccontextmanager
async def open_beside_a_long_call():
    """Yield a caller whose one worker is in a long call, and whose other worker is avoided."""
    async with open_workers(Worker(), Worker()) as (caller, *_), trio.open_nursery() as nursery:
        nursery.start_soon(caller.run, work, 3600)
        await trio.sleep(1)
        assert await call_repeatedly(caller, 3, seconds=BAD_INPUT) == 3
        yield caller
        nursery.cancel_scope.cancel()


async def test_bad_inputs_do_not_strand_a_call_behind_a_long_one(autojump_clock):
    async with open_beside_a_long_call() as caller:
        for expected in (1, 0):
            start = trio.current_time()
            await caller.run(work, 0)
            assert trio.current_time() - start == pytest.approx(expected, abs=0.15)


async def test_calls_that_cannot_wait_a_second_cause_a_trial_too(autojump_clock):
    async with open_beside_a_long_call() as caller:
        assert await call_repeatedly(caller, 10, timeout=0.2) == 1


@pytest.mark.slow
async def test_calls_that_time_out_while_they_wait_need_no_back_off(autojump_clock):
    async with open_beside_a_long_call() as caller:
        await call_repeatedly(caller, 100, seconds=BAD_INPUT, timeout=5)
        assert await call_repeatedly(caller, 10, timeout=5) == 1


async def test_hanging_worker_is_not_the_better_one(autojump_clock, caplog):
    async def hang(_seconds):
        await trio.sleep_forever()

    healthy = Worker()
    async with open_versions(healthy.implement("call"), work.implement(hang)) as (caller, *_):
        await call_repeatedly(caller, 40, timeout=1)
        healthy.calls, healthy.error = 0, ValueError
        while healthy.calls < 5:
            await call_repeatedly(caller, 1, timeout=1)
    assert not messages(caplog)


async def test_trials_for_waiting_calls_back_off(autojump_clock):
    broken = Worker(OSError)
    async with open_workers(broken, Worker()) as (caller, *_), trio.open_nursery() as nursery:
        await call_until_avoided(caller, broken)
        for _ in range(20):
            nursery.start_soon(lambda: call_repeatedly(caller, 1, seconds=3600))
        await trio.sleep(60)
        assert broken.calls - 3 == 7  # After two new calls, and after 1, 2, 4, 8, 16 and 32 s.
        nursery.cancel_scope.cancel()


async def test_trial_that_finds_no_free_slot_is_still_due(autojump_clock):
    broken = Worker(OSError)
    async with (
        open_workers(broken, Worker()) as (caller, (first, _), _),
        trio.open_nursery() as nursery,
    ):
        await call_until_avoided(caller, broken)
        broken.error = None
        nursery.start_soon(first.run, work, 2)  # The caller cannot know that the slot is in use.
        await call_repeatedly(caller, 2 * FEW_CALLS, seconds=0.03)

        await trio.sleep(2)
        await call_repeatedly(caller, 20)
        assert broken.calls > 4


async def test_unrelated_function_does_not_take_over_from_an_avoided_worker(autojump_clock):
    broken = version("(a: int)", body="raise OSError")
    async with open_versions(broken, named("other", "(b: int)", module="other")) as (caller, *_):
        for _ in range(10):
            with pytest.raises(RemoteError):
                await caller.run(broken, 1)


async def test_jobs_are_spread_whatever_they_raise(autojump_clock):
    calls = Counter()

    def job(name):
        async def run(_argument):
            calls[name] += 1
            if name == FIRST:
                raise OSError

        return run

    async with (
        open_workers(Worker(), Worker()) as (caller, workers, _),
        trio.open_nursery() as nursery,
    ):
        for worker in workers:
            await nursery.start(worker.serve_jobs, "job", job(worker.name))
        await trio.sleep(0.1)
        for _ in range(80):
            with suppress(RemoteError):
                await caller.run_job("job", 1, retries=0)
        nursery.cancel_scope.cancel()
    assert calls[FIRST] > 15
