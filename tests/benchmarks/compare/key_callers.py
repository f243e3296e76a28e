"""The measurements of `keys`, for any library. A caller runs in its own process.

A subclass provides three calls: ``book(key)`` sends an `Event` and returns a `Total`,
``peek(key)`` returns a number, and ``relay(key, other)`` lets one key call ``book`` of another.

A measurement takes an iterator of keys, and makes one call for each.
"""

import random
from dataclasses import dataclass
from time import perf_counter

from tests.benchmarks.compare.clients import AsyncClient
from tests.benchmarks.compare.workloads import TASKS


@dataclass(frozen=True)
class Event:
    kind: str
    amount: int
    tags: tuple[str, ...]


@dataclass(frozen=True)
class Total:
    count: int
    amount: int


EVENT = Event("purchase", 1299, ("web", "eu"))


def key_of(number):
    return f"account:{number:010}"


class KeyCaller(AsyncClient):
    async def open_keys(self, key_count):
        await self.in_bulk(map(key_of, range(key_count)))

    async def measure(self, method, key_count, seconds):
        """Call random keys for so long. Return the number of calls, and the seconds of all."""
        calls, started_at = 0, perf_counter()

        def generate_keys():
            nonlocal calls
            while not calls or perf_counter() < started_at + seconds:
                calls += 1
                yield key_of(random.randrange(key_count))

        await getattr(self, method)(generate_keys())
        return calls, perf_counter() - started_at

    async def one_by_one(self, keys):
        for key in keys:
            assert (await self.book(key)).count > 0

    async def nested(self, keys):
        for key in keys:
            assert (await self.relay(key, f"partner of {key}")).count > 0

    async def in_tasks(self, keys):
        await self.run_concurrently(lambda: self.one_by_one(keys), TASKS)

    async def mixed(self, keys):
        async def make_calls():
            for key in keys:
                await random.choice([self.book, self.peek])(key)

        await self.run_concurrently(make_calls, TASKS)

    async def in_bulk(self, keys):
        """Use concurrent callers, for a library that has nothing like `run_many`."""

        async def make_calls():
            for key in keys:
                assert await self.peek(key) >= 0

        await self.run_concurrently(make_calls, TASKS)
