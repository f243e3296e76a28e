"""Traces follow remote calls. These tests use the real OpenTelemetry SDK."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress

import pytest
import trio
import trio.lowlevel
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from barnacle_trio import Atom, RemoteError, aio, remote
from barnacle_trio._calls.remote.tracing import start_client_span
from tests.calls.remote.shop import (
    ORDER,
    OutOfStock,
    discount,
    nap,
    open_cluster,
    read,
    split,
    tokens,
)
from tests.support.process import PYTHON, run_program, until


class Recorder:
    def __init__(self):
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))

    def paths(self):
        """Return each span with its ancestors, such as "request > client nap"."""
        spans = {span.context.span_id: span for span in self.exporter.get_finished_spans()}

        def path(span):
            label = f"{span.kind.name.lower()} {span.name}".removeprefix("internal ")
            if span.parent is None:
                return label
            parent = spans[span.parent.span_id]
            assert parent.context.trace_id == span.context.trace_id
            return f"{path(parent)} > {label}"

        return sorted(map(path, spans.values()))


@pytest.fixture
def recorder(monkeypatch):
    recorder = Recorder()
    # `set_tracer_provider` works only once in a process, and would affect all other tests.
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: recorder.provider)
    return recorder


def span(name):
    return trace.get_tracer("test").start_as_current_span(name)


def call_paths(name, parent="request"):
    client = f"{parent} > client {name}"
    return [client, f"{client} > server {name}", f"{client} > server {name} > inside"]


@remote
def plain(number: int) -> int:
    with span("inside"):
        return number


@remote
async def on_trio(number: int) -> int:
    await trio.lowlevel.checkpoint()
    return plain(number)


@remote
def plain_stream() -> Iterator[int]:
    yield 1
    yield plain(2)


@remote
async def trio_stream() -> AsyncIterator[int]:
    yield 1
    yield await on_trio(2)


async def test_context_reaches_every_kind_of_function(recorder, caplog):
    @remote
    async def outer() -> int:
        return await worker.run(plain, 1)

    with span("serving"):
        async with open_cluster(plain, on_trio, plain_stream, trio_stream, outer) as nodes:
            caller, worker = nodes
            with trace.use_span(trace.INVALID_SPAN), span("request"):
                await caller.run(on_trio, 1)
                await caller.run(outer)
                await read(caller, plain_stream)
                await read(caller, trio_stream)
                async with caller.run_many(plain, [1, 2]) as done:
                    assert len([job async for job in done]) == 2
            await caller.rpc(worker.name, "python", "plain", 1)

    expected = ["request", "serving", "server plain", "server plain > inside"]
    for name in ("on_trio", "plain_stream", "trio_stream", "plain", "plain"):
        expected += call_paths(name)
    expected += call_paths("outer")[:2] + call_paths("plain", call_paths("outer")[1])
    assert recorder.paths() == sorted(expected)
    assert caplog.messages == []


def test_context_reaches_asyncio(recorder, epmd_port, monkeypatch):
    monkeypatch.setenv("ERL_EPMD_PORT", str(epmd_port))

    @remote
    async def call() -> int:
        await asyncio.sleep(0.001)
        return plain(1)

    @remote
    async def stream() -> AsyncIterator[int]:
        yield await call()

    async def main():
        async with aio.open_node("traced@127.0.0.1", cookie="my_cookie") as node:
            serving = asyncio.create_task(node.serve(call, stream))
            with span("request"):
                await node.run(call)
                await read(node, stream)
        await serving

    asyncio.run(main())
    assert recorder.paths() == ["request", *call_paths("call"), *call_paths("stream")]


async def test_both_spans_record_the_exception(recorder):
    async with open_cluster(discount, split, nap) as (caller, _):
        with pytest.raises(OutOfStock):
            await caller.run(discount, ORDER, percent=500)
        with pytest.raises(OutOfStock):
            await read(caller, split, ORDER, 1)
        async with caller.run_many(nap, [-1]) as done:
            with pytest.raises(RemoteError):
                _ = (await done.receive()).result

    spans = recorder.exporter.get_finished_spans()
    assert [span.status.status_code for span in spans] == [trace.StatusCode.ERROR] * 6
    assert [event.name for span in spans for event in span.events] == ["exception"] * 6
    types = [span.attributes["error.type"] for span in spans]
    assert types == ["tests.calls.remote.shop.OutOfStock"] * 4 + ["ValueError"] * 2


async def test_abandoned_calls_end_their_spans(recorder, autojump_clock):
    async with open_cluster(nap) as (caller, _):
        with trio.move_on_after(5):
            await caller.run(nap, 60)
        async with caller.run_many(nap, [60]):
            await trio.sleep(5)
        await until(lambda: len(recorder.exporter.get_finished_spans()) == 4)
    assert all(span.status.is_unset for span in recorder.exporter.get_finished_spans())


@pytest.mark.parametrize("context", [7, {b"traceparent": b"\xff"}, {1: 2}])
async def test_malformed_context_starts_a_new_trace(recorder, context):
    async with open_cluster(nap) as (caller, _):
        await caller.run_job("remote:nap", {Atom("args"): [0], Atom("trace"): context})
    assert recorder.paths() == ["server nap"]


def test_nothing_is_sent_without_a_provider():
    request = {}
    assert (start_client_span("nap", request), request) == (None, {})


WITHOUT_TRACING = """
import sys, trio
from tests.calls.remote.shop import nap, open_cluster

async def main():
    async with open_cluster(nap) as (caller, _):
        await caller.run(nap, 0)

trio.run(main)
print("opentelemetry" in sys.modules)
"""


@pytest.mark.slow
async def test_opentelemetry_is_not_imported():
    async with run_program(*PYTHON, "-c", WITHOUT_TRACING) as program:
        result = await program.end(None)
    assert result.out == "False\n", result.err


async def test_lambda_with_an_async_model_stays_in_the_trace(recorder):
    async def model(number):
        await trio.lowlevel.checkpoint()
        with span("inside"):
            raise KeyError(number)

    async with open_cluster(plain.implement(lambda number: model(number))) as (caller, _):
        with span("request"), pytest.raises(RemoteError):
            await caller.run(plain, 1)

    assert recorder.paths() == ["request", *call_paths("plain")]
    inside, server, client, _request = recorder.exporter.get_finished_spans()
    assert inside.end_time <= server.end_time
    assert server.attributes["error.type"] == client.attributes["error.type"] == "KeyError"


async def test_spans_name_the_function_and_the_worker(recorder):
    async with open_cluster(plain, plain_stream) as (caller, worker):
        await caller.run(plain, 1)
        await read(caller, plain_stream)
        async with caller.run_many(plain, [1]) as done:
            await done.receive()

    spans = [span for span in recorder.exporter.get_finished_spans() if span.name != "inside"]
    assert len(spans) == 6
    for finished in spans:
        assert dict(finished.attributes) == {
            "rpc.system": "barnacle_trio",
            "rpc.system.name": "barnacle_trio",
            "rpc.method": finished.name,
            "server.address": "h",
            "barnacle.worker": worker.name,
        }


async def test_span_of_a_timed_out_call_names_the_worker(recorder, autojump_clock):
    async with open_cluster(nap, tokens) as (caller, worker):
        with pytest.raises(TimeoutError):
            await caller.run(nap.options(timeout=5), 60)
        with pytest.raises(TimeoutError):
            await read(caller, tokens.options(timeout=5), "late", pause=60)
        async with caller.run_many(nap.options(timeout=5), [60]) as done:
            with pytest.raises(TimeoutError):
                _ = (await done.receive()).result

    spans = recorder.exporter.get_finished_spans()
    clients = [span for span in spans if span.kind is trace.SpanKind.CLIENT]
    assert [span.attributes["barnacle.worker"] for span in clients] == [worker.name] * 3


async def test_each_call_of_a_batch_has_its_own_spans(recorder):
    sizes = []

    def model(numbers):
        sizes.append(len(numbers))
        with span("inside"):
            return [number or KeyError(number) for number in numbers]

    async def call(number):
        with span("request"), suppress(RemoteError):
            await caller.run(plain, number)

    served = plain.implement(model, batch=8)
    async with open_cluster(served) as (caller, _), trio.open_nursery() as nursery:
        for number in range(3):
            nursery.start_soon(call, number)

    client, server, inside = call_paths("plain")
    assert sizes == [3]
    assert recorder.paths() == sorted(["request", client, server] * 3 + [inside])
    failed = [span for span in recorder.exporter.get_finished_spans() if not span.status.is_ok]
    assert len(failed) == 2
    assert failed[0].context.trace_id == failed[1].context.trace_id


def test_provider_need_not_be_hashable(recorder, monkeypatch):
    monkeypatch.setattr(TracerProvider, "__hash__", None)
    start_client_span("nap", {}).span.end()
    assert recorder.paths() == ["client nap"]
