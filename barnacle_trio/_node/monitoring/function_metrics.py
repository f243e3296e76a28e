"""Collects the metrics of a node's remote functions."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import get_args

from barnacle_trio._calls.remote.statistics import FunctionStatistics
from barnacle_trio._calls.table.counters import Durations, Outcome
from barnacle_trio._status.metric_types import (
    Histogram,
    HistogramSample,
    Metric,
    MetricKind,
    Sample,
)
from barnacle_trio._status.model import UnservedFunction

# The upper bounds of the exported buckets, in seconds. Each is a bound of `Durations` too.
EXPORTED_BOUNDS = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100)


def function_metrics(statistics: FunctionStatistics, *, final: bool) -> Iterator[Metric]:
    """Yield the counters and gauges. A served function has its series before its first call.

    ``final`` adds the runs of the functions that are no longer served.
    """
    report = statistics.report()
    served = [declared.name for declared in report.declared]
    used_slots = {row.name: row.used_slots for row in report.activity}
    stuck_calls = {row.name: row.stuck_calls for row in report.activity}
    streaks = {row.name: row.consecutive_errors for row in report.activity}

    waiting: defaultdict[str, int] = defaultdict(int, dict.fromkeys(served, 0))
    longest_wait: defaultdict[str, float] = defaultdict(float, dict.fromkeys(served, 0.0))
    for queue in report.queues:
        waiting[queue.name] += queue.length
        longest_wait[queue.name] = max(longest_wait[queue.name], queue.waited)

    samples = [_sample(row.name, row.slots) for row in report.declared]
    yield _metric("gauge", "slots", "{slot}", "Slots of a function on this node.", samples)

    samples = [_sample(name, used_slots.get(name, 0)) for name in served]
    yield _metric("gauge", "used_slots", "{slot}", "Slots that are in use.", samples)

    text = "Calls that wait for a slot or a key, on this node or at the callers of its workers."
    yield _metric("gauge", "waiting", "{call}", text, [_sample(*item) for item in waiting.items()])

    samples = [_sample(*item) for item in longest_wait.items()]
    yield _metric("gauge", "longest_wait", "s", "The age of the oldest waiting call.", samples)

    text = "Calls that still run 10 seconds after their cancellation."
    samples = [_sample(name, stuck_calls.get(name, 0)) for name in served]
    yield _metric("gauge", "stuck_calls", "{call}", text, samples)

    text = "Calls or batches that have failed on this node since the last success."
    samples = [_sample(name, streaks.get(name, 0)) for name in served]
    yield _metric("gauge", "consecutive_errors", "{call}", text, samples)

    by_function = statistics.counters.copy()  # A caller's thread may add one.
    runs = {name: by_function[name].all_runs() for name in served}
    if final:
        for name, counters in by_function.items():
            all_runs = counters.all_runs()
            if any(all_runs.results.values()):  # Functions that were only called have counters too.
                runs[name] = all_runs

    samples = [
        _sample(name, count, result=result)
        for name in runs
        for result, count in runs[name].results.items()
    ]
    yield _metric("counter", "runs", "{call}", "Calls that this node has run, by result.", samples)

    samples = [
        _sample(name, counters.outcomes.get(outcome, 0), outcome=outcome)
        for name, counters in by_function.items()
        if counters.outcomes
        for outcome in get_args(Outcome)
    ]
    text = "Calls that this node has made, by outcome."
    yield _metric("counter", "calls", "{call}", text, samples)


def unserved_metrics(functions: Sequence[UnservedFunction]) -> Iterator[Metric]:
    for kind, text in (
        ("lost", "1 for a function whose last worker was lost within the last hour."),
        ("out_of_service", "1 for a function whose connected workers are cordoned or draining."),
    ):
        samples = [_sample(function.name, 1) for function in functions if function.kind == kind]
        yield _metric("gauge", kind, "{function}", text, samples)


def function_histograms(statistics: FunctionStatistics) -> tuple[Histogram, ...]:
    """Return the histograms. Their names end in the kinds that the observers of counters get."""
    counters = statistics.counters
    run_times = {name: counters[name].all_runs().times for name in statistics.served}
    wait_times = {
        name: function.wait_times
        for name, function in counters.copy().items()
        if function.wait_times.count
    }
    return (
        _histogram("run_time", "How long calls have run on this node.", run_times),
        _histogram("wait_time", "How long this node's calls have waited for a slot.", wait_times),
    )


def _sample(function: str, value: float, **labels: str) -> Sample:
    return Sample({"function": function, **labels}, value)


def _metric(kind: MetricKind, name: str, unit: str, text: str, samples: list[Sample]) -> Metric:
    name = f"barnacle.function.{name}"
    return Metric(name=name, kind=kind, unit=unit, text=text, samples=tuple(samples))


def _histogram(name: str, text: str, by_function: dict[str, Durations]) -> Histogram:
    samples = tuple(
        HistogramSample(
            {"function": function}, durations.cumulative_counts(EXPORTED_BOUNDS), durations.total
        )
        for function, durations in by_function.items()
    )
    return Histogram(f"barnacle.function.{name}", text, EXPORTED_BOUNDS, samples)
