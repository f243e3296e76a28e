"""The benchmarks of stored keys still run. Their figures are not checked."""

import pytest

from tests.benchmarks.compare.isolation import can_delay_packets, run_isolated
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


@pytest.mark.slow
@pytest.mark.needs_hosts
@pytest.mark.skipif(not can_delay_packets(), reason="it needs /dev/net/tun")
def test_benchmark_of_features_prints_each_table(capfd):
    require_libpq()
    find_program("initdb")
    rounds, seconds, sizes = 1, 0.0, (2, 3)
    _python, *arguments = command("stored_features.main", rounds, seconds, sizes)

    exit_code = run_isolated(*arguments)

    output, errors = capfd.readouterr()
    assert exit_code == 0, errors
    for text in ("caller and worker", "worker and PostgreSQL", "a scan of 3 keys", "a lock"):
        assert text in output
