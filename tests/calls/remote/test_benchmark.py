"""The benchmark of features still runs. Its figures are not checked."""

import pytest

from tests.benchmarks.compare.isolation import run_isolated
from tests.benchmarks.compare.programs import command


@pytest.mark.slow
@pytest.mark.needs_hosts
def test_benchmark_prints_each_feature(capfd):
    rounds, seconds, sizes = 1, 0.01, [2]
    _python, *arguments = command("features.main", rounds, seconds, sizes)

    exit_code = run_isolated(*arguments)

    output, errors = capfd.readouterr()
    assert exit_code == 0, errors
    for row in ("Trio: a lock", "asyncio: a stream", "blocking: run_all", "barnacle status"):
        assert row in output
