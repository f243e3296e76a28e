"""`Client.run`, `Client.run_many` and `Client.stream`, with a worker in another process."""

import asyncio
import itertools
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import ContextVar
from dataclasses import dataclass
from queue import SimpleQueue

import pytest
import trio

from barnacle_trio import ConversionError, blocking, open_node, remote
from barnacle_trio.testing import open_client
from tests.blocking.programs import require_modules, wait_until
from tests.blocking.worker import COOKIE, Order, OutOfStock, count, discount, double, hang
from tests.support.beam import unique

TRACED_CALLS = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from barnacle_trio import blocking
from tests.blocking.worker import count, double

exporter = InMemorySpanExporter()
provider = TracerProvider()
provider.add_span_processor(export.SimpleSpanProcessor(exporter))
trace.set_tracer_provider(provider)

with blocking.Client(connect_timeout=30) as client:
    for name in ("first", "second"):
        exporter.clear()
        with provider.get_tracer("test").start_as_current_span(name):
            client.run(double, 1)
            with client.run_many(double, [1]) as done, client.stream(count, 1) as items:
                list(done), list(items)

        *calls, request = exporter.get_finished_spans()
        print(*(request.name for span in calls if span.parent == request.context))
"""


@remote(max_concurrent=1)
async def one_at_a_time(number: int) -> int:
    raise NotImplementedError


def test_run(worker, client):
    assert client.run(discount, Order("fig", 200), percent=5) == Order("fig", 190)
    assert client.run(double.options(node=worker.name), 4) == 8

    with pytest.raises(OutOfStock, match="unicorn"):
        client.run(discount, Order("unicorn", 1))
    with pytest.raises(ConversionError, match=r"order\.price"):
        client.run(discount, Order("fig", "cheap"))

    def times_out_after_start():
        with pytest.raises(TimeoutError) as caught:
            client.run(hang.options(timeout=0.5))
        assert not isinstance(caught.value, blocking.ClusterUnreachable)
        return "hang started" in worker.lines

    wait_until(times_out_after_start)  # On a busy machine, the time can be up before the start.
    worker.wait_for("hang ended")


def test_first_list_of_workers_is_complete(start_worker, client):
    names = sorted(start_worker().name for _ in range(2))
    assert client.workers(double) == client.workers(count) == names


def test_threads_share_one_node(worker, client):
    with ThreadPoolExecutor(16) as pool:
        results = list(pool.map(lambda number: client.run(double, number), range(300)))

    assert results == list(range(0, 600, 2))
    peers = client.rpc(worker.name, "worker", "peers")
    assert (len(peers[b"hidden"]), peers[b"visible"]) == (1, [])


def test_inside_running_event_loops(worker, client):
    async def main():
        return client.run(double, 1)

    assert asyncio.run(main()) == 2
    assert trio.run(main) == 2


def test_run_many(worker, client):
    orders = [Order("fig", 100), Order("unicorn", 1), Order("pear", 50)]
    with client.run_many(discount, orders) as done:
        jobs = {job.argument.item: job for job in done}

    assert (jobs["fig"].result, jobs["pear"].result) == (Order("fig", 90), Order("pear", 45))
    with pytest.raises(OutOfStock):
        _ = jobs["unicorn"].result

    with client.run_many(double, []) as done:
        assert list(done) == []
    with client.run_many(double, itertools.count()) as done:
        assert len(list(itertools.islice(done, 50))) == 50


def test_run_many_iterates_in_callers_thread(worker, client):
    with closing(sqlite3.connect(":memory:")) as database:
        cursor = database.execute("VALUES (1), (2), (3)")
        with client.run_many(double, (number for (number,) in cursor)) as done:
            assert sorted(job.result for job in done) == [2, 4, 6]

    # This would be an error in the client's thread.
    with client.run_many(double, (client.run(double, n) for n in range(3))) as done:
        assert sorted(job.result for job in done) == [0, 4, 8]


def test_run_many_allows_reusing_an_object(worker, client):
    def orders():
        order = Order("fig", 0)
        for order.price in range(0, 1000, 10):
            yield order

    with client.run_many(discount, orders()) as done:
        assert sorted(job.result.price for job in done) == list(range(0, 900, 9))


def test_run_many_raises_error_of_iterable_last(worker, client):
    def numbers():
        yield from range(5)
        raise OSError("the disk is gone")

    results = []
    with pytest.raises(OSError, match="disk"), client.run_many(double, numbers()) as done:
        results.extend(job.result for job in done)
    assert sorted(results) == [0, 2, 4, 6, 8]


def test_stream(worker, client):
    with client.stream(count, 500) as items:
        assert list(items) == [str(number) for number in range(500)]

    received = []
    with pytest.raises(OutOfStock), client.stream(count, 2, fail=True) as items:
        received.extend(items)
    assert received == ["0", "1"]

    with pytest.raises(ConversionError), client.stream(count, "many"):
        pytest.fail("the block was entered")


def test_leaving_block_closes_stream(worker, client):
    with client.stream(count, 10**9) as items:
        assert next(items) == "0"

    worker.wait_for("count ended")
    with pytest.raises(trio.ClosedResourceError, match="inside the block"):
        next(items)


def test_calls_continue_trace_of_caller(worker, start_python, client_env):
    require_modules("opentelemetry")
    script = start_python("-c", TRACED_CALLS)
    assert script.finish() == ["first first first", "second second second"]


async def test_job_of_another_node_can_use_client(worker, client):
    is_running = threading.Lock()

    @remote
    def quadruple(number: int) -> int:
        # If the client released this job's slot, the next job would start and find the lock held.
        assert is_running.acquire(blocking=False)
        try:
            return client.run(double, client.run(double, number))
        finally:
            is_running.release()

    async with open_node(unique("relay"), cookie=COOKIE) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve, quadruple)
        async with node.run_many(quadruple, range(10)) as done:
            assert sorted([job.result async for job in done]) == list(range(0, 40, 4))
        nursery.cancel_scope.cancel()


def test_call_from_own_thread_is_refused(worker):
    errors = []

    async def strategy(local):
        try:
            client.run(double, 1)
        except RuntimeError as error:
            errors.append(str(error))
        return [worker.name]

    with blocking.Client(strategy, cookie=COOKIE) as client:
        assert client.run(double, 2) == 4
    assert "from its own thread" in errors[0]


def test_run_many_fails_only_the_call_with_a_bad_argument(worker, client):
    with client.run_many(double, [1, "two", 3]) as done:
        jobs = {job.argument: job for job in done}

    assert (jobs[1].result, jobs[3].result) == (2, 6)
    with pytest.raises(ConversionError):
        _ = jobs["two"].result


def test_run_many_sends_an_argument_while_the_next_blocks():
    seen = SimpleQueue()

    async def record(number):
        seen.put(number)
        return number

    def numbers():
        for number in range(200):
            yield number
            assert seen.get(timeout=60) == number

    with (
        open_client(double.implement(record)) as client,
        client.run_many(double, numbers()) as done,
    ):
        assert len(list(done)) == 200


def test_run_many_reads_few_arguments_ahead_of_slow_calls():
    async def slowly(number):
        await trio.sleep(0.05)
        return number

    numbers = itertools.count()
    with (
        open_client(one_at_a_time.implement(slowly)) as client,
        client.run_many(one_at_a_time, numbers) as done,
    ):
        next(done)
    assert next(numbers) < 20


def test_stream_stops_for_a_reader_that_pauses():
    produced = [0]

    async def large_items(limit, *, fail=False):
        for produced[0] in range(limit):
            yield "x" * 100_000

    def has_stopped():
        before = produced[0]
        time.sleep(0.2)
        return produced[0] == before

    with open_client(count.implement(large_items)) as client, client.stream(count, 2000) as items:
        next(items)
        wait_until(has_stopped)
        assert produced[0] < 500


def test_result_is_converted_in_context_of_caller():
    request = ContextVar("request", default=None)
    seen = []

    @dataclass
    class Receipt:
        number: int

        def __post_init__(self):
            seen.append(request.get())

    @remote
    async def pay() -> Receipt:
        return Receipt(1)

    with open_client(pay) as client:
        request.set("mine")
        client.run(pay)
    assert (seen[0], seen[-1]) == (None, "mine")
