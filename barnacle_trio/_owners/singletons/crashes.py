"""Notices a singleton job that keeps crashing, for the status and the metrics.

After each crash, the job usually moves to another node. So in a large cluster, each node sees only
a few crashes of its own, and stands by in between, which looks like a steady run to its supervisor.
A node therefore also counts the crashes that it sees while it monitors the owner.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import trio

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.formatting import one_line
from barnacle_trio._beam.processes.inbox import NORMAL
from barnacle_trio._core.supervision.crashes import (
    MAX_REPORTED_TASKS,
    CrashStreak,
    TaskName,
    describe_outcome,
    program_crashes,
)
from barnacle_trio._core.supervision.restarts import is_cancelled
from barnacle_trio._core.supervision.supervised import record_standby
from barnacle_trio._execution.failure import PYTHON_ERROR


class SingletonCrashes:
    """The crashes of a node's singletons. They outlive each call of `Node.run_singleton`."""

    def __init__(self) -> None:
        self._streaks: BoundedDict[str, CrashStreak] = BoundedDict(MAX_REPORTED_TASKS)

    def streaks(self) -> Iterable[CrashStreak]:
        return self._streaks.values()

    @contextmanager
    def watch_job(self, label: str) -> Iterator[None]:
        """Record how the job that runs in the block ends."""
        started_at = trio.current_time()
        try:
            yield
        except Exception as error:
            if not is_cancelled():
                record_standby(until=started_at)
                program_crashes().count(TaskName("singleton", label))
                self._record_crash(label, describe_outcome(error))
            raise
        else:
            self._streaks.pop(label, None)

    def record_remote_end(self, label: str, owner: str, reason: Any) -> None:
        """Record the exit reason of the process that had the singleton's name on another node."""
        if type(reason) is tuple and reason[:1] == (PYTHON_ERROR,):
            self._record_crash(label, f"crashed on {one_line(owner)}")
        elif reason is NORMAL:
            self._streaks.pop(label, None)

    def _record_crash(self, label: str, outcome: str) -> None:
        streak = self._streaks.get(label) or CrashStreak(TaskName("singleton", label))
        self._streaks[label] = streak
        now = trio.current_time()
        streak.record_crash(outcome, now)
        streak.record_start(now)  # Any node may take over immediately.
