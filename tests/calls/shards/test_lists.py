"""Lists of keys that are missing, wrong, out of date or long."""

import random
from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio import remote
from tests.calls.shards.owners import TENANTS, A, B, Journal, cheap_shards, open_mesh

__all__ = ["cheap_shards"]
pytestmark = pytest.mark.usefixtures("cheap_shards")

KEYS = [f"key{number}" for number in range(20)]


@remote(shards=TENANTS)
async def touch(key: str) -> None:
    pass


def problems(node):
    return {problem.kind: problem.text for problem in node.status().shards[0].problems}


def counter(states):
    @remote(covers=TENANTS, name="count")
    async def count() -> int:
        return len(states)

    return count


async def test_worker_without_a_list_takes_shards_only_if_it_is_alone(autojump_clock):
    async def no_list():
        if is_down:
            raise OSError("the database is down")
        return KEYS

    is_down = True
    async with open_mesh(A, B) as (nursery, a, b):
        await nursery.start(a.serve, TENANTS.implement(Journal().block, keys=KEYS), touch)
        await trio.sleep(1)
        await nursery.start(b.serve, TENANTS.implement(Journal().block, keys=no_list), touch)
        await trio.sleep(60)
        assert (a.status().shards[0].open_keys, b.status().shards[0].owned) == (20, 0)
        assert "no_list() has not returned a list yet" in problems(b)["list"]

        await a.cordon()
        await a.run(touch.options(timeout=1), "acme")

        is_down = False
        await trio.sleep(6)
        assert (b.status().shards[0].open_keys, problems(b)) == (21, {})


async def test_bad_entries_are_skipped_unless_all_are_bad(autojump_clock, caplog):
    entries = [*KEYS, 7, "x" * 2000]

    async def list_keys():
        return entries

    states = TENANTS.implement(Journal().block, keys=list_keys)
    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states)
        await trio.sleep(1)
        assert len(states) == 20
        assert "2 of the 22 entries" in problems(a)["list"]
        assert "The first is 7" in caplog.text

        entries = [(key,) for key in KEYS]
        await trio.sleep(10)
        assert len(states) == 20

        entries = KEYS[:5]
        await trio.sleep(10)
        assert (len(states), problems(a)) == (5, {})


async def test_new_owner_lists_again_before_it_answers_for_a_shard(autojump_clock):
    database = []

    async def list_keys():
        return list(database)

    states = TENANTS.implement(Journal().block, keys=list_keys)
    count = counter(states)
    async with open_mesh(A, B) as (nursery, a, b):
        for node in (a, b):
            await nursery.start(node.serve, states, touch, count)
        await trio.sleep(1)
        assert sum((await b.run_all(count)).values()) == 0
        for key in KEYS:
            database.append(key)
            await b.run(touch, key)

        await a.cordon()
        assert await b.run_all(count.options(timeout=1)) == {B: 20}


async def test_call_does_not_queue_behind_all_listed_keys(autojump_clock):
    pool = trio.CapacityLimiter(10)

    @asynccontextmanager
    async def open_key(_key):
        async with pool:
            await trio.sleep(0.1)
        yield

    states = TENANTS.implement(open_key, keys=map(str, range(600)))
    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states, touch)
        await trio.sleep(1)
        await a.run(touch.options(timeout=2), "acme")
        await trio.sleep(6)
        assert len(states) == 601


async def test_entries_that_share_nothing_open_quickly_although_some_hang(autojump_clock):
    chance = random.Random(1)

    @asynccontextmanager
    async def open_key(key):
        await trio.sleep(1e6 if int(key) % 10 == 0 else chance.choice([0.01, 0.5, 1, 2]))
        yield

    states = TENANTS.implement(open_key, keys=map(str, range(600)))
    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states)
        await trio.sleep(20)
        assert len(states) == 540
