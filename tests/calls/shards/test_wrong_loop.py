"""A block that is written for asyncio, on a worker that runs Trio."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from barnacle_trio import RemoteError
from tests.calls.shards.keyed_cluster import where
from tests.calls.shards.owners import TENANTS, A, cheap_shards, open_mesh

__all__ = ["cheap_shards"]


@asynccontextmanager
async def open_key(key):
    await asyncio.sleep(1)
    yield key


async def test_error_names_the_remedy(autojump_clock, cheap_shards):
    async with open_mesh(A) as (nursery, node):
        await nursery.start(node.serve, TENANTS.implement(open_key), where)
        with pytest.raises(RemoteError, match=r"no running event loop .*--loop asyncio"):
            await node.run(where, "acme")
