"""A module with shards, for `barnacle serve`."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from barnacle_trio import Shards, remote

TENANTS = Shards("cli tenants", str)


@asynccontextmanager
async def open_visits(tenant: str) -> AsyncIterator[list[str]]:
    yield [f"opened {tenant}"]


visits = TENANTS.implement(open_visits)


@remote(shards=TENANTS)
async def visit(tenant: str, name: str) -> tuple[int, list[str]]:
    visits[tenant].append(name)
    return os.getpid(), visits[tenant]


@remote(shards=TENANTS)
async def replay(tenant: str) -> AsyncIterator[str]:
    for entry in visits[tenant]:
        yield entry


@asynccontextmanager
async def lifespan():
    @asynccontextmanager
    async def open_with_pool(tenant: str) -> AsyncIterator[list[str]]:
        yield [f"pool for {tenant}"]

    pooled = TENANTS.implement(open_with_pool)

    async def visit_with_pool(tenant: str, name: str) -> tuple[int, list[str]]:
        return os.getpid(), pooled[tenant]

    yield [pooled, visit.implement(visit_with_pool)]
