"""Fixed seeds of ``python -m tests.lab calls``."""

import pytest

from tests.lab.calls import run_seeds
from tests.lab.calls.goals import PLANNERS
from tests.support.scale import scaled

pytestmark = pytest.mark.real_time

# The seeds that have failed since the planner last changed. A change gives them other plans, so
# each fault of the product also has a direct test.
FAILED_SEEDS = (
    11,
    9125998,  # A drain waits for a call that calls back to the draining worker.
    18000382,  # A caller has drained, so its waiting call finds only its own, unfitting worker.
    29781291,  # Large arguments, at a round trip that is longer than `GRANT_TIMEOUT`.
)


def violations(reports):
    return [violation for report in reports for violation in report["violations"]]


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param([0, 1], id="few"),
        pytest.param(
            sorted({*range(2, scaled(10, 2000)), *FAILED_SEEDS}), id="more", marks=pytest.mark.slow
        ),
    ],
)
async def test_invariants_hold(seeds):
    reports = await run_seeds(seeds)
    assert [report["seed"] for report in reports] == seeds
    assert not violations(reports)


@pytest.mark.slow
@pytest.mark.parametrize("profile", PLANNERS)
async def test_goal_is_met(profile):
    assert not violations(await run_seeds(range(scaled(4, 100)), profile=profile))


@pytest.mark.slow
async def test_seed_reproduces_its_run_whatever_ran_before():
    forwards = await run_seeds([1, 2, 3], profile="chaos")
    backwards = await run_seeds([3, 2, 1], profile="chaos")
    assert forwards == backwards[::-1]
    assert len({report["digest"] for report in forwards}) == 3
