"""OpenTelemetry instruments while nodes close and reopen."""

import pytest
import trio
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

from barnacle_trio import ConnectError, metrics, remote
from barnacle_trio.metrics import _otel
from barnacle_trio.testing import MemoryNetwork


class Telemetry:
    def __init__(self):
        self.readers = [InMemoryMetricReader(), InMemoryMetricReader()]
        self.provider = MeterProvider(self.readers, shutdown_on_exit=False)

    def observe(self, node):
        metrics.observe(node, self.provider.get_meter("app"))

    def value(self, name, labels, reader=0):
        """Collect the metrics, and return one series' value, or None if it is not reported."""
        data = self.readers[reader].get_metrics_data()
        for metric in data.resource_metrics[0].scope_metrics[0].metrics if data else ():
            for point in metric.data.data_points:
                if (metric.name, point.attributes) == (name, labels):
                    return point.value
        return None

    def failed_dials(self, reader=0):
        return self.value("barnacle.dials", {"result": "unreachable"}, reader)


def open_node():
    return MemoryNetwork().open_node("a@memory")


async def fail_to_dial(node):
    with pytest.raises(ConnectError):
        await node.connect("absent@memory")


@remote
async def unserved() -> None: ...


async def test_gauge_goes_to_zero_before_it_disappears(autojump_clock, monkeypatch):
    def longest_wait(reader=0):
        return telemetry.value("barnacle.function.longest_wait", {"function": "unserved"}, reader)

    telemetry = Telemetry()
    async with open_node() as node:
        telemetry.observe(node)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.run, unserved)
            await trio.sleep(11)
            assert longest_wait() == 10
            nursery.cancel_scope.cancel()

        await trio.sleep(70)  # Until then, the queue is listed because its call was given up.
        assert [longest_wait(reader) for reader in (0, 1)] == [0, 0]

        monkeypatch.setattr(_otel, "ZERO_EXPORT_SECONDS", -1)
        assert [longest_wait(), longest_wait()] == [0, None]


async def test_singleton_that_starts_later_is_exported(autojump_clock):
    def waiting():
        return telemetry.value("barnacle.singletons", {"state": "waiting"})

    telemetry = Telemetry()
    async with open_node() as node:
        telemetry.observe(node)
        assert "singleton" not in telemetry.readers[0].get_metrics_data().to_json()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.run_singleton, "boss", trio.sleep_forever)
            await trio.sleep(6)
            assert waiting() == 1
            nursery.cancel_scope.cancel()

        await trio.sleep(6)
        assert waiting() == 0


async def test_last_values_are_exported_after_close(autojump_clock, monkeypatch):
    telemetry = Telemetry()
    async with open_node() as node:
        telemetry.observe(node)
        await fail_to_dial(node)

    assert [telemetry.failed_dials(reader) for reader in (0, 1)] == [1, 1]

    monkeypatch.setattr(_otel, "FINAL_EXPORT_SECONDS", -1)
    assert telemetry.failed_dials() is None


async def test_reopened_node_continues_counters(autojump_clock, caplog):
    telemetry = Telemetry()
    for total in range(3):
        async with open_node() as node:
            telemetry.observe(node)
            assert telemetry.failed_dials() == total
            await fail_to_dial(node)

    assert not [record for record in caplog.records if record.name.startswith("opentelemetry")]


async def test_second_node_takes_over_when_first_closes(autojump_clock):
    telemetry = Telemetry()
    async with open_node() as second:
        await fail_to_dial(second)
        async with open_node() as first:
            telemetry.observe(first)
            telemetry.observe(second)
            assert telemetry.failed_dials() == 0

        assert telemetry.failed_dials() == 1


async def test_meters_of_two_providers_stay_apart(autojump_clock):
    old, new = Telemetry(), Telemetry()
    async with open_node() as node:
        old.observe(node)
        await fail_to_dial(node)

    async with open_node() as node:
        await fail_to_dial(node)
        await fail_to_dial(node)
        new.observe(node)
        assert (old.failed_dials(), new.failed_dials()) == (1, 2)


@pytest.mark.parametrize("order", ["abc", "cab"])
def test_export_may_read_the_instruments_in_any_order(order):
    instruments = _otel._Instruments()
    instruments.names.update("abc")
    assert [instruments._starts_export(name) for name in 2 * order] == 2 * [True, False, False]
