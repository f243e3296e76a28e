"""The measurements, for any library. A client runs in its own process, and obeys `race`.

A subclass provides ``caller(function)``, which returns a callable of one argument. It may provide
``many(function, arguments)``, ``many_in_chunks(function, arguments)`` and
``items(function, count)``, which iterate over orders, and ``lengths(function, payloads)``, which
returns the length of each payload.

A measurement makes ``count`` operations, checks their results, and returns the seconds for one.
"""

import asyncio
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from itertools import repeat
from time import perf_counter

import trio

from tests.benchmarks.compare.programs import reply
from tests.benchmarks.compare.values import DISCOUNTED, ORDER, PAYLOAD, check, example, orders
from tests.benchmarks.compare.workloads import TASKS, THREADS
from tests.benchmarks.tables import median


class BlockingClient:
    def obey(self):
        reply()
        for line in sys.stdin:
            method, *arguments = json.loads(line)
            reply(getattr(self, method)(*arguments))

    def one_by_one(self, function, count, *size):
        call = self.caller(function)
        argument, expected = example(function, *size)
        times = []
        for _ in range(count):
            result = None  # Free the last result, which would add to the peak memory.
            started_at = perf_counter()
            result = call(argument)
            times.append(perf_counter() - started_at)
        check(result, expected)
        return median(times)

    @cached_property
    def thread_pool(self):
        return ThreadPoolExecutor(THREADS)

    def in_threads(self, function, count):
        def make_calls(_):
            call = self.caller(function)
            for _ in range(count // THREADS):
                assert call(ORDER) == DISCOUNTED

        started_at = perf_counter()
        list(self.thread_pool.map(make_calls, range(THREADS)))
        return (perf_counter() - started_at) / count

    def in_bulk(self, function, count):
        started_at = perf_counter()
        assert sum(order.cents >= 0 for order in self.many(function, orders(count))) == count
        return (perf_counter() - started_at) / count

    def in_chunks(self, function, count):
        started_at = perf_counter()
        results = self.many_in_chunks(function, orders(count))
        assert sum(order.cents >= 0 for order in results) == count
        return (perf_counter() - started_at) / count

    def in_bulk_with_payloads(self, function, count):
        started_at = perf_counter()
        assert self.lengths(function, repeat(PAYLOAD, count)) == [len(PAYLOAD)] * count
        return (perf_counter() - started_at) / count

    def stream(self, function, count):
        started_at = perf_counter()
        assert sum(order.cents for order in self.items(function, count)) == sum(range(count))
        return (perf_counter() - started_at) / count


class AsyncClient:
    """Here, ``many``, ``many_in_chunks`` and ``items`` return a list of the orders' cents."""

    run_in_thread = staticmethod(asyncio.to_thread)

    async def run_concurrently(self, function, count):
        await asyncio.gather(*(function() for _ in range(count)))

    async def obey(self):
        reply()
        while line := await self.run_in_thread(sys.stdin.readline):
            method, *arguments = json.loads(line)
            reply(await getattr(self, method)(*arguments))

    async def one_by_one(self, function, count, *size):
        call = self.caller(function)
        argument, expected = example(function, *size)
        times = []
        for _ in range(count):
            result = None  # Free the last result, which would add to the peak memory.
            started_at = perf_counter()
            result = await call(argument)
            times.append(perf_counter() - started_at)
        check(result, expected)
        return median(times)

    async def in_tasks(self, function, count):
        call = self.caller(function)

        async def make_calls():
            for _ in range(count // TASKS):
                assert await call(ORDER) == DISCOUNTED

        started_at = perf_counter()
        await self.run_concurrently(make_calls, TASKS)
        return (perf_counter() - started_at) / count

    async def in_bulk(self, function, count):
        started_at = perf_counter()
        assert len(await self.many(function, orders(count))) == count
        return (perf_counter() - started_at) / count

    async def in_chunks(self, function, count):
        started_at = perf_counter()
        assert len(await self.many_in_chunks(function, orders(count))) == count
        return (perf_counter() - started_at) / count

    async def in_bulk_with_payloads(self, function, count):
        started_at = perf_counter()
        assert await self.lengths(function, repeat(PAYLOAD, count)) == [len(PAYLOAD)] * count
        return (perf_counter() - started_at) / count

    async def stream(self, function, count):
        started_at = perf_counter()
        assert sum(await self.items(function, count)) == sum(range(count))
        return (perf_counter() - started_at) / count


class OnTrio:
    """Lets an `AsyncClient` run on Trio instead of asyncio."""

    run_in_thread = staticmethod(trio.to_thread.run_sync)

    async def run_concurrently(self, function, count):
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(function)
