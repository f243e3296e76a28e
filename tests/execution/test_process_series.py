"""Short calls that travel to a worker process together still fail, and run, one by one."""

import math
import os
import sys
import threading
import time
from contextvars import ContextVar, copy_context
from pathlib import Path

import pytest

from barnacle_trio import in_process
from barnacle_trio._execution import journal, process_pool, process_submission
from barnacle_trio._execution.executor import CANCELLED
from barnacle_trio._execution.executors import Executors
from barnacle_trio._execution.failure import Failure
from barnacle_trio.etf import Limits
from tests.support.process import KILL_SIGNAL, until

pytestmark = pytest.mark.slow

last_argument = ContextVar("last argument", default=None)


def act(directory, action):
    with Path(directory, "log").open("a") as log:
        log.write(f"{action}\n")

    assert last_argument.get() is None
    last_argument.set(action)
    match action:
        case "die":
            os.kill(os.getpid(), KILL_SIGNAL)
        case "raise":
            raise ValueError
        case "unpicklable":
            return threading.Lock()
        case "large":
            return "x" * journal.MAX_JOURNAL_BYTES
        case "wait":
            while not Path(directory, "proceed").exists():
                time.sleep(0.002)
    return action.upper()


class Script:
    def __init__(self, nursery, directory):
        self.executor = Executors(nursery, Limits()).create(in_process(act))
        self.directory = directory
        self.results = []
        (directory / "log").touch()

    @property
    def started(self):
        return (self.directory / "log").read_text().split()

    def proceed(self):
        (self.directory / "proceed").touch()

    def submit(self, *actions):
        calls = [((self.directory, action), copy_context()) for action in actions]
        return self.executor.submit_serial(calls, self._record)

    def _record(self, index, result):
        assert index == len(self.results)
        self.results.append(type(result.exception).__name__ if type(result) is Failure else result)

    async def wait_for(self, count):
        await until(lambda: len(self.results) >= count)
        return self.results


@pytest.fixture
async def script(nursery, tmp_path, monkeypatch):
    monkeypatch.setattr(process_submission, "MAX_SERIES_SECONDS", math.inf)
    return Script(nursery, tmp_path)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has files in memory")
async def test_calls_share_one_message(script, monkeypatch):
    await script.executor.run(script.directory, "start")
    messages = []
    call = process_pool.WorkerProcess.call
    monkeypatch.setattr(
        process_pool.WorkerProcess, "call", lambda *args: messages.append(args) or call(*args)
    )

    script.submit(*"abcde")
    assert await script.wait_for(5) == list("ABCDE")
    assert len(messages) == 1


@pytest.mark.parametrize("has_journal", [True, False])
async def test_each_call_fails_alone(script, monkeypatch, has_journal):
    if not has_journal:
        monkeypatch.setattr(process_pool, "open_memory_file", lambda _label: None)
    before = ["a", "raise", "b", "unpicklable", "c", "large"]
    after = ["d", "die", "e", "f"]
    script.submit(*before, threading.Lock(), *after)

    assert await script.wait_for(11) == [
        *("A", "ValueError", "B", "TypeError", "C", "x" * journal.MAX_JOURNAL_BYTES),
        *("TypeError", "D", "BrokenWorkerProcessError", "E", "F"),
    ]
    assert script.started == before + after


async def test_bad_results_fail_alone(script):
    actions = ["a", "unpicklable", "b", "large", "c", "d"]
    script.submit(*actions)

    large = "x" * journal.MAX_JOURNAL_BYTES
    assert await script.wait_for(6) == ["A", "TypeError", "B", large, "C", "D"]
    assert script.started == actions


async def test_cancel_running_call(script):
    submission = script.submit("a", "b", "wait", "c", "d")
    await until(lambda: "wait" in script.started)
    submission.cancel(2)

    assert await script.wait_for(5) == ["A", "B", CANCELLED, "C", "D"]
    assert script.started == ["a", "b", "wait", "c", "d"]


async def test_cancel_other_calls(script):
    submission = script.submit("a", "wait", "b", "c", "d")
    await until(lambda: "wait" in script.started)
    submission.cancel(0)
    submission.cancel(3)
    script.proceed()

    assert await script.wait_for(5) == ["A", "WAIT", "B", CANCELLED, "D"]
    assert script.started == ["a", "wait", "b", "d"]


async def test_withdraw_keeps_calls_that_have_begun(script):
    submission = script.submit("a", "b", "wait", "c")
    await until(lambda: "wait" in script.started)
    assert submission.withdraw() == 3
    assert await script.wait_for(2) == ["A", "B"]

    script.proceed()
    assert await script.wait_for(3) == ["A", "B", "WAIT"]
    assert script.started == ["a", "b", "wait"]


async def test_series_that_are_stopped_at_any_moment(script, monkeypatch):
    monkeypatch.setattr(process_submission, "MAX_SERIES_SECONDS", 0.0005)
    actions = [f"a{number}" for number in range(500)]
    script.submit(*actions, "wait")

    assert await script.wait_for(500) == [action.upper() for action in actions]
    assert script.started[:500] == actions
    script.proceed()
    await script.wait_for(501)
