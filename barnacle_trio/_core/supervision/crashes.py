"""Records the crashes of supervised children and singleton jobs, for the status and the metrics."""

from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from math import inf
from typing import Literal, NamedTuple

import trio

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.errors import leaf_exceptions
from barnacle_trio._base.formatting import one_line
from barnacle_trio._base.logs import CRASH_INTERVAL, LogLimiter

# Seconds for which a task must run without a crash to count as healthy.
STEADY_RUN_TIME = 60.0
# The same for a child that is not ready yet. It may stand by for a lock, or wait for a connection
# that fails only after minutes.
STEADY_START_TIME = 300.0
# A task "keeps crashing" once it has reached both of these limits without a steady run. A count is
# not enough, because an outage of one second already causes four crashes.
MIN_ALARM_CRASHES = 3
MIN_ALARM_SECONDS = 30.0

MAX_REPORTED_TASKS = 100  # A program may use a new name for each task.
LOG_BURST = 3  # lines of one kind that are logged before the rate limit applies
MAX_LOGGED_KINDS = 1000
MAX_SEPARATE_TASKS = 5  # tasks that fail alike, and still have a rate limit of their own


class TaskName(NamedTuple):
    """Identifies a task in the status. Its fields are also the labels of the metrics."""

    kind: Literal["child", "singleton"]
    task: str


class CrashStreak:
    """The crashes of a task since its last steady run."""

    def __init__(self, name: TaskName) -> None:
        self.name = name
        self._count = 0
        self._first_crash_at = inf
        self._last_crash_at = inf
        self._last_outcome = ""
        self._running_since = inf

    def record_start(self, now: float) -> None:
        self._running_since = now

    def record_crash(self, outcome: str, now: float) -> None:
        """Record a crash. ``outcome`` is a phrase like that of `describe_outcome`."""
        if self._count == 0 or self._is_steady(now):
            self._count = 0
            self._first_crash_at = now
        self._count += 1
        self._last_crash_at = now
        self._last_outcome = outcome
        self._running_since = inf

    def is_alarming(self, now: float) -> bool:
        """Return whether the task keeps crashing."""
        if self._count < MIN_ALARM_CRASHES or self._is_steady(now):
            return False
        return self._last_crash_at - self._first_crash_at >= MIN_ALARM_SECONDS

    def describe(self) -> str:
        noun = "task" if self.name.kind == "child" else "singleton"
        summary = f"the {noun} {self.name.task} has failed {self._count} times in a row"
        return f"{summary}. The last run {self._last_outcome}: see the log"

    def _is_steady(self, now: float) -> bool:
        has_run = now - self._running_since >= STEADY_RUN_TIME
        return has_run or now - self._last_crash_at >= STEADY_START_TIME


def describe_outcome(error: Exception | None) -> str:
    """Say how a run has ended, without the exception's message, which may contain a secret."""
    if error is None:
        return "returned"
    types = dict.fromkeys(type(leaf).__name__ for leaf in leaf_exceptions(error))
    return f"raised {one_line(', '.join(types))}"


class CrashLogLimiter:
    """Limits the lines about a task that keeps failing, and about many tasks that fail alike."""

    def __init__(self) -> None:
        self._limiter = LogLimiter(CRASH_INTERVAL, burst=LOG_BURST, max_kinds=MAX_LOGGED_KINDS)
        self._separate_tasks = BoundedDict[Hashable, set[TaskName]](MAX_LOGGED_KINDS)

    def record(self, task: TaskName, kind: Hashable) -> str | None:
        """Record a line. Return the text to append to it, or None if it must be left out."""
        separate_tasks = self._separate_tasks.setdefault(kind, set())
        if len(separate_tasks) < MAX_SEPARATE_TASKS:
            separate_tasks.add(task)
        is_separate = task in separate_tasks

        passed = self._limiter.record((task if is_separate else None, kind), trio.current_time())
        if passed is None:
            return None
        if passed.is_limited and not is_separate:
            return f"{passed.note}. Many tasks fail like this, so not all of them are logged"
        return passed.note


class ProgramCrashes:
    """The crashes in one Trio run. A supervisor belongs to no node, so all nodes report these."""

    def __init__(self) -> None:
        self.children: dict[CrashStreak, None] = {}  # an ordered set
        # These two outlive the children, because a nested supervisor replaces its children each
        # time that it is restarted.
        self.totals: BoundedDict[TaskName, int] = BoundedDict(MAX_REPORTED_TASKS)
        self.log_limiter = CrashLogLimiter()

    @contextmanager
    def include_child(self, streak: CrashStreak) -> Iterator[None]:
        self.children[streak] = None
        try:
            yield
        finally:
            del self.children[streak]

    def count(self, name: TaskName) -> None:
        self.totals[name] = self.totals.get(name, 0) + 1


_program_crashes: trio.lowlevel.RunVar[ProgramCrashes] = trio.lowlevel.RunVar("program crashes")


def program_crashes() -> ProgramCrashes:
    """Return the record of the current Trio run."""
    try:
        return _program_crashes.get()
    except LookupError:
        _program_crashes.set(ProgramCrashes())
        return _program_crashes.get()
