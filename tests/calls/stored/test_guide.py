"""The periodic job of docs/guides/stored.md, as it is written there."""

import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
import trio

from barnacle_trio import Stored, call_at, remote
from tests.support.pages import block_with

HOUR = 3600
RUN_SECONDS = 5


class Job:
    """Records the seconds after ``start`` at which each run has begun."""

    def __init__(self, cluster, clock):
        self.runs = []
        self.failures_left = 0
        self._cluster = cluster
        self._clock = clock
        self._started_at = trio.current_time()
        self.program = {
            "__name__": "jobs",
            "Stored": Stored,
            "call_at": call_at,
            "remote": remote,
            "UTC": UTC,
            "datetime": datetime,
            "timedelta": timedelta,
            "send_reports": self._send_reports,
        }
        exec(block_with("py", "jobs = Stored(").code(), self.program)  # noqa: S102 - the manual's

    async def _send_reports(self):
        self.runs.append(trio.current_time() - self._started_at)
        if self.failures_left:
            self.failures_left -= 1
            raise OSError("the mail server is down")
        await trio.sleep(RUN_SECONDS)

    async def deploy(self):
        start, report = self.program["start"], self.program["report"]
        worker = await self._cluster.worker("worker", start, report)
        await worker.run(start, "hourly")
        await trio.sleep(2 * RUN_SECONDS)
        return worker

    def jump_to(self, seconds):
        self._clock.jump(self._started_at + seconds - trio.current_time())

    async def pass_hours(self, hours):
        """Run the start of each of these hours, and skip the rest."""
        for hour in hours:
            self.jump_to(hour * HOUR - 5)
            await trio.sleep(3 * RUN_SECONDS)

    def follow_mock_clock(self, monkeypatch):
        """Let the system's time pass with Trio's, as it does outside tests."""
        offset = time.time() - self._clock.current_time()

        def now():
            return offset + self._clock.current_time()

        monkeypatch.setattr(time, "time", now)
        self.program["datetime"] = SimpleNamespace(
            now=lambda zone: datetime.fromtimestamp(now(), zone)
        )


@pytest.fixture
async def job(memory_cluster, autojump_clock, monkeypatch):
    job = Job(memory_cluster, autojump_clock)
    job.follow_mock_clock(monkeypatch)
    return job


def at_hours(*hours):
    return pytest.approx([hour * HOUR for hour in hours], abs=2)


async def test_job_does_not_drift(autojump_clock, job):
    await job.deploy()
    await job.pass_hours([1, 2, 3, 4])
    assert job.runs == at_hours(0, 1, 2, 3, 4)


async def test_job_runs_once_after_an_outage(autojump_clock, job, memory_cluster):
    await memory_cluster.stop(await job.deploy())
    job.jump_to(5.5 * HOUR)
    await job.deploy()
    await job.pass_hours([6, 7])
    assert job.runs == at_hours(0, 5.5, 6, 7)


async def test_failed_run_is_repeated_and_keeps_the_schedule(autojump_clock, job):
    await job.deploy()
    job.failures_left = 1
    await job.pass_hours([1, 2])
    assert job.runs == at_hours(0, 1, 1, 2)


async def test_job_keeps_its_period_under_a_plain_mock_clock(autojump_clock, memory_cluster):
    job = Job(memory_cluster, autojump_clock)
    await job.deploy()
    for count in (2, 3, 4):
        autojump_clock.jump(HOUR)
        await memory_cluster.network.wait_for_planned_calls()
        assert len(job.runs) == count
