"""A worker for ``barnacle serve`` whose calls by key never end."""

from contextlib import asynccontextmanager
from unittest.mock import patch

import trio

from barnacle_trio import Shards, remote
from barnacle_trio._calls.shards import owner

TENANTS = Shards("tenants", str)


@remote(shards=TENANTS)
async def export(tenant: str) -> None:
    await trio.sleep_forever()


@asynccontextmanager
async def impatient():
    """Tell the other workers about stalled shards at once."""
    with patch.multiple(owner, CHECK_INTERVAL=0.2, MAX_HAND_OVER_SECONDS=1.0):
        yield
