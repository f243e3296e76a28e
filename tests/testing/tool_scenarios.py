"""The programs of `test_other_tools.py`. The arguments are a function's name and its arguments."""

import gc
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import make_dataclass
from datetime import UTC, date, datetime, timedelta
from typing import Any

import trio
from trio.testing import MockClock

import barnacle_trio


def check_dates():
    """Use the classes that the names `date` and `datetime` refer to now."""
    from barnacle_trio._conversion.api import from_command_line

    day, moment = date(2024, 1, 2), datetime(2024, 1, 2, 3, tzinfo=UTC)
    invoice = make_dataclass("Invoice", [("day", date), ("paid", datetime | None)])
    for value, annotation in [
        (day, date),
        (moment, datetime),
        (moment, date | datetime),
        (day, datetime | date | str),
        ({day: [moment]}, dict[date, list[datetime]]),
        ([day, moment], Any),
        (invoice(day, moment), invoice),
    ]:
        term = barnacle_trio.to_term(value, annotation)
        assert barnacle_trio.from_term(term, annotation) == value
    assert from_command_line("2024-01-02", date) == day
    term = barnacle_trio.to_term(invoice(day, moment), invoice)
    received = barnacle_trio.from_term(term, invoice)
    assert (type(received.day), type(received.paid)) == (date, datetime)

    try:
        barnacle_trio.to_term(moment, date)
    except barnacle_trio.ConversionError:
        return
    raise AssertionError("a datetime was cut to a date")


def check_calls():
    from barnacle_trio.testing import open_client

    @barnacle_trio.remote
    def next_day(day: "date") -> "date":
        return day + timedelta(days=1)

    @barnacle_trio.remote
    def repeat(day: date, count: int) -> Iterator[date]:
        yield from count * [day]

    day = date(2024, 1, 1)
    with open_client(next_day, repeat) as client:
        assert client.run(next_day, day) == date(2024, 1, 2)
        with client.stream(repeat, day, 100) as days:
            assert list(days) == 100 * [day]


def frozen_dates(first_use):
    from freezegun import freeze_time

    async def check_status():
        from barnacle_trio.testing import open_memory_nodes

        async with open_memory_nodes("a@127.0.0.1") as (node,):
            started = node.status().as_json()["node"]["started"]
            with freeze_time("2024-01-01", ignore=["trio"]):
                assert node.status().as_json()["node"]["started"] == started

    if first_use == "unfrozen":
        check_dates()
    for context in freeze_time("2024-01-01"), nullcontext(), freeze_time("2025-01-01"):
        with context:
            check_dates()
            check_calls()
    trio.run(check_status)


def configure_logfire(**options):
    import logfire

    logfire.configure(send_to_logfire=False, console=False, distributed_tracing=True, **options)


def logfire_spans():
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
    from pydantic import BaseModel

    from barnacle_trio.testing import open_client

    class Order(BaseModel):  # Logfire's plugin for pydantic wraps its validator.
        count: int

    @barnacle_trio.remote
    def double(order: Order) -> Order:
        return Order(count=2 * order.count)

    for _configuration in range(2):
        exporter = InMemorySpanExporter()
        configure_logfire(additional_span_processors=[SimpleSpanProcessor(exporter)])
        with open_client(double) as client:
            assert client.run(double, Order(count=21)) == Order(count=42)
        spans = {span.kind.name: span for span in exporter.get_finished_spans()}
        assert spans["SERVER"].parent.span_id == spans["CLIENT"].context.span_id


def observe_nodes(*steps):
    """Open a node for each step. Check that the reader that the step returns sees that node."""
    from opentelemetry.metrics import get_meter

    from barnacle_trio.metrics import observe
    from barnacle_trio.testing import open_memory_nodes

    async def main():
        for step in steps:
            async with open_memory_nodes("a@127.0.0.1") as (node,):
                observe(node, get_meter("my_app"))
                gc.collect()
                [resource] = step().get_metrics_data().resource_metrics
                [started] = [
                    point.value
                    for scope in resource.scope_metrics
                    for metric in scope.metrics
                    if metric.name == "barnacle.start_timestamp"
                    for point in metric.data.data_points
                ]
                assert started == node._runtime.view.started.wall
                await trio.sleep(10)

    trio.run(main, clock=MockClock(autojump_threshold=0))


def late_meter_provider():
    from opentelemetry.metrics import set_meter_provider
    from opentelemetry.sdk.metrics import MeterProvider
    from opentelemetry.sdk.metrics.export import InMemoryMetricReader

    reader = InMemoryMetricReader()

    def set_provider():
        set_meter_provider(MeterProvider([reader]))
        return reader

    observe_nodes(set_provider, lambda: reader, lambda: reader)


def logfire_metrics():
    from logfire import MetricsOptions
    from opentelemetry.sdk.metrics.export import InMemoryMetricReader

    def configure():
        reader = InMemoryMetricReader()
        configure_logfire(metrics=MetricsOptions(additional_readers=[reader]))
        return reader

    first = configure()
    observe_nodes(lambda: first, lambda: first, configure)


def mixes_bytes_and_text():
    from barnacle_trio._base.formatting import shorten
    from barnacle_trio._conversion.api import from_command_line

    point = make_dataclass("Point", [("x", int)])
    assert from_command_line('{"x": 1}', point) == barnacle_trio.from_term({b"x": 1}, point)
    assert "reason" in shorten(b"reason")
    try:
        barnacle_trio.TlsOptions(b"-----BEGIN PRIVATE KEY-----", verify=False)
    except barnacle_trio.ConfigurationError:
        return
    raise AssertionError("a key was accepted as a path")


def opens_node(port):
    async def main():
        async with barnacle_trio.open_node("a@127.0.0.1", epmd=barnacle_trio.FixedPort(int(port))):
            pass

    trio.run(main)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
    print("passed")
