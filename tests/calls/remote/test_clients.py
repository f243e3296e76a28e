"""What `run`, `run_many` and `stream` do in every client, against workers on Trio and on asyncio.

These tests run in real time. Those that need a mock clock are in the other files of this folder.
"""

import gc
import itertools
import math
import threading
import time
import weakref
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from decimal import Decimal

import anyio
import attrs
import pytest
import sniffio
import trio

from barnacle_trio import (
    Atom,
    ConfigurationError,
    ConversionError,
    IncompleteError,
    Job,
    JobTimeoutError,
    Overloaded,
    ProcessDown,
    RemoteError,
    blocking,
    current_node,
    propagate_context,
    remote,
)
from barnacle_trio._base.propagation import variables
from barnacle_trio.etf import EncodeError
from barnacle_trio.metrics import prometheus_text
from tests.calls.remote.clients import in_each_client, worker  # noqa: F401 - a fixture
from tests.calls.remote.shop import ORDER, Order, OutOfStock, discount, read, split, tokens
from tests.support.lifetimes import tracking_resources

pytestmark = pytest.mark.real_time

# A test that needs something to happen before a timeout tries again, since the machine may be busy.
TIMEOUTS = (0.1, 0.5, 2.5, 12.5)

tenant = ContextVar("tenant", default="nobody")


@remote
async def double(number: int) -> int:
    return 2 * number


@remote
async def count(limit: int) -> AsyncIterator[int]:
    for number in range(limit):
        yield number


def for_each_method(function, **options):
    """Return a remote function that calls ``function``, and a generator that yields its result."""

    async def generator(argument):
        yield await function(argument)  # noqa: ASYNC119 - the worker closes it

    returned = function.__annotations__["return"]
    generator.__annotations__ = {**function.__annotations__, "return": AsyncIterator[returned]}
    return remote(function, **options), remote(generator, **options)


async def call(client, method, functions, argument, **options):
    """Make one call of a function from `for_each_method`, and return its result."""
    function, generator = (function.options(**options) for function in functions)
    if method == "run":
        return await client.run(function, argument)
    if method == "stream":
        (item,) = await read(client, generator, argument)
        return item

    async with client.run_many(function, [argument]) as done:
        jobs = [job async for job in done]
    return jobs.pop().result


METHODS = ("run", "run_many", "stream")


# -- results and errors ---------------------------------------------------------------------------


@in_each_client
async def test_values_and_keywords_arrive_as_sent(client):
    @remote
    def echo(first, /, second: str = "b", *rest: Decimal, flag: bool, **extra: int) -> str:
        return repr((first, second, rest, flag, extra))

    client.serve(discount, echo, count)
    assert await client.run(discount, ORDER) == Order("Ann", Decimal(180))
    assert await client.run(discount, order=ORDER, percent=5) == Order("Ann", Decimal(190))
    assert await read(client, count, limit=3000) == list(range(3000))
    assert await client.workers(discount) == [client.worker.name]

    args = ({"dry_run": True, "raw": b"x"}, "Zoë", Decimal("1.10"))
    kwargs = {"flag": False, "first": 1, "function": 2, "task_status": 3}
    pinned = echo.options(node=client.worker.name)
    assert await client.run(pinned, *args, **kwargs) == echo(*args, **kwargs)


@in_each_client
async def test_result_that_looks_like_a_channel_stays_a_value(client):
    @dataclass
    class Mail:
        text: str

        async def send(self): ...

    async def compose(argument: str) -> Mail:
        return Mail(argument)

    client.serve(*(functions := for_each_method(compose)))
    for method in METHODS:
        assert type(await call(client, method, functions, "hello")) is Mail


@in_each_client
async def test_large_text_among_many_items(client):
    async def echo(argument: tuple[str, list[float]]) -> tuple[str, list[float]]:
        return argument

    client.serve(*(functions := for_each_method(echo)))
    for method, length in itertools.product(METHODS, (100, 2000)):
        document = ("é" * 70_000, [0.5] * length)
        assert await call(client, method, functions, document) == document


@in_each_client
async def test_advice_for_timeout_of_none_works(client):
    async def echo(argument: int) -> int:
        return argument

    client.serve(*(functions := for_each_method(echo)))
    for method, option in itertools.product(METHODS, ("timeout", "start_timeout")):
        with pytest.raises(ConfigurationError, match=rf"^{option} .* pass math\.inf"):
            await call(client, method, functions, 1, **{option: None})
        assert await call(client, method, functions, 1, **{option: math.inf}) == 1


@in_each_client
async def test_errors(client):
    async def check(argument: int) -> int:
        if argument == 1:
            raise OutOfStock(ORDER, 1)
        return "many" if argument == 2 else 1 // argument

    client.serve(*(functions := for_each_method(check, raises=OutOfStock)))
    for method in METHODS:
        with pytest.raises(OutOfStock) as caught:
            await call(client, method, functions, 1)
        assert (caught.value.order, caught.value.__cause__.node) == (ORDER, client.worker.name)

        with pytest.raises(RemoteError, match="ZeroDivisionError"):
            await call(client, method, functions, 0)
        with pytest.raises(RemoteError, match=r"ConversionError: .*: (result|item): expected int"):
            await call(client, method, functions, 2)
        with pytest.raises(ConversionError, match=r"\(\): argument: expected int"):
            await call(client, method, functions, "one")


@in_each_client
async def test_wrong_function_is_explained(client):
    for function, message in [(len, "decorated with @remote"), (tokens, r"node.stream\(tokens")]:
        with pytest.raises(ConfigurationError, match=message):
            await client.run(function, "x")
        with pytest.raises(ConfigurationError, match=message):
            async with client.run_many(function, "x"):
                pass

    for function, message in [(len, "decorated with @remote"), (double, r"node.run\(double")]:
        with pytest.raises(ConfigurationError, match=message):
            await read(client, function, 1)


@in_each_client
async def test_argument_above_either_limit(client):
    async def size(argument: bytes) -> int:
        return len(argument)

    client.serve(*(functions := for_each_method(size)))
    prefix = r"^cannot call (size|generator)\(\): the request has "
    for method in METHODS:
        with pytest.raises(EncodeError, match=prefix + "at least 3000.*caller's.*nothing has run"):
            await call(client, method, functions, bytes(3_000_000))
        with pytest.raises(ProcessDown, match=prefix + "1500.*the worker at.*nothing has run"):
            await call(client, method, functions, bytes(1_500_000))

    if client.library != "blocking":  # It has no metrics.
        assert "} -" not in prometheus_text(client.node)


@in_each_client
async def test_failed_call_frees_its_argument(client):
    async def refuse(argument: Order) -> None:
        raise ValueError

    client.serve(*(functions := for_each_method(refuse)))
    gc.disable()
    try:
        for method in METHODS:
            order = Order("Ann", Decimal(1))
            is_alive = weakref.ref(order)
            with suppress(RemoteError):
                await call(client, method, functions, order)
            del order
            await client.until(lambda: not is_alive())  # noqa: B023
    finally:
        gc.enable()


@attrs.frozen
class Declined(Exception):
    code: int
    reason: str | None = None


class HttpError(Exception):
    def __new__(cls, _status, _url):
        return super().__new__(cls)

    def __init__(self, status, url):
        super().__init__(f"{status} for {url}")


@pytest.mark.parametrize(
    "error",
    [
        Declined(5),
        HttpError(404, "/orders"),
        OSError("no route"),
        FileNotFoundError(2, "missing", "a.txt"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
        ExceptionGroup("several", [ValueError(1)]),
        RemoteError("error", Atom("badarg"), node="a@h"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_failed_job_raises_an_equal_error_and_keeps_no_cycle(error):
    def read_error(job):
        try:
            return job.result
        except Exception as raised:
            return type(raised), str(raised), repr(raised), raised.args, vars(raised)

    with tracking_resources() as resources:
        seen = read_error(Job(resources.create(), error=error))
        assert resources.alive == 0
    assert seen == (type(error), str(error), repr(error), error.args, vars(error))


@in_each_client
async def test_block_can_be_entered_only_once(client):
    client.serve(double, single := remote(count.implementation, max_concurrent=1))
    for block in (client.run_many(double, [1]), client.stream(single, 10**9)):
        async with block as items:
            with pytest.raises(RuntimeError, match="only once"):
                await block.__aenter__()
            await anext(items)
        with pytest.raises(RuntimeError, match="only once"):
            await block.__aenter__()
    assert await read(client, single, 1) == [0]


# -- timeouts and cancellation --------------------------------------------------------------------


class Hanging:
    """Functions with one slot that wait until they are cancelled."""

    def __init__(self):
        self.started = []
        self.ended = []

        async def hang(argument: str) -> None:
            self.started.append(argument)
            try:
                await anyio.sleep_forever()
            finally:
                self.ended.append(argument)

        self.functions = for_each_method(hang, max_concurrent=1)


@in_each_client
async def test_cancelling_the_caller_cancels_the_function(client):
    hanging = Hanging()
    client.serve(*hanging.functions)
    for method in METHODS:
        await client.cancel_when(
            lambda: method in hanging.started,  # noqa: B023
            lambda: call(client, method, hanging.functions, method),  # noqa: B023
        )
        await client.until(lambda: hanging.ended == hanging.started)


@pytest.mark.parametrize("method", METHODS)
@in_each_client
async def test_cancelled_function_frees_its_variables(client, method):
    async def hold(argument: None) -> None:
        _resource = resources.create()
        await anyio.sleep_forever()

    client.serve(*(functions := for_each_method(hold)))
    with tracking_resources() as resources:
        await client.cancel_when(
            lambda: resources.alive, lambda: call(client, method, functions, None)
        )
        deadline = time.monotonic() + max(TIMEOUTS)
        await client.until(lambda: not resources.alive or time.monotonic() > deadline)
        assert resources.alive == 0


@in_each_client
async def test_timeout_cancels_the_function(client):
    hanging = Hanging()
    client.serve(*hanging.functions)
    await client.workers(hanging.functions[0])  # The blocking client connects.
    for method in METHODS:
        for timeout in TIMEOUTS:
            with pytest.raises(JobTimeoutError, match=rf"did not finish within {timeout} s"):
                await call(client, method, hanging.functions, method, timeout=timeout)
            if method in hanging.started:
                break
        await client.until(lambda: method in hanging.ended)  # noqa: B023


@in_each_client
async def test_call_that_no_worker_takes_is_shed_and_never_runs(client):
    hanging = Hanging()
    function, generator = hanging.functions
    client.serve(function, generator)

    async with client.stream(generator, "first"):
        await client.until(lambda: hanging.started)
        with pytest.raises(Overloaded):
            await call(client, "stream", hanging.functions, "late", start_timeout=0.01)

    with client.worker.calling(function, "first"):
        await client.until(lambda: len(hanging.started) == 2)
        for method in ("run", "run_many"):
            with pytest.raises(Overloaded):
                await call(client, method, hanging.functions, "late", start_timeout=0.01)
    await client.until(lambda: len(hanging.ended) == 2)
    assert hanging.started == ["first", "first"]


@pytest.mark.parametrize("ending", ["end", "error", "more items"])
@in_each_client
async def test_slow_reader_gets_what_has_arrived_before_the_timeout(client, ending):
    @remote
    async def numbers() -> AsyncIterator[int]:
        for number in range(30):
            yield number
            if number % 10 == 0:
                await anyio.sleep(0.002)  # The next items travel in another message.
        if ending == "error":
            raise ValueError
        if ending == "more items":
            await anyio.sleep_forever()

    client.serve(numbers)
    await client.workers(numbers)
    errors = {"end": [], "error": [RemoteError], "more items": [JobTimeoutError]}
    expected = [*range(30), *errors[ending]]
    for timeout in TIMEOUTS:
        received = []
        try:
            async with client.stream(numbers.options(timeout=timeout)) as items:
                await client.sleep(timeout * 1.1)
                async for item in items:
                    received.append(item)
        except (RemoteError, JobTimeoutError) as error:
            received.append(type(error))
        if received == expected:
            break
    assert received == expected


@in_each_client
async def test_endless_stream_times_out_for_a_slow_reader(client):
    client.serve(count)
    with pytest.raises(TimeoutError):  # noqa: PT012
        async with client.stream(count.options(timeout=0.05), 10**9) as items:
            await client.sleep(0.06)
            async for _ in items:
                pass


# -- context --------------------------------------------------------------------------------------


@in_each_client
async def test_values_are_converted_in_the_context_and_thread_of_their_caller(client):
    seen = set()
    thread = threading.current_thread()

    def record(what):
        if tenant.get() != "worker":
            seen.add((what, tenant.get(), threading.current_thread()))

    @dataclass
    class Invoice:
        kind: str

        def __post_init__(self):
            record(self.kind)

    class Refused(Exception):
        def __init__(self, invoice: Invoice):
            self.invoice = invoice

    async def bill(argument: Invoice) -> Invoice:
        if argument.kind == "bad argument":
            raise Refused(Invoice("exception"))
        return Invoice("result")

    good, bad = Invoice("argument"), Invoice("bad argument")
    tenant.set("worker")
    client.serve(*(functions := for_each_method(bill, raises=Refused)))
    for name, method in itertools.product(["ann", "bob"], METHODS):
        tenant.set(name)
        seen.clear()
        await call(client, method, functions, good)
        with pytest.raises(Refused):
            await call(client, method, functions, bad)
        kinds = ["argument", "result", "bad argument", "exception"]
        assert seen == {(kind, name, thread) for kind in kinds}, method


@pytest.fixture
def propagated():
    yield propagate_context(ContextVar("propagated", default="-"))
    variables.clear()


@in_each_client
async def test_run_many_ignores_context_variables_that_its_body_sets(client, propagated):
    @dataclass
    class Row:
        def __post_init__(self):
            converted_with.add(propagated.get())

    @remote(max_concurrent=1)
    async def seen(row: Row) -> str:
        return propagated.get()

    converted_with = set()
    client.serve(seen)
    propagated.set("entered")
    async with client.run_many(seen, [Row()] * 20) as done:
        async for job in done:
            assert job.result == "entered"
            propagated.set("body")
    assert converted_with == {"entered"}


@in_each_client
async def test_run_many_sends_context_variables_that_its_iterable_sets(client, propagated):
    @remote(max_concurrent=1)
    async def seen(row: str) -> str:
        return propagated.get()

    def rows():
        for row in ["ann", "bob"] * 20:
            propagated.set(row)
            yield row

    client.serve(seen)
    async with client.run_many(seen, rows()) as done:
        async for job in done:
            assert job.result == job.argument
            propagated.set("bob" if job.argument == "ann" else "ann")


@in_each_client
async def test_run_many_sends_what_its_iterable_set_last(client, propagated):
    @remote(max_concurrent=1)
    async def seen(row: str) -> str:
        return propagated.get()

    def rows():
        yield from ["-"] * 10
        for row in "ann", "bob", "ann":  # The body has just set "bob".
            propagated.set(row)
            yield from [row] * 10

    client.serve(seen)
    async with client.run_many(seen, rows()) as done:
        async for job in done:
            assert job.result == job.argument
            propagated.set("bob")


@in_each_client
async def test_function_runs_in_its_worker_with_the_context_of_serve(client):
    async def describe(argument: int) -> str:
        await anyio.lowlevel.checkpoint()
        return f"{tenant.get()} {sniffio.current_async_library()}"

    tenant.set("served")
    client.serve(*(functions := for_each_method(describe)))
    tenant.set("called")
    for method in METHODS:
        assert await call(client, method, functions, 0) == f"served {client.worker.library}"


@in_each_client
async def test_nested_call_frees_the_slot_of_its_caller(client):
    @remote(max_concurrent=1)
    async def depth(n: int) -> int:
        return n and 1 + await current_node().run(depth, n - 1)

    client.serve(depth)
    assert await client.run(depth, 5) == 5


@in_each_client
async def test_calls_continue_the_trace_of_their_caller(client, monkeypatch):
    sdk = pytest.importorskip("opentelemetry.sdk.trace")
    from opentelemetry import trace
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    exporter = InMemorySpanExporter()
    provider = sdk.TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    hanging = []

    async def trace_id(argument: str) -> int:
        await anyio.lowlevel.checkpoint()
        if argument == "hang":
            hanging.append(argument)
            await anyio.sleep_forever()
        return trace.get_current_span().get_span_context().trace_id

    client.serve(*(functions := for_each_method(trace_id)))
    for method in METHODS:
        exporter.clear()
        hanging.clear()
        with provider.get_tracer("test").start_as_current_span("request") as request:
            assert await call(client, method, functions, "") == request.context.trace_id
            await client.cancel_when(
                lambda: hanging,
                lambda: call(client, method, functions, "hang"),  # noqa: B023
            )

        def client_spans():
            return [s for s in exporter.get_finished_spans() if s.kind is trace.SpanKind.CLIENT]

        await client.until(lambda: len(client_spans()) == 2)
        for span in client_spans():
            assert span.parent == request.context
            assert span.attributes["barnacle.worker"] == client.worker.name
            assert span.status.is_unset


# -- run_many -------------------------------------------------------------------------------------


@in_each_client
async def test_run_many_fails_each_call_separately(client):
    client.serve(double.implement(lambda number: 12 // number))
    async with client.run_many(double, [1, "two", 0, 3]) as done:
        jobs = {job.argument: job async for job in done}

    assert (jobs[1].result, jobs[3].result, jobs[3].node) == (12, 4, client.worker.name)
    for argument, kind in [("two", ConversionError), (0, RemoteError)]:
        with pytest.raises(kind):
            _ = jobs[argument].result

    async with client.run_many(double, []) as done:
        assert [job async for job in done] == []


@in_each_client
async def test_run_many_allows_reusing_an_object(client):
    def orders():
        order = Order("Ann", Decimal(0))
        for order.total in map(Decimal, range(0, 300, 10)):
            yield order

    client.serve(discount)
    async with client.run_many(discount, orders()) as done:
        assert sorted([job.result.total async for job in done]) == list(range(0, 270, 9))


@in_each_client
async def test_run_many_raises_the_error_of_the_iterable_last(client):
    def numbers():
        yield from range(5)
        raise OSError("the disk is gone")

    client.serve(double)
    results = []
    with pytest.raises(OSError, match="disk"):  # noqa: PT012
        async with client.run_many(double, numbers()) as done:
            async for job in done:
                results.append(job.result)
    assert sorted(results) == [0, 2, 4, 6, 8]


@in_each_client
async def test_run_many_reads_an_endless_iterable_only_so_far_ahead(client):
    client.serve(single := remote(double.implementation, max_concurrent=1))
    async with client.run_many(single, range(300)) as done:  # The worker learns that it is fast.
        assert len([job async for job in done]) == 300

    numbers = itertools.count()
    async with client.run_many(single, numbers) as done:
        for _ in range(10):
            await anext(done)
        await client.sleep(0.02)
    lead = 2 + 10 if client.library == "blocking" else 1000
    assert next(numbers) <= 10 + lead


@in_each_client
async def test_run_many_fills_all_batches_from_the_start(client):
    sizes = []

    async def double_all(numbers):
        sizes.append(len(numbers))
        while len(taken) < 16:  # noqa: ASYNC110 - another thread takes them
            await anyio.sleep(0.002)
        return numbers

    taken = []
    client.serve(double.implement(double_all, batch=8, max_concurrent=2))
    async with client.run_many(double, (taken.append(n) or n for n in range(32))) as done:
        assert len([job async for job in done]) == 32
    assert max(sizes) == 8


# -- streams --------------------------------------------------------------------------------------


@in_each_client
async def test_items_arrive_before_the_exception(client):
    client.serve(split)
    async with client.stream(split, ORDER, parts=2) as items:
        assert [await anext(items), await anext(items)] == [Order("Ann", Decimal(100))] * 2
        with pytest.raises(OutOfStock):
            await anext(items)


@in_each_client
async def test_bad_item_ends_the_stream_after_the_earlier_ones(client):
    @remote(name="count")
    async def other_version(limit: int) -> AsyncIterator[int | str]:
        for value in (1, 2, "three", 4):
            yield value

    client.serve(other_version)
    async with client.stream(count, 4) as items:
        assert [await anext(items), await anext(items)] == [1, 2]
        with pytest.raises(ConversionError, match=r"item: expected int.*but the caller has"):
            await anext(items)
        assert [item async for item in items] == []


@pytest.mark.parametrize("kind", ["plain", "async"])
@in_each_client
async def test_generator_waits_for_its_reader_and_ends_with_the_block(client, kind):
    produced = []
    closed = threading.Event()

    def plain() -> Iterator[bytes]:
        try:
            while True:
                produced.append(None)
                yield bytes(10_000)
        finally:
            closed.set()

    async def asynchronous() -> AsyncIterator[bytes]:
        for item in (items := plain()):
            try:
                yield item
            except BaseException:
                items.close()
                raise

    client.serve(function := remote(plain if kind == "plain" else asynchronous, name="endless"))
    async with client.stream(function) as items:
        await anext(items)
        await client.sleep(0.05)
        assert len(produced) < 200

    await client.until(closed.is_set)
    with pytest.raises(trio.ClosedResourceError, match=r"read .* items inside the .*block"):
        await anext(items)


@in_each_client
async def test_item_may_be_larger_than_a_mailbox(client, monkeypatch):
    monkeypatch.setattr("barnacle_trio._beam.processes.inbox.MAX_MAILBOX_BYTES", 10_000)
    sizes = [1] * 20 + [500_000, 1]

    @remote
    async def shards() -> AsyncIterator[bytes]:
        for size in sizes:
            if size > 1:
                await anyio.sleep(0.005)
            yield bytes(size)

    client.serve(shards)
    async with client.stream(shards) as items:
        await client.sleep(0.05)
        assert [len(item) async for item in items] == sizes


# -- every worker ---------------------------------------------------------------------------------


@in_each_client
async def test_run_all_returns_all_results_or_raises(client):
    @remote(raises=KeyError)
    def look_up(key: str, *, function: Decimal) -> Decimal:
        return {"fig": function}[key]

    client.serve(look_up)
    name = client.worker.name
    assert await client.run_all(look_up, "fig", function=Decimal(2)) == {name: Decimal(2)}
    with pytest.raises(IncompleteError) as caught:
        await client.run_all(look_up, "pear", function=Decimal(2))
    assert type(caught.value.errors[name]) is KeyError
    with pytest.raises(JobTimeoutError):
        await client.run_all(double.options(timeout=0.05), 1)


@in_each_client
async def test_cancelling_run_all_cancels_its_calls(client):
    events = []

    @remote
    async def hang() -> None:
        events.append("started")
        try:
            await anyio.sleep_forever()
        finally:
            events.append("ended")

    client.serve(hang)
    await client.cancel_when(lambda: events, lambda: client.run_all(hang))
    await client.until(lambda: events == ["started", "ended"])


@in_each_client
async def test_plain_function_can_call_run_all(client):
    @remote
    def spread(depth: int) -> int:
        results = blocking.current_client().run_all(spread, depth - 1) if depth else {}
        return 1 + sum(results.values())

    client.serve(spread)
    assert await client.run(spread, 2) == 3
