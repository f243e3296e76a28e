"""The benchmark of shards still runs. Its figures are not checked."""

import pytest

from tests.benchmarks.compare.isolation import can_delay_packets, run_isolated
from tests.benchmarks.compare.programs import command


@pytest.mark.slow
@pytest.mark.needs_hosts
def test_benchmark_prints_each_table(capfd):
    rounds, calls, keys, workers, idle_seconds, with_casty = 1, 10, 100, 2, 0.3, False
    _python, *arguments = command(
        "shards.main", rounds, calls, keys, workers, idle_seconds, with_casty
    )

    exit_code = run_isolated(*arguments)

    output, errors = capfd.readouterr()
    assert exit_code == 0, errors
    for title in ("call by key", "kill -9", "deployment", "open keys", "joins", "idle workers"):
        assert title in output


@pytest.mark.slow
@pytest.mark.needs_hosts
@pytest.mark.skipif(not can_delay_packets(), reason="it needs /dev/net/tun")
def test_benchmark_of_keys_prints_each_row(capfd):
    rounds, seconds, many_keys, with_casty = 1, 0.0, 200, False
    _python, *arguments = command("keys.main", rounds, seconds, many_keys, with_casty)

    exit_code = run_isolated(*arguments)

    output, errors = capfd.readouterr()
    assert exit_code == 0, errors
    for row in ("one key", "mixed", "run_many", "a key calls a key", "200 keys", "20 ms"):
        assert row in output
