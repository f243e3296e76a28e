"""How many short jobs share a turn."""

import math

import trio

from barnacle_trio import remote
from barnacle_trio._calls.jobs import bulk
from barnacle_trio._calls.jobs.protocol import Level
from barnacle_trio._calls.jobs.queue_items import Turn
from barnacle_trio._calls.jobs.turn_size import TurnSize
from barnacle_trio._execution import shared_tasks
from tests.calls.remote.shop import open_cluster


def settled_size(*, seconds_per_job, handover_seconds):
    size = TurnSize(1)
    for _ in range(20):
        turn = Turn(Level.TOP, seconds_per_job=seconds_per_job)
        size.record_turn(turn, size.jobs, 1e-6 + handover_seconds / size.jobs, used_slots=1)
    return size.jobs


def test_slow_handover_does_not_shrink_turns():
    assert settled_size(seconds_per_job=1e-6, handover_seconds=0.005) > 100


def test_waiting_counts_if_the_own_time_is_unknown():
    assert settled_size(seconds_per_job=math.inf, handover_seconds=0.005) == 1


def test_turns_shrink_when_jobs_go_back():
    size = TurnSize(200)
    turn = Turn(Level.TOP, seconds_per_job=1e-6, has_given_back=True)
    size.record_turn(turn, 1, 0.01, used_slots=1)
    assert size.jobs == 100


@remote
async def maybe_sleep(seconds: int) -> int:
    if seconds:
        await trio.sleep(seconds)
    return seconds


async def run_all(node, arguments):
    async with node.run_many(maybe_sleep, arguments) as done:
        return [job.result async for job in done]


async def test_calls_that_never_wait_share_messages(autojump_clock, monkeypatch):
    # Otherwise, the sizes of the messages would depend on the speed of the machine.
    monkeypatch.setattr(bulk, "CHECKPOINT_INTERVAL", math.inf)
    monkeypatch.setattr(shared_tasks, "TIME_SLICE", math.inf)
    async with open_cluster(maybe_sleep) as (caller, worker):
        await run_all(caller, [0] * 500)
        before = worker.status().node.sent_messages
        assert await run_all(caller, [0] * 3000) == [0] * 3000
        assert worker.status().node.sent_messages - before < 75


async def test_calls_overlap_as_soon_as_they_wait(autojump_clock):
    async with open_cluster(maybe_sleep) as (caller, _worker):
        start = trio.current_time()
        assert sum(await run_all(caller, [0] * 1000 + [1] * 300)) == 300
        assert 3 <= trio.current_time() - start < 3.1
