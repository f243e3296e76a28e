"""What only the blocking client does. tests/calls/remote/test_clients.py tests all clients."""

import asyncio
import gc
import sqlite3
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from queue import SimpleQueue

import pytest
import trio

from barnacle_trio import blocking, epmd, open_node, remote
from barnacle_trio._calls.remote.call import CallJob
from barnacle_trio.etf import EncodeError
from barnacle_trio.testing import open_client
from tests.blocking.worker import COOKIE, count, double, hang_on
from tests.support.beam import unique

pytestmark = pytest.mark.real_time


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


def test_run_many_iterates_in_callers_thread(worker, client):
    with closing(sqlite3.connect(":memory:")) as database:
        cursor = database.execute("VALUES (1), (2), (3)")
        with client.run_many(double, (number for (number,) in cursor)) as done:
            assert sorted(job.result for job in done) == [2, 4, 6]

    # This would be an error in the client's thread.
    with client.run_many(double, (client.run(double, n) for n in range(3))) as done:
        assert sorted(job.result for job in done) == [0, 4, 8]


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


def test_current_client_converts_in_the_thread_of_its_function():
    threads = []

    @dataclass
    class Receipt:
        def __post_init__(self):
            threads.append(threading.current_thread())

    @remote
    async def pay(receipt: Receipt) -> Receipt:
        threads.clear()
        return receipt

    @remote
    def checkout() -> bool:
        blocking.current_client().run(pay, Receipt())
        return threads[-1] is threading.current_thread()

    with open_client(pay, checkout) as client:
        assert client.run(checkout)


def test_worker_that_the_strategy_does_not_list(worker):
    with blocking.Client(epmd([]), cookie=COOKIE, connect_timeout=0.05) as client:
        client.run(double.options(node=worker.name), 1)
        with pytest.raises(TimeoutError, match="did not finish"):
            client.run(hang_on.options(timeout=0.2), 1)
        with (
            client.run_many(hang_on.options(timeout=0.2), [1]) as done,
            pytest.raises(TimeoutError, match="did not finish"),
        ):
            _ = next(done).result
        with client.stream(count, 10**9) as items:
            end = time.monotonic() + 0.2
            while time.monotonic() < end:
                next(items)

        with pytest.raises(blocking.ClusterUnreachable):  # That worker is of no use for this call.
            client.run(remote(double.implementation, name="other"), 1)


def test_call_that_fails_as_it_starts_is_not_kept(monkeypatch):
    jobs = []

    def fail_to_submit(job, _now):
        jobs.append(weakref.ref(job))
        raise EncodeError("too large")

    with open_client(double) as client:
        with monkeypatch.context() as patch:
            patch.setattr(CallJob, "_submit", fail_to_submit)
            with pytest.raises(EncodeError):
                client.run(double, 1)

        assert client.run(double, 2) == 4  # The event loop has left the first call by now.
        gc.collect()
        assert [job() for job in jobs] == [None]
