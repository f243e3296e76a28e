"""The metrics of remote functions."""

import threading
from contextlib import suppress

import pytest
import trio
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from prometheus_client import CollectorRegistry, generate_latest

from barnacle_trio import (
    Overloaded,
    ProcessDown,
    RemoteError,
    blocking,
    epmd,
    metrics,
    remote,
    testing,
)
from tests.calls.remote.shop import ONE, open_cluster, read
from tests.metrics.test_metrics import metric_value, parse_series


@remote(max_concurrent=1, raises=KeyError)
async def embed(seconds: float) -> float:
    if seconds < 0:
        raise KeyError(seconds)
    await trio.sleep(seconds)
    return 1 / seconds


@remote
async def ticks(seconds: float):
    yield await embed(seconds)


def by_label(node, name, label, function="embed"):
    """Return the values of a metric that are not zero, by one of its labels."""
    series = parse_series(metrics.prometheus_text(node))
    return {
        dict(labels)[label]: value
        for (metric, labels), value in series.items()
        if metric == f"barnacle_function_{name}" and ("function", function) in labels and value
    }


async def call_one(node, function, seconds):
    await node.run(function, seconds)


async def call_many(node, function, seconds):
    async with node.run_many(function, [seconds]) as done:
        [job.result async for job in done]


@pytest.mark.parametrize(
    ("call", "function"), [(call_one, embed), (call_many, embed), (read, ticks)]
)
async def test_outcomes_as_caller_sees_them(autojump_clock, call, function):
    async with open_cluster(function) as (caller, _worker):
        await call(caller, function, 0.2)
        with pytest.raises(RemoteError):
            await call(caller, function, 0)
        with pytest.raises(TimeoutError):
            await call(caller, function.options(timeout=1), 9)
        with trio.move_on_after(1):
            await call(caller, function, 9)

        await caller.disconnect(ONE)
        with pytest.raises(Overloaded):
            await call(caller, function.options(start_timeout=1), 1)

        assert by_label(caller, "calls_total", "outcome", function.name) == dict.fromkeys(
            ["ok", "error", "timeout", "cancelled", "overloaded"], 1
        )


async def test_lost_worker_and_declared_exception(autojump_clock):
    async def disconnect():
        await trio.sleep(1)
        await caller.disconnect(ONE)

    async with open_cluster(embed) as (caller, worker), trio.open_nursery() as nursery:
        with suppress(KeyError):
            await caller.run(embed, -1)
        with suppress(RemoteError):
            await caller.run(embed, 0)
        nursery.start_soon(disconnect)
        with pytest.raises(ProcessDown):
            await caller.run(embed, 9)
        await trio.sleep(1)

        assert by_label(caller, "calls_total", "outcome") == {"ok": 1, "error": 1, "lost": 1}
        assert by_label(worker, "runs_total", "result") == {"ok": 1, "error": 1, "cancelled": 1}


async def test_gauges_and_histograms_of_queue(autojump_clock):
    def gauges(node):
        names = ("slots", "used_slots", "waiting", "longest_wait_seconds", "stuck_calls")
        return [metric_value(node, f"barnacle_function_{name}", function="embed") for name in names]

    async with open_cluster(embed) as (caller, worker):
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(caller.run, embed, 4)
            await trio.sleep(3)
            assert gauges(worker) == [1, 1, 2, 3, 0]

        await trio.sleep(6)
        assert gauges(worker) == [1, 0, 0, 0, 0]
        assert by_label(worker, "run_time_seconds_bucket", "le") == dict.fromkeys(
            ["5.0", "10.0", "25.0", "50.0", "100.0", "+Inf"], 3
        )
        waits = by_label(caller, "wait_time_seconds_bucket", "le")
        assert (waits["0.001"], waits["2.5"], waits["5.0"], waits["10.0"]) == (1, 1, 2, 3)
        assert (
            metric_value(caller, "barnacle_function_wait_time_seconds_sum", function="embed") == 12
        )


async def test_exporters_agree_on_histograms(autojump_clock):
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader], shutdown_on_exit=False)
    async with open_cluster(embed) as (_caller, node):
        for _ in range(2):
            metrics.observe(node, provider.get_meter("test"))
        await node.run(embed, 0.2)
        await node.run(embed, 2)
        await trio.sleep(6)

        registry = CollectorRegistry()
        registry.register(metrics.PrometheusCollector(node))
        text = parse_series(metrics.prometheus_text(node))
        assert parse_series(generate_latest(registry).decode()) == text
        assert {metric.kind for metric in metrics.read_metrics(node)} == {"counter", "gauge"}

        [scope] = reader.get_metrics_data().resource_metrics[0].scope_metrics
        points = {metric.name: metric.data.data_points[0] for metric in scope.metrics}
        run_time = points["barnacle.function.run_time"]
        assert (run_time.attributes, run_time.sum) == ({"function": "embed"}, pytest.approx(2.2))
        buckets = zip(run_time.explicit_bounds, run_time.bucket_counts, strict=False)
        assert [bound for bound, count in buckets if count] == [0.25, 2.5]
        assert points["barnacle.function.wait_time"].count == 2
    provider.shutdown()


def test_blocking_client_has_metrics_in_every_exporter():
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader], shutdown_on_exit=False)
    registry = CollectorRegistry(auto_describe=True)
    with testing.open_client(embed) as client:
        with pytest.raises(TimeoutError):
            client.run(embed.options(timeout=0.05), 99)
        metrics.observe(client, provider.get_meter("test"))
        registry.register(metrics.PrometheusCollector(client))

        assert by_label(client, "calls_total", "outcome") == {"timeout": 1}
        labels = {"function": "embed", "outcome": "timeout"}
        assert registry.get_sample_value("barnacle_function_calls_total", labels) == 1

        [scope] = reader.get_metrics_data().resource_metrics[0].scope_metrics
        [calls] = (metric for metric in scope.metrics if metric.name == "barnacle.function.calls")
        assert [point.attributes for point in calls.data.data_points if point.value] == [labels]

    assert metrics.prometheus_text(client) == ""
    provider.shutdown()


def test_collector_does_not_start_blocking_client():
    threads = set(threading.enumerate())
    with blocking.Client(epmd([]), cookie="my_cookie") as client:
        CollectorRegistry(auto_describe=True).register(metrics.PrometheusCollector(client))
        assert metrics.read_metrics(client) == ()
        assert set(threading.enumerate()) <= threads


def test_current_client_has_metrics_of_its_node():
    @remote
    def export() -> str:
        return metrics.prometheus_text(blocking.current_client())

    with testing.open_client(export) as client:
        while not (text := client.run(export)):  # The first read can time out on a busy machine.
            pass
    assert 'barnacle_function_slots{function="export"} 1' in text
