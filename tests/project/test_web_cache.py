"""The cache of examples/web, with PubSub on an in-memory node."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from barnacle_trio import MissedMessages, aio
from barnacle_trio.testing import open_memory_nodes
from examples.web.cache import TOPIC, Cache
from tests.aio.loops import in_loop


@asynccontextmanager
async def open_cache():
    """Yield a cache that follows no messages, so that only the code under test changes it."""
    async with (
        open_memory_nodes("web@127.0.0.1") as (node,),
        aio.open_pubsub(node, "Cache") as pubsub,
    ):
        yield Cache(pubsub)


async def get(cache, stored, table="prices"):
    """Return the cache's answer for a row whose value in the database is `stored`."""

    async def read():
        return stored

    return await cache.get(table, "fig", read)


async def deliver(cache, message):
    async def messages():
        yield message

    await cache.follow(messages())


@in_loop
async def test_writer_sees_its_own_write():
    async with open_cache() as cache:
        await get(cache, "old")
        async with cache.changing("prices", "fig"):
            assert await get(cache, "uncommitted") == "old"

        assert await get(cache, "new") == "new"


@in_loop
async def test_slow_read_does_not_put_a_stale_entry_back():
    async def read_during_a_write():
        async with cache.changing("prices", "fig"):
            return "old"

    async with open_cache() as cache:
        assert await cache.get("prices", "fig", read_during_a_write) == "old"
        assert await get(cache, "new") == "new"


@in_loop
async def test_write_that_raises_invalidates_all_caches():
    async with open_cache() as writer, writer.pubsub.subscribe(TOPIC) as messages:
        reader = Cache(writer.pubsub)
        await get(writer, "old")
        await get(reader, "old")

        with pytest.raises(TimeoutError):
            async with writer.changing("prices", "fig"):
                raise TimeoutError("the commit got no answer")

        assert await get(writer, "new") == "new"
        await deliver(reader, await asyncio.wait_for(messages.receive(), 10))
        assert await get(reader, "new") == "new"


@in_loop
async def test_missed_messages_clear_the_cache():
    async with open_cache() as cache:
        await get(cache, "old")
        await deliver(cache, MissedMessages(1))
        assert await get(cache, "new") == "new"


@in_loop
async def test_tables_do_not_share_keys():
    async with open_cache() as cache:
        assert await get(cache, 300, table="prices") == 300
        assert await get(cache, 7, table="stock") == 7
