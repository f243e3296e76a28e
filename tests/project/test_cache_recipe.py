"""Run the manual's recipe for a cache on in-memory nodes, through partitions and races."""

import asyncio
import math
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
from cachetools import TTLCache

from barnacle_trio import ConversionError, MissedMessages, Topic, aio, epmd
from barnacle_trio.testing import open_memory_nodes
from tests.aio.loops import in_loop
from tests.support.pages import block_with

RECIPE = block_with("python", "class Cache:")
MAX_AGE = RECIPE.load()["MAX_AGE"]
A, B = NAMES = ["web1@127.0.0.1", "web2@127.0.0.1"]
KEY = "user:1"


class FakeDatabase:
    """A read returns the value that the row had when the read began."""

    def __init__(self):
        self.rows = {KEY: "old"}
        self.read_count = 0
        self.read_seconds = 0

    async def read(self, key):
        self.read_count += 1
        value = self.rows[key]
        await trio.sleep(self.read_seconds)
        return value

    async def write(self, key, value):
        self.rows[key] = value


@pytest.fixture
def database():
    return FakeDatabase()


@pytest.fixture
def open_caches(network, database):
    """Return a context manager that runs the recipe's `main` on two nodes, and gives the caches."""

    async def run_program(name, settings, task_status):
        async def serve(cache):
            task_status.started(cache)
            await trio.sleep_forever()

        program = RECIPE.load(
            open_node=lambda *_arguments, **options: network.open_node(name, **options),
            local_epmd=partial(epmd, NAMES),
            TTLCache=partial(TTLCache, timer=trio.current_time),
            read_row=database.read,
            write_row=database.write,
            serve=serve,
            **settings,
        )
        await program["main"]()

    @asynccontextmanager
    async def open_caches(**settings):
        async with trio.open_nursery() as nursery:
            caches = [await nursery.start(run_program, name, settings) for name in NAMES]
            await trio.sleep(5)  # The nodes connect.
            yield caches
            nursery.cancel_scope.cancel()

    return open_caches


async def test_value_is_cached_until_it_changes(autojump_clock, open_caches, database):
    async with open_caches() as (a, b):
        assert [await cache.get(KEY) for cache in (a, b, a, b)] == ["old"] * 4
        assert database.read_count == 2

        await a.set(KEY, "new")
        assert await a.get(KEY) == "new"
        await trio.sleep(0.01)
        assert await b.get(KEY) == "new"


async def test_healing_a_partition_clears_the_cache(autojump_clock, open_caches, network):
    async with open_caches(MAX_AGE=math.inf) as (a, b):
        network.cut(A, B)
        await trio.sleep(60)
        await b.get(KEY)
        await a.set(KEY, "new")
        await trio.sleep(60)
        assert await b.get(KEY) == "old"

        network.heal(A, B)
        await trio.sleep(10)
        assert await b.get(KEY) == "new"


@pytest.mark.parametrize("read_seconds", [0, 20])
async def test_value_expires_during_a_partition(
    read_seconds, autojump_clock, open_caches, network, database, nursery
):
    async with open_caches() as (a, b):
        network.cut(A, B)
        await trio.sleep(60)
        database.read_seconds = read_seconds
        nursery.start_soon(b.get, KEY)
        await trio.sleep(0.1)
        await a.set(KEY, "new")

        await trio.sleep(MAX_AGE - 1)
        assert await b.get(KEY) == "old"
        await trio.sleep(1)
        assert await b.get(KEY) == "new"


async def test_slow_read_does_not_keep_a_replaced_value(autojump_clock, open_caches, database):
    async with open_caches() as (a, b):
        database.read_seconds = 2
        async with trio.open_nursery() as nursery:
            nursery.start_soon(b.get, KEY)
            await trio.sleep(1)
            await a.set(KEY, "new")

        assert await b.get(KEY) == "new"


async def test_missed_messages_clear_the_cache(autojump_clock):
    cache = RECIPE.load(rows={KEY: "old"})["Cache"](pubsub=None)
    await cache.get(KEY)

    send, messages = trio.open_memory_channel(1)
    with send:
        send.send_nowait(MissedMessages(1))
    await cache.follow(messages)
    assert not cache.entries


async def test_failed_read_is_not_cached(autojump_clock, open_caches, database):
    async with open_caches() as (a, _):
        with pytest.raises(KeyError):
            await a.get("user:2")

        database.rows["user:2"] = "new"
        assert await a.get("user:2") == "new"


@pytest.mark.parametrize("key", [7, ("eu", 7), b"user:1"], ids=repr)
async def test_key_of_another_type_fails_only_its_caller(
    key, autojump_clock, open_caches, database
):
    database.rows[key] = "old"
    async with open_caches() as (a, b):
        with pytest.raises(ConversionError, match="expected str"):
            await a.set(key, "new")
        assert await b.get(KEY) == "old"


@pytest.mark.parametrize("message", [7, [1, 2], {"id": 7}, b"\xff"], ids=repr)
async def test_unexpected_message_ends_no_node(message, autojump_clock, open_caches):
    async with open_caches() as (a, b):
        await a.pubsub.broadcast("changed", message)
        await trio.sleep(0.01)
        assert await b.get(KEY) == "old"

        await a.set(KEY, "new")
        await trio.sleep(0.01)
        assert await b.get(KEY) == "new"


@in_loop
async def test_recipe_on_asyncio():
    cache_class = RECIPE.load(rows={KEY: "old"}, MAX_AGE=math.inf)["Cache"]
    async with (
        open_memory_nodes(*NAMES) as (a, b),
        aio.open_pubsub(a, "Cache") as pubsub_of_a,
        aio.open_pubsub(b, "Cache") as pubsub_of_b,
        pubsub_of_b.subscribe(Topic("changed", str)) as messages,
        asyncio.TaskGroup() as tasks,
    ):
        writer, reader = cache_class(pubsub_of_a), cache_class(pubsub_of_b)
        b.subscribe(lambda _change: reader.entries.clear())
        following = tasks.create_task(reader.follow(messages))

        assert await reader.get(KEY) == "old"
        await writer.set(KEY, "missed")
        await b.connect(A)
        assert await reader.get(KEY) == "missed"

        await writer.set(KEY, "new")
        while await reader.get(KEY) != "new":  # noqa: ASYNC110 - the cache has no event for it
            await asyncio.sleep(0.001)
        following.cancel()
