"""The counters of one function: percentiles, the window of a minute, and the rate."""

import random

import pytest

from barnacle_trio._calls.table.counters import BUCKET_BOUNDS, Counters, Durations, percentile
from barnacle_trio._node.monitoring.function_metrics import EXPORTED_BOUNDS


def durations_of(values):
    durations = Durations()
    for value in values:
        durations.record(value)
    return durations


@pytest.mark.parametrize("percent", [50, 95])
def test_percentile_is_close_to_exact_value(percent):
    generator = random.Random(1)
    for _ in range(20):
        values = sorted(generator.lognormvariate(-3, 1.5) for _ in range(200))
        exact = values[2 * percent - 1]
        assert exact / 1.3 < percentile(durations_of(values).means(), percent) < exact * 1.3


@pytest.mark.parametrize("seconds", [0, 0.101, 5000])
def test_percentile_of_equal_values_is_exact(seconds):
    assert percentile(durations_of([seconds] * 9).means(), 95) == pytest.approx(seconds)


def test_exported_buckets_include_their_bounds():
    assert set(EXPORTED_BOUNDS) <= set(BUCKET_BOUNDS)
    durations = durations_of([0.1, 0.1001, 0.25, 5000])
    assert durations.cumulative_counts([0.05, 0.1, 0.25]) == [0, 1, 3, 4]


def test_window_forgets_old_runs_but_totals_keep_them():
    counters = Counters()["embed"]
    counters.record_run(0, 9.0, "error")
    for now in range(1, 200):
        counters.record_run(now, 1.0, "ok")

    assert counters.recent_runs(200).results == {"ok": 60, "error": 0, "cancelled": 0}
    assert counters.rate(200) == 1
    assert counters.recent_runs(260).times.count == counters.rate(215) == 0
    assert counters.all_runs().results == {"ok": 199, "error": 1, "cancelled": 0}
    assert counters.all_runs().times.total == 208
