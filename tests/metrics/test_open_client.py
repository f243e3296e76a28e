"""OpenTelemetry exports of a blocking client that is still open."""

import math
import os
import threading
import traceback
from concurrent import futures
from contextlib import contextmanager

import pytest
import trio
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import ConsoleMetricExporter, PeriodicExportingMetricReader

from barnacle_trio import metrics, remote
from barnacle_trio._node.monitoring import metrics as node_metrics
from barnacle_trio.metrics import _otel
from barnacle_trio.testing import open_client
from tests.metrics.test_otel import Telemetry, fail_to_dial, open_node
from tests.support.platforms import needs_posix
from tests.support.process import WAIT_TIMEOUT


@remote
async def work() -> None:
    pass


@pytest.fixture
def requests(monkeypatch):
    """Record each request for a measurement that an export sends to an event loop."""
    run_sync_soon = trio.lowlevel.TrioToken.run_sync_soon
    requests = []

    def record(token, function, *args, **options):
        if getattr(function, "__module__", None) == node_metrics.__name__:
            requests.append(function)
        run_sync_soon(token, function, *args, **options)

    monkeypatch.setattr(trio.lowlevel.TrioToken, "run_sync_soon", record)
    return requests


@pytest.fixture
def client(monkeypatch):
    monkeypatch.setattr(node_metrics, "MEASURE_INTERVAL", 1000)
    monkeypatch.setattr(node_metrics, "READ_TIMEOUT", WAIT_TIMEOUT)
    with open_client(work) as client:
        yield client


@pytest.fixture
def telemetry(client):
    telemetry = Telemetry()
    telemetry.observe(client)
    return telemetry


@pytest.fixture
def exported_calls(telemetry, caplog):
    def export():
        calls = telemetry.value("barnacle.function.calls", {"function": "work", "outcome": "ok"})
        # The SDK only logs the exception of a callback, and exports the other instruments.
        assert not [record for record in caplog.records if record.exc_info]
        return calls

    return export


def test_each_export_measures_once(client, exported_calls, requests):
    for total in 1, 2:
        client.run(work)
        assert exported_calls() == total
        assert len(requests) == total


def test_blocked_loop_delays_only_one_export(client, exported_calls, requests, monkeypatch):
    client.run(work)
    assert exported_calls() == 1
    client.run(work)

    monkeypatch.setattr(node_metrics, "READ_TIMEOUT", 0)
    monkeypatch.setattr("barnacle_trio.blocking._loop.PAUSE_TIMEOUT", WAIT_TIMEOUT)
    resume = threading.Event()
    client._loop().pause(until=resume)
    assert [exported_calls(), exported_calls()] == [1, 1]
    assert len(requests) == 2

    resume.set()
    monkeypatch.setattr(node_metrics, "READ_TIMEOUT", WAIT_TIMEOUT)
    client.run(work)
    assert exported_calls() == 3


@pytest.fixture
def blocked_loop(client, monkeypatch):
    """Return a context manager that blocks the client's event loop."""
    monkeypatch.setattr("barnacle_trio.blocking._loop.PAUSE_TIMEOUT", WAIT_TIMEOUT)

    @contextmanager
    def block():
        resume = threading.Event()
        client._loop().pause(until=resume)
        try:
            yield
        finally:
            resume.set()

    return block


@pytest.mark.real_time
@pytest.mark.parametrize("is_idle", [False, True], ids=["measuring", "idle"])
def test_short_flush_exports_the_last_measurement(is_idle, client, blocked_loop):
    exports = []
    exporter = ConsoleMetricExporter(formatter=lambda data: exports.append(data) or "")
    reader = PeriodicExportingMetricReader(exporter, math.inf)
    provider = MeterProvider([reader], shutdown_on_exit=False)
    client.run(work)
    metrics.observe(client, provider.get_meter("app"))
    client.run(work)
    if is_idle:  # As after five minutes without an export.
        client._call_with_node(lambda node: node._runtime.metrics._is_current.clear())

    with blocked_loop():
        assert provider.force_flush(timeout_millis=4000)  # Shorter than the test's `READ_TIMEOUT`.

    [export] = exports
    exported = export.resource_metrics[0].scope_metrics[0].metrics
    [calls] = [metric for metric in exported if metric.name == "barnacle.function.calls"]
    assert sum(point.value for point in calls.data.data_points) == 1


def test_short_flushes_share_one_wait(client, telemetry, blocked_loop, requests, monkeypatch):
    monkeypatch.setattr(node_metrics, "READ_TIMEOUT", 0.003)
    _meter, instruments = _otel._instruments.find(telemetry.provider.get_meter("app"))
    [writer] = instruments._writers
    for _ in range(2):
        requests.clear()
        with blocked_loop():
            for _ in range(5):
                writer.refresh_from_thread(0.002)

        # The first wait leaves time for a second one, which may be for the export at exit.
        assert len(requests) == 2
        client.run(work)


def test_export_after_the_client_has_closed(client, exported_calls):
    client.run(work)
    client.close()
    assert exported_calls() == 1


def test_export_in_the_client_thread_does_not_wait(client, exported_calls, requests):
    client._call_with_node(lambda _node: exported_calls())
    assert requests == []


def check_in_forked_child(check):
    pid = os.fork()
    if pid == 0:
        try:
            check()
            os._exit(0)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0) == (pid, 0)


@needs_posix("fork")
@pytest.mark.filterwarnings("ignore:.* is multi-threaded:DeprecationWarning")
def test_export_in_a_forked_child_does_not_wait(client, exported_calls, requests):
    def exports_the_values_of_the_parent():
        requests.clear()
        assert exported_calls() == 1
        assert requests == []

    client.run(work)
    assert exported_calls() == 1
    check_in_forked_child(exports_the_values_of_the_parent)


@needs_posix("fork")
@pytest.mark.filterwarnings("ignore:.* is multi-threaded:DeprecationWarning")
def test_node_of_a_forked_child_continues_the_counters(client, telemetry, exported_calls):
    def exports_its_own_calls_too():
        with open_client(work) as own_client:
            telemetry.observe(own_client)
            for _ in range(7):
                own_client.run(work)
            assert exported_calls() == 1 + 7

    client.run(work)
    assert exported_calls() == 1
    check_in_forked_child(exports_its_own_calls_too)


async def test_export_does_not_wait_for_other_nodes(requests):
    telemetry = Telemetry()
    async with open_node() as node:
        await fail_to_dial(node)
        telemetry.observe(node)
        assert await trio.to_thread.run_sync(telemetry.failed_dials) == 1
    assert requests == []


async def test_export_waits_for_an_idle_node_to_measure(monkeypatch):
    monkeypatch.setattr(node_metrics, "READ_TIMEOUT", WAIT_TIMEOUT)
    telemetry = Telemetry()
    async with open_node() as node:
        telemetry.observe(node)
        node._runtime.metrics._is_current.clear()  # As after five minutes without an export.
        await fail_to_dial(node)

        with futures.ThreadPoolExecutor() as exporter:
            export = exporter.submit(telemetry.failed_dials)
            # Block the event loop, so that an export that does not wait gets the old value.
            futures.wait([export], timeout=0.2)
            assert await trio.to_thread.run_sync(export.result) == 1


async def test_requested_measurement_is_refreshed_until_the_node_closes(monkeypatch):
    monkeypatch.setattr(node_metrics, "READ_TIMEOUT", WAIT_TIMEOUT)
    monkeypatch.setattr(node_metrics, "MEASURE_INTERVAL", 0)
    send, measurements = trio.open_memory_channel(float("inf"))

    def measure():
        send.send_nowait(None)
        return ("a metric",)

    writer = node_metrics.MetricsWriter("a@memory", measure)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(writer.run)
        await trio.to_thread.run_sync(writer.refresh_from_thread)
        with trio.fail_after(WAIT_TIMEOUT):
            for _ in range(2):
                await measurements.receive()
        nursery.cancel_scope.cancel()

    await trio.to_thread.run_sync(writer.refresh_from_thread)
    assert writer.read() == ()
