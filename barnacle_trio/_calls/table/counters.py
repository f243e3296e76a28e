"""Counts the calls of remote functions on one node. Every call runs this code, so it is cheap."""

from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from itertools import accumulate
from typing import Literal

type RunResult = Literal["ok", "error", "cancelled"]
"""How a call ended at its worker."""
Outcome = Literal["ok", "error", "timeout", "overloaded", "lost", "cancelled"]
"""How a call ended for its caller."""

# The table shows the last minute, which advances in steps.
WINDOW_SECONDS = 60
STEP_SECONDS = 5
MAX_STEPS = WINDOW_SECONDS // STEP_SECONDS + 1
RATE_SECONDS = 10  # A shorter window, so that the rate follows a change of the load.

# The upper bounds of the buckets in seconds: ten for each power of ten, from 0.1 ms to 800 s.
BUCKET_BOUNDS = tuple(
    float(f"{step}e{exponent}")
    for exponent in range(-4, 3)
    for step in (1, 1.25, 1.6, 2, 2.5, 3.2, 4, 5, 6.3, 8)
)


class Durations:
    """A histogram of durations. Each bucket has a sum too, and its mean stands for its values."""

    __slots__ = ("_counts", "_sums")

    def __init__(self) -> None:
        self._counts: defaultdict[int, int] = defaultdict(int)
        self._sums: defaultdict[int, float] = defaultdict(float)

    def record(self, seconds: float) -> None:
        bucket = bisect_left(BUCKET_BOUNDS, seconds)
        self._counts[bucket] += 1
        self._sums[bucket] += seconds

    def update(self, other: Durations) -> None:
        """Add the values of another histogram."""
        for bucket, count in other._counts.items():
            self._counts[bucket] += count
            self._sums[bucket] += other._sums[bucket]

    @property
    def count(self) -> int:
        return sum(self._counts.values())

    @property
    def total(self) -> float:
        return sum(self._sums.values())

    def cumulative_counts(self, bounds: Iterable[float]) -> list[int]:
        """Return how many values are at most each of some `BUCKET_BOUNDS`, and then the total."""
        counts = [0] * (len(BUCKET_BOUNDS) + 1)
        for bucket, count in self._counts.items():
            counts[bucket] = count
        totals = list(accumulate(counts))
        return [*(totals[bisect_left(BUCKET_BOUNDS, bound)] for bound in bounds), totals[-1]]

    def means(self) -> list[tuple[float, int]]:
        """Return the mean and the count of each bucket that has values."""
        return [(self._sums[bucket] / count, count) for bucket, count in self._counts.items()]


def percentile(means: Iterable[tuple[float, int]], percent: int) -> float | None:
    """Return a percentile of values that are given with their counts, or None if there are none."""
    ordered = sorted(means)
    remaining = sum(count for _value, count in ordered) * percent
    for value, count in ordered:
        remaining -= 100 * count
        if remaining <= 0:
            return value
    return None


class Runs:
    """The calls that a worker has finished in some period."""

    __slots__ = ("results", "times")

    def __init__(self, parts: Iterable[Runs] = ()) -> None:
        self.times = Durations()
        self.results: dict[RunResult, int] = {"ok": 0, "error": 0, "cancelled": 0}
        for part in parts:
            self.times.update(part.times)
            for result, count in part.results.items():
                self.results[result] += count


def _step_end(now: float) -> float:
    return now - now % STEP_SECONDS + STEP_SECONDS


class RecentCount:
    """Counts the events of the last minute."""

    __slots__ = ("_steps",)

    def __init__(self) -> None:
        self._steps: dict[float, int] = {}  # By the time at which each step ends.

    def add(self, now: float, count: int) -> None:
        end = _step_end(now)
        self._steps[end] = self._steps.get(end, 0) + count
        if len(self._steps) > MAX_STEPS:
            del self._steps[next(iter(self._steps))]

    def recent(self, now: float, seconds: float = WINDOW_SECONDS) -> int:
        return sum(count for end, count in self._steps.items() if end > now - seconds)


class FunctionCounters:
    """What one node has counted for one function, as a worker and as a caller."""

    def __init__(self, name: str, observers: list[Observer]) -> None:
        self.outcomes: defaultdict[Outcome, int] = defaultdict(int)
        self.wait_times = Durations()
        self.abandoned = RecentCount()  # Calls that were given up before a worker took them.
        self._name = name
        self._observers = observers
        self._steps: deque[tuple[float, Runs]] = deque()  # Each with the time at which it ends.
        self._older = Runs()

    def record_run(self, now: float, seconds: float, result: RunResult) -> None:
        """Count a call that this node has run."""
        if not self._steps or now >= self._steps[-1][0]:
            self._start_step(now)
        runs = self._steps[-1][1]
        runs.times.record(seconds)
        runs.results[result] += 1
        for observer in self._observers:
            observer("run_time", self._name, seconds)

    def record_wait(self, since: float, until: float, is_abandoned: bool) -> None:
        """Count the wait of this node's call, until a worker took it or it was given up."""
        self.wait_times.record(until - since)
        if is_abandoned:
            self.abandoned.add(until, 1)
        for observer in self._observers:
            observer("wait_time", self._name, until - since)

    def _start_step(self, now: float) -> None:
        self._steps.append((_step_end(now), Runs()))
        if len(self._steps) > MAX_STEPS:
            self._older = Runs([self._older, self._steps.popleft()[1]])

    def all_runs(self) -> Runs:
        return Runs([self._older, *(runs for _end, runs in self._steps)])

    def recent_runs(self, now: float) -> Runs:
        """Return the runs of the last minute."""
        return Runs(runs for end, runs in self._steps if end > now - WINDOW_SECONDS)

    def rate(self, now: float) -> float:
        """Return the runs per second."""
        count = sum(runs.times.count for end, runs in self._steps if end > now - RATE_SECONDS)
        return count / (RATE_SECONDS + now % STEP_SECONDS)


type Observer = Callable[[Literal["run_time", "wait_time"], str, float], object]
"""Receives each duration, with its kind and the name of its function."""


class Counters(dict[str, FunctionCounters]):
    """The counters of a node, by the name of the function. A lookup creates them."""

    def __init__(self) -> None:
        self.observers: list[Observer] = []

    def __missing__(self, name: str) -> FunctionCounters:
        counters = self[name] = FunctionCounters(name, self.observers)
        return counters
