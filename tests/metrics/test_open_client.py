"""OpenTelemetry exports of a blocking client that is still open."""

import os
import threading

import pytest
import trio

from barnacle_trio import remote
from barnacle_trio._node import metrics as node_metrics
from barnacle_trio.testing import open_client
from tests.metrics.test_otel import Telemetry, fail_to_dial, open_node
from tests.support.platforms import needs_posix
from tests.support.process import WAIT_TIMEOUT


@remote
async def work() -> None: ...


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
def exported_calls(client):
    telemetry = Telemetry()
    telemetry.observe(client)
    return lambda: telemetry.value("barnacle.function.calls", {"function": "work", "outcome": "ok"})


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


def test_export_in_the_client_thread_does_not_wait(client, exported_calls, requests):
    client._call_with_node(lambda _node: exported_calls())
    assert requests == []


@needs_posix("fork")
@pytest.mark.filterwarnings("ignore:.* is multi-threaded:DeprecationWarning")
def test_export_in_a_forked_child_does_not_wait(exported_calls, requests):
    pid = os.fork()
    if pid == 0:
        try:
            exported_calls()
        finally:
            os._exit(len(requests))
    assert os.waitpid(pid, 0) == (pid, 0)


async def test_export_does_not_wait_for_other_nodes(requests):
    telemetry = Telemetry()
    async with open_node() as node:
        await fail_to_dial(node)
        telemetry.observe(node)
        assert await trio.to_thread.run_sync(telemetry.failed_dials) == 1
    assert requests == []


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
