"""The benchmark of stored keys still runs. Its figures are not checked."""

import pytest

from tests.benchmarks.compare.isolation import run_isolated
from tests.benchmarks.compare.programs import command
from tests.support.postgres_server import find_program
from tests.support.programs import require_libpq

pytestmark = pytest.mark.real_time


@pytest.mark.slow
@pytest.mark.needs_hosts
def test_benchmark_prints_each_table(capfd):
    require_libpq()
    find_program("initdb")
    keys, rows, planned, watchers, samples, longest_timer = 40, 100, 20, 2, 1, 0.1
    sizes = (keys, rows, planned, watchers, samples, longest_timer)
    rounds, seconds, with_peers = 1, 0.001, False
    _python, *arguments = command("stored.main", rounds, seconds, sizes, with_peers)

    exit_code = run_isolated(*arguments)

    output, errors = capfd.readouterr()
    assert exit_code == 0, errors
    for title in ("one key", "100 KB", "due together", "watchers", "kill -9", "lateness"):
        assert title in output
