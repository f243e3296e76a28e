"""A short version of ``python -m tests.lab pairs``."""

import pytest

from tests.lab.pairs import pairs
from tests.support.scale import scaled

pytestmark = pytest.mark.real_time


@pytest.mark.slow
async def test_feature_combinations():
    """Cover every runtime, node kind, use, function and event; in the long run, every pair."""
    trial = await pairs(1, jobs=4, ways=scaled(1, 2))
    assert not trial.missed_goals(), "see the captured output"
