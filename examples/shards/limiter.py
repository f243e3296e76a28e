"""A rate limiter whose tenants are divided among the workers. README.md says how to run it."""

import os
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import asdict, dataclass

from psycopg_pool import ConnectionPool

from barnacle_trio import Shards, remote

LIMIT = 100  # requests in one window
WINDOW = 60  # seconds

TENANTS = Shards("tenants", str)

CLAIM = """INSERT INTO usage (tenant) VALUES (%s)
    ON CONFLICT (tenant) DO UPDATE SET epoch = usage.epoch + 1
    RETURNING tenant, epoch, resets_at, used"""
SAVE = """UPDATE usage SET resets_at = %(resets_at)s, used = %(used)s
    WHERE tenant = %(tenant)s AND epoch = %(epoch)s"""

pool = ConnectionPool(
    lambda: os.environ["DATABASE_URL"],
    # Without open transactions, a frozen worker holds no lock that the next owner needs.
    kwargs={"autocommit": True, "connect_timeout": 5, "tcp_user_timeout": 5000},
    check=ConnectionPool.check_connection,
    reconnect_timeout=5,  # By default, the backoff grows to minutes.
    open=False,
)


@dataclass(frozen=True)
class Decision:
    allowed: bool
    remaining: int
    resets_at: float


@dataclass
class Usage:
    """One tenant's row."""

    tenant: str
    epoch: int
    resets_at: float
    used: int


@contextmanager
def open_counter(tenant: str) -> Iterator[Usage]:
    with pool.connection() as connection:  # The new epoch stops the writes of all earlier owners.
        [row] = connection.execute(CLAIM, [tenant])
    yield Usage(*row)  # Each call saves its own change, so there is nothing to do afterwards.


counters = TENANTS.implement(open_counter)


def save(usage: Usage) -> None:
    try:
        with pool.connection() as connection:
            if connection.execute(SAVE, asdict(usage)).rowcount == 0:
                raise RuntimeError(f"another worker has claimed {usage.tenant!r}: try again")
    except BaseException:
        counters.close(usage.tenant)  # Now only the database knows what the row contains.
        raise


@remote(shards=TENANTS)
def hit(tenant: str) -> Decision:
    """Count a request, unless the tenant has reached its limit. Refusals cost no query."""
    usage = counters[tenant]
    if time.time() >= usage.resets_at:
        usage.resets_at, usage.used = time.time() + WINDOW, 0

    if usage.used >= LIMIT:
        return Decision(allowed=False, remaining=0, resets_at=usage.resets_at)

    usage.used += 1
    save(usage)
    return Decision(allowed=True, remaining=LIMIT - usage.used, resets_at=usage.resets_at)


@remote(covers=TENANTS)
def open_tenants() -> list[str]:
    """Return the tenants that this worker has in memory."""
    return sorted(counters)


@asynccontextmanager
async def lifespan() -> AsyncIterator[None]:
    with pool:
        pool.wait(timeout=10)  # A worker that cannot reach the database must take no shards.
        yield
