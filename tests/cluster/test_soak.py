"""Short soak tests: hours of random faults, and nodes that start and stop, must leak nothing.

``BARNACLE_TRIO_LONG=1`` extends them to days and a thousand cycles. See `tests.soak.__main__`.
"""

import logging
import random

import pytest

from tests.soak.judge import Sample, check_flat
from tests.soak.lives import CYCLES, run_in_subprocess
from tests.soak.story import DAY, soak
from tests.support.scale import LONG, scaled

pytestmark = pytest.mark.real_time

SHORT_CYCLE_COUNTS = {"memory_starts": 40, "memory_cuts": 20, "real_starts": 15, "real_cuts": 10}


@pytest.mark.parametrize(
    ("hours", "size", "pace"),
    [
        pytest.param(scaled(4, 48), scaled(10, 20), 60.0, marks=pytest.mark.slow),
        pytest.param(scaled(1, 12) / 4, 6, 1.0, marks=pytest.mark.slow),
        (2, 5, 60.0),
    ],
    ids=["many nodes, slow timers", "default timers", "few nodes, slow timers"],
)
def test_hours_of_random_faults(hours, size, pace, caplog):
    caplog.set_level(logging.CRITICAL, "barnacle_trio")  # Captured records would look like a leak.
    report = soak(
        random.randrange(1_000_000) if LONG else 106, days=hours * 3600 / DAY, size=size, pace=pace
    )
    assert report.events["up"] >= report.events["down"] > size
    assert len(report.samples) > 3
    assert len(report.faults) == 7, "every kind of fault must occur"


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(kind, marks=[pytest.mark.needs_hosts] if kind == "real_cuts" else [])
        for kind in CYCLES
    ],
)
def test_cycles_do_not_leak(kind):
    cycles = scaled(SHORT_CYCLE_COUNTS[kind], 1000)
    assert run_in_subprocess(kind, cycles).startswith(f"{cycles} cycles: Sample(")


@pytest.mark.parametrize("resource", ["tasks", "handles", "objects", "memory"])
def test_check_flat_detects_leaks(resource):
    baseline = {"tasks": 10, "handles": 10, "objects": 10_000, "memory": 50_000_000}
    samples = [Sample(**baseline)] * 8
    check_flat(samples)
    leaky = Sample(**{**baseline, resource: 2 * baseline[resource]})
    check_flat([leaky, *samples])  # The warm-up is ignored.
    with pytest.raises(AssertionError):
        check_flat([*samples, leaky])
