"""The counters of barnacles and functions that end before their node."""

import asyncio
from collections import Counter

import pytest
import trio
from opentelemetry.sdk.metrics import MeterProvider, ObservableCounter
from opentelemetry.sdk.metrics.export import AggregationTemporality, InMemoryMetricReader, Sum

from barnacle_trio import (
    ChildSpec,
    RemoteError,
    RestartPolicy,
    aio,
    barnacle_child,
    epmd,
    metrics,
    open_barnacle,
    remote,
    supervise,
    testing,
)
from barnacle_trio._node.monitoring.metrics import MEASURE_INTERVAL
from tests.aio.loops import in_loop
from tests.metrics.test_otel import fail_to_dial, open_node
from tests.support.beam import COOKIE, unique


class Backend:
    """Receives the counters of one meter, both as totals and as deltas."""

    def __init__(self):
        self._totals = InMemoryMetricReader()
        self._deltas = InMemoryMetricReader({ObservableCounter: AggregationTemporality.DELTA})
        self._provider = MeterProvider([self._totals, self._deltas], shutdown_on_exit=False)

    def observe(self, node):
        metrics.observe(node, self._provider.get_meter("app"))

    def export(self, name, label="barnacle"):
        """Check that no delta is negative, and return the totals of a counter by one label."""
        assert not [point for _, point in counter_points(self._deltas) if point.value < 0]
        totals = Counter()
        for metric, point in counter_points(self._totals):
            if metric == f"barnacle.{name}":
                totals[point.attributes[label]] += point.value
        return dict(totals)


def counter_points(reader):
    for metric in reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics:
        if isinstance(metric.data, Sum):
            yield from ((metric.name, point) for point in metric.data.data_points)


@pytest.fixture
def backend(monkeypatch):
    # On a busy machine, the last values must not expire between two exports.
    monkeypatch.setattr("barnacle_trio.metrics._otel.FINAL_EXPORT_SECONDS", 1000)
    return Backend()


@pytest.fixture
def limit_of_two_names(monkeypatch):
    monkeypatch.setattr("barnacle_trio._status.barnacle_counts.MAX_CLOSED_NAMES", 2)
    monkeypatch.setattr("barnacle_trio.metrics._otel.MAX_CLOSED_NAMES", 2)


@remote
async def work() -> None:
    pass


async def fail() -> None:
    raise ZeroDivisionError


async def next_measurement():
    await trio.sleep(MEASURE_INTERVAL + 1)


def open_for_one_round(node, name, **options):
    return open_barnacle(epmd([node.name]), node, name=name, poll_interval=1000, **options)


async def run_round(node, name, **options):
    async with open_for_one_round(node, name, **options) as barnacle:
        await trio.sleep(1)
    return barnacle


async def serve_one_call(node):
    async with trio.open_nursery() as nursery:
        await nursery.start(node.serve, work)
        await node.run(work)
        nursery.cancel_scope.cancel()


async def test_last_export_has_the_counts_of_each_node(autojump_clock, backend):
    for total in 1, 2:
        async with open_node() as node:
            backend.observe(node)
            await run_round(node, "main")
            await serve_one_call(node)

        assert backend.export("rounds") == {"main": total}
        assert backend.export("function.runs", "function") == {"work": total}


async def test_last_export_has_series_of_only_an_earlier_node(autojump_clock, backend):
    async with open_node() as node:
        backend.observe(node)
        await serve_one_call(node)
    async with open_node() as node:
        backend.observe(node)
        assert backend.export("function.runs", "function") == {}

    assert backend.export("function.runs", "function") == {"work": 1}


async def test_missed_shutdown_event_is_counted(autojump_clock, backend):
    send, _receive = trio.open_memory_channel(1)
    send.send_nowait("this fills the channel")
    async with open_node() as node:
        backend.observe(node)
        barnacle = await run_round(node, "main", listener=send)

    assert backend.export("missed_events")["main"] == barnacle.status().missed > 0


async def test_missed_events_of_one_name_add_up(autojump_clock, backend):
    send, _receive = trio.open_memory_channel(1)
    send.send_nowait("this fills the channel")
    async with open_node() as node:
        backend.observe(node)
        barnacles = [await run_round(node, "main", listener=send.clone()) for _ in range(2)]

    first, second = (barnacle.status().missed for barnacle in barnacles)
    assert min(first, second) > 0
    assert backend.export("missed_events") == {"main": first + second}


async def test_last_export_has_a_function_that_only_failed(autojump_clock, backend):
    async with open_node() as node, trio.open_nursery() as nursery:
        backend.observe(node)
        await nursery.start(node.serve, work.implement(fail))
        with pytest.raises(RemoteError):
            await node.run(work)
        nursery.cancel_scope.cancel()

    assert backend.export("function.runs", "result") == {"ok": 0, "error": 1, "cancelled": 0}


async def test_task_crashes_are_not_counted_again_by_the_next_node(autojump_clock, backend):
    async def crash(*, task_status):
        task_status.started()
        await fail()

    for crashes in (1, 2, 3):
        async with open_node() as node:
            backend.observe(node)
            await supervise(ChildSpec("tail", crash, restart="temporary"))
            await trio.sleep(MEASURE_INTERVAL + 1)
            assert backend.export("task.crashes", "task") == {"tail": crashes}


async def test_counters_continue_after_a_child_restarts(autojump_clock, backend):
    async def strategy(_local):
        if bugs:
            raise bugs.pop()
        return []

    bugs, started = [], []
    options = {"restart_policy": RestartPolicy(max_restarts=0), "on_start": started.append}
    async with open_node() as node, trio.open_nursery() as nursery:
        backend.observe(node)
        await nursery.start(supervise, barnacle_child(strategy, node, name="main", **options))
        await trio.sleep(100)
        assert backend.export("restarts") == {"main": 0}

        bugs.append(ZeroDivisionError())
        await trio.sleep(20)
        assert backend.export("restarts") == {"main": 1}
        nursery.cancel_scope.cancel()

    first, second = (barnacle.status().refreshes for barnacle in started)
    expected = {"complete": first + second, "partial": 0, "failed": 1}
    assert backend.export("rounds", "result") == expected


async def test_series_still_end_for_prometheus_and_read_metrics(autojump_clock, backend):
    async with open_node() as node, open_for_one_round(node, "open"):
        backend.observe(node)
        await run_round(node, "closed")
        await serve_one_call(node)
        await next_measurement()

        samples = {metric.name: metric.samples for metric in metrics.read_metrics(node)}
        assert samples["barnacle.restarts"] == (({"barnacle": "open"}, 0),)
        assert samples["barnacle.function.runs"] == ()
        text = metrics.prometheus_text(node)
        assert 'barnacle="open"' in text
        assert 'barnacle="closed"' not in text
        assert "runs_total{" not in text

    assert metrics.read_metrics(node) == ()
    assert "_total" not in metrics.prometheus_text(node)


async def test_node_drops_the_oldest_closed_names(autojump_clock, backend, limit_of_two_names):
    async with open_node() as node:
        backend.observe(node)
        await run_round(node, "main")
        async with open_for_one_round(node, "main"):
            for name in "main", "a", "b", "c":
                await run_round(node, name)
            await next_measurement()
            assert backend.export("rounds") == {"main": 3}

    assert backend.export("rounds") == {"c": 1, "main": 3}


async def test_meter_drops_the_oldest_closed_names(autojump_clock, backend, limit_of_two_names):
    for name in "abcd":
        async with open_node() as node:
            backend.observe(node)
            await fail_to_dial(node)
            await run_round(node, "main")
            await run_round(node, name)

    assert backend.export("rounds") == {"main": 4, "c": 1, "d": 1}
    assert backend.export("dials", "result")["unreachable"] == 4


async def test_failed_last_measurement_keeps_the_previous_one(backend, monkeypatch, caplog):
    async with open_node() as node:
        await fail_to_dial(node)
        backend.observe(node)
        monkeypatch.setattr("barnacle_trio._node.monitoring.metrics.function_metrics", None)

    assert backend.export("dials", "result")["unreachable"] == 1
    assert "could not collect metrics" in caplog.text


@in_loop
async def test_last_export_on_asyncio(backend):
    async with aio.open_node(unique("web"), cookie=COOKIE) as node:
        backend.observe(node)
        async with aio.open_barnacle(epmd([node.name]), node) as barnacle:
            await barnacle.refresh()
        async with asyncio.TaskGroup() as tasks:
            serving = tasks.create_task(node.serve(work))
            await node.run(work)
            serving.cancel()

    assert backend.export("function.runs", "function") == {"work": 1}
    assert backend.export("rounds")[barnacle.name] > 0


def test_last_export_of_blocking_client(backend):
    with testing.open_client(work) as client:
        backend.observe(client)
        client.run(work)

    assert backend.export("rounds")["client"] > 0
    assert backend.export("function.calls", "function") == {"work": 1}
    assert backend.export("function.runs", "function") == {}
