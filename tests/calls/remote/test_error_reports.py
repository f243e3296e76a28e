"""What a worker logs about the exceptions of its functions, and what the real Sentry SDK gets."""

import json
import logging
import re
from collections.abc import Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial

import anyio
import pytest
import trio
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from barnacle_trio import RemoteError, propagate_context, remote
from barnacle_trio._base import propagation
from barnacle_trio._calls.remote.function import with_max_concurrent
from barnacle_trio._execution.failure_log import INTERVAL_SECONDS, MAX_ERRORS_PER_INTERVAL
from barnacle_trio.testing import open_memory_nodes
from tests.calls.remote import buggy
from tests.calls.remote.buggy import request_id
from tests.calls.remote.shop import open_cluster, read
from tests.support.process import until


@remote(raises=OverflowError)
def quotient(number: int) -> float:
    raise NotImplementedError


@remote(raises=OverflowError)
def quotients(number: int) -> Iterator[float]:
    raise NotImplementedError


@remote
async def load(settings: str, document: str) -> None:
    json.loads(settings)
    json.loads(document)


@pytest.fixture
def records(caplog):
    """Return the captured records. Each has the request id and the span that a filter saw."""

    def add_context(record):
        record.request_id = request_id.get()
        record.span = trace.get_current_span()
        return True

    propagate_context(request_id)
    handler = logging.Handler()
    captured = []
    handler.emit = captured.append
    handler.addFilter(add_context)
    logging.root.addHandler(handler)
    yield captured
    logging.root.removeHandler(handler)
    propagation.variables.remove(request_id)


@pytest.fixture
def sentry_events():
    sentry_sdk = pytest.importorskip(
        "sentry_sdk", reason="it needs Sentry (pip install sentry-sdk)"
    )
    from sentry_sdk.integrations.logging import LoggingIntegration

    events = []

    class MemoryTransport(sentry_sdk.transport.Transport):
        def capture_envelope(self, envelope):
            events.extend(filter(None, [envelope.get_event()]))

    client = sentry_sdk.Client(
        dsn="http://key@127.0.0.1/1",  # Nothing is sent there.
        transport=MemoryTransport(),
        integrations=[LoggingIntegration(level=logging.INFO, event_level=logging.ERROR)],
        default_integrations=False,
        auto_enabling_integrations=False,
        release="test",
    )
    sentry_sdk.get_global_scope().set_client(client)
    with sentry_sdk.isolation_scope():  # A program has one from its import of Sentry.
        yield events
    sentry_sdk.get_global_scope().set_client(None)
    client.close()


@asynccontextmanager
async def open_worker(function):
    async with open_memory_nodes("w@h") as (node,), anyio.create_task_group() as tasks:
        await tasks.start(node.serve, function)
        yield node
        tasks.cancel_scope.cancel()


PLACES = ["trio", "asyncio", "thread", pytest.param("process", marks=pytest.mark.slow)]


def implement(declaration, name, place, batch=None):
    function = getattr(buggy, f"{name}_async" if place in ("trio", "asyncio") else name)
    return declaration.implement(function, batch=batch, in_process=place == "process")


@pytest.mark.parametrize("shape", ["call", "batch", "stream"])
@pytest.mark.parametrize("place", PLACES)
def test_bug_is_reported_in_the_context_of_its_call(shape, place, records, sentry_events):
    function = {
        "call": implement(quotient, "divide", place),
        "batch": implement(quotient, "divide_all", place, batch=4),
        "stream": implement(quotients, "quotients", place),
    }[shape]

    async def main():
        async with open_worker(function) as node:
            for request, number in (("first", 0), ("listed", -1), ("second", 0)):
                request_id.set(request)
                with pytest.raises(OverflowError if number else RemoteError):
                    await (
                        read(node, function, number)
                        if shape == "stream"
                        else node.run(function, number)
                    )

    anyio.run(main, backend="asyncio" if place == "asyncio" else "trio")

    assert [(r.levelname, r.request_id) for r in records] == [
        ("ERROR", "first"),
        ("ERROR", "second"),
    ]
    assert all(function.name in record.getMessage() for record in records)
    assert len(sentry_events) == 2
    for event in sentry_events:
        [exception] = event["exception"]["values"]
        assert exception["type"] == "ZeroDivisionError"
        assert exception["stacktrace"]["frames"][-1]["function"] == "divide"


async def test_calls_get_no_scope_unless_sentry_is_initialized():
    sentry_sdk = pytest.importorskip(
        "sentry_sdk", reason="it needs Sentry (pip install sentry-sdk)"
    )

    @remote
    async def scope_id() -> int:
        return id(sentry_sdk.get_isolation_scope())

    with sentry_sdk.isolation_scope() as scope:
        async with open_worker(scope_id) as node:
            assert await node.run(scope_id) == id(scope)


@pytest.mark.parametrize("open_scope", ["new_scope", "isolation_scope"])
async def test_calls_get_a_scope_if_the_sentry_client_is_not_global(open_scope, sentry_events):
    import sentry_sdk

    @remote
    async def pay(tag: str) -> None:
        sentry_sdk.set_tag(tag, "paying")
        raise ValueError(tag)

    with getattr(sentry_sdk, open_scope)() as scope:
        scope.set_client(sentry_sdk.get_client())
        sentry_sdk.get_global_scope().set_client(None)
        async with open_worker(pay) as node:
            for tag in ("first", "second"):
                with pytest.raises(RemoteError):
                    await node.run(pay, tag)

    assert [list(event["tags"]) for event in sentry_events] == [["first"], ["second"]]


def call_data(event):
    """Return the user, the tags and the program's breadcrumbs of a Sentry event."""
    crumbs = event.get("breadcrumbs", {}).get("values", [])
    messages = [crumb["message"] for crumb in crumbs if crumb["category"] == "shop"]
    return event.get("user"), list(event.get("tags", {})), messages


@pytest.mark.parametrize("shape", ["call", "batch", "stream"])
@pytest.mark.parametrize("place", PLACES)
def test_sentry_event_has_no_data_of_other_calls(shape, place, sentry_events):
    function = {
        "call": implement(quotient, "charge", place),
        "batch": implement(quotient, "charge_all", place, batch=4),
        "stream": implement(quotients, "charges", place),
    }[shape]

    async def main():
        async with open_worker(function) as node:
            call = partial(read, node) if shape == "stream" else node.run
            await call(function, 1)
            for number in (2, 0):
                with pytest.raises(RemoteError):
                    await call(function, number)

    anyio.run(main, backend="asyncio" if place == "asyncio" else "trio")

    nothing = (None, [], [])
    own = nothing if place == "process" else ({"id": 2}, ["tag2"], ["charging 2"])
    assert list(map(call_data, sentry_events)) == [own, nothing]


async def test_concurrent_calls_keep_their_sentry_users(sentry_events, autojump_clock):
    import sentry_sdk

    @remote
    async def pay(user: str, seconds: int) -> None:
        sentry_sdk.set_user({"id": user})
        await trio.sleep(seconds)
        raise ValueError(user)

    async def call(*arguments):
        with pytest.raises(RemoteError):
            await caller.run(pay, *arguments)

    with sentry_sdk.isolation_scope():
        sentry_sdk.set_tag("region", "north")
        async with open_cluster(pay) as (caller, _), trio.open_nursery() as nursery:
            nursery.start_soon(call, "ann", 3)
            await trio.sleep(1)
            await call("bob", 1)

    assert list(map(call_data, sentry_events)) == [
        ({"id": "bob"}, ["region"], []),
        ({"id": "ann"}, ["region"], []),
    ]


async def test_sentry_event_of_a_caller_names_the_type_and_the_worker(sentry_events):
    import sentry_sdk

    async with open_cluster(load) as (caller, worker):
        with pytest.raises(RemoteError) as raised:
            await caller.run(load, "bad", "1")
    sentry_sdk.capture_exception(raised.value)

    [exception] = sentry_events[-1]["exception"]["values"]
    assert f"JSONDecodeError was raised on {worker.name}" in exception["value"]


@pytest.mark.parametrize("place", PLACES)
def test_bug_in_the_cleanup_of_a_generator_is_reported(place, records):
    async def main():
        async with open_worker(implement(quotients, "bad_cleanup", place)) as node:
            request_id.set("reader")
            async with node.stream(quotients, 0) as items:
                await anext(items)

    anyio.run(main, backend="asyncio" if place == "asyncio" else "trio")

    [record] = records
    assert (record.levelname, record.request_id) == ("ERROR", "reader")
    assert record.exc_info[0] is ZeroDivisionError


async def fail_together(function, node):
    async def call(request):
        request_id.set(request)
        with pytest.raises(RemoteError):
            await node.run(function, 0)

    async with trio.open_nursery() as nursery:
        for request in "abcd":
            nursery.start_soon(call, request)


@pytest.mark.parametrize("in_process", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_exception_of_a_whole_batch_is_logged_once(in_process, records):
    function = quotient.implement(buggy.raise_size, batch=4, in_process=in_process)
    async with open_cluster(with_max_concurrent(function, 1)) as (caller, _):
        await fail_together(quotient, caller)

    sizes = [record.exc_info[1].args[0] for record in records]
    assert sum(sizes) == 4 > len(sizes)
    assert [record.request_id == "-" for record in records] == [size > 1 for size in sizes]


async def test_exception_for_one_call_of_a_batch_has_its_context(records, autojump_clock):
    async def fail(numbers):
        await trio.sleep(1)
        return [ValueError() for _ in numbers]

    async with open_cluster(quotient.implement(fail, batch=4)) as (caller, _):
        await fail_together(quotient, caller)

    assert sorted(record.request_id for record in records) == list("abcd")


async def test_error_is_logged_in_the_span_of_its_call(records, monkeypatch):
    provider = TracerProvider(shutdown_on_exit=False)
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)

    async with open_cluster(load) as (caller, _):
        with suppress(RemoteError):
            await caller.run(load, "bad", "1")

    assert [record.span.kind for record in records] == [trace.SpanKind.SERVER]


async def test_frequent_bug_is_counted_and_hides_no_other(records, autojump_clock):
    async def fail(*arguments):
        with pytest.raises(RemoteError):
            await caller.run(load, *arguments)

    async with open_cluster(load) as (caller, _):
        for _ in range(MAX_ERRORS_PER_INTERVAL + 5):
            await fail("bad", "1")
        await fail("1", "  bad")
        await trio.sleep(INTERVAL_SECONDS + 1)
        await fail("bad", "1")

    *frequent, new, count, later = records
    assert [record.exc_info[1].pos for record in frequent] == [0] * (MAX_ERRORS_PER_INTERVAL + 1)
    assert (new.exc_info[1].pos, later.exc_info[1].pos) == (2, 0)
    assert re.search(r"load.* 4 more .*JSONDecodeError", count.getMessage())


async def test_generator_reports_the_error_of_its_nested_call(records):
    @remote
    async def relay() -> Iterator[None]:
        yield await worker.run(load, "bad", "1")

    async with open_cluster(load, relay) as (caller, worker):
        with suppress(RemoteError):
            await read(caller, relay)

    assert [record.exc_info[0] for record in records] == [json.JSONDecodeError, RemoteError]


async def test_message_of_an_exception_cannot_forge_a_line(caplog):
    @remote
    async def parse(text: str) -> None:
        raise ValueError(text) from KeyError()

    async with open_cluster(parse) as (caller, _):
        with suppress(RemoteError):
            await caller.run(parse, "\x1b[31m\nFORGED\rFORGED")

    assert "ValueError: \\x1b[31m\n    FORGED\\rFORGED" in caplog.text
    assert "\nThe above exception was the direct cause" in caplog.text


@pytest.mark.slow
async def test_output_of_a_worker_process_is_immediate_and_has_context(records, capfd, monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    talk = remote(buggy.talk, in_process=True)

    async with open_cluster(talk) as (caller, _):
        await caller.run(talk)
        assert capfd.readouterr().out.split() == ["printed"]
        for request in ("first", "second"):
            request_id.set(request)
            await caller.run(talk)
        await until(lambda: len(records) == 3)

    assert [record.request_id for record in records] == ["-", "first", "second"]


@pytest.mark.slow
async def test_only_structlog_gets_a_dict_from_a_worker_process(records):
    structlog = pytest.importorskip(
        "structlog", reason="it needs structlog (pip install structlog)"
    )
    log_fields = remote(buggy.log_fields, in_process=True)

    async with open_cluster(log_fields) as (caller, _):
        await caller.run(log_fields)
        await until(lambda: len(records) == 2)

    formatter = structlog.stdlib.ProcessorFormatter(structlog.processors.JSONRenderer())
    fields = json.loads(formatter.format(records[0]))
    assert (fields["event"], fields["order"]) == ("working", 7)
    assert "lambda" in fields["unpicklable"]
    assert records[1].msg == "{'order': 8}"
