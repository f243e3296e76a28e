"""A few shapes of load, compared with an ideal queue. ``python -m tests.lab shapes`` has all."""

import pytest

from tests.lab.shapes import measure
from tests.lab.shapes.catalog import SHAPES


@pytest.mark.parametrize(
    "name",
    [
        "slow first call",
        pytest.param("calls of 2 s beside run_many", marks=pytest.mark.slow),
        pytest.param("model behind a function", marks=pytest.mark.slow),
        pytest.param("bad inputs beside a long call", marks=pytest.mark.slow),
        pytest.param("broken worker slots=1 callers=8", marks=pytest.mark.slow),
        pytest.param("broken worker slots=100, run_many", marks=pytest.mark.slow),
        pytest.param("linear batches, nested", marks=pytest.mark.slow),
        pytest.param("batch callers=30 workers=1 load=1.5", marks=pytest.mark.slow),
        pytest.param("half-empty batches, far away", marks=pytest.mark.slow),
        pytest.param("100 slots, plain", marks=pytest.mark.slow),
        pytest.param("stream callers=3 workers=4 load=1.5", marks=pytest.mark.slow),
    ],
)
def test_nodes_do_as_well_as_one_queue(name):
    figures, missed_goals = measure(SHAPES[name], seed=0)
    assert not missed_goals, figures
