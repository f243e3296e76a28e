"""A rate limiter whose tenants are divided among the workers. README.md says how to run it."""

import os
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import asdict, dataclass, replace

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


@dataclass(frozen=True)
class Usage:
    tenant: str
    epoch: int
    resets_at: float
    used: int


class Counter:
    """One tenant's row, with a copy in memory."""

    def __init__(self, tenant: str) -> None:
        self._tenant = tenant
        self._usage: Usage | None = None

    def read(self) -> Usage:
        if self._usage is None:  # The new epoch stops the writes of all earlier owners.
            with pool.connection() as connection:
                [row] = connection.execute(CLAIM, [self._tenant])
            self._usage = Usage(*row)
        return self._usage

    def write(self, usage: Usage) -> None:
        self._usage = None  # After a failure, only the database knows what the row contains.
        with pool.connection() as connection:
            if connection.execute(SAVE, asdict(usage)).rowcount == 0:
                raise RuntimeError(f"another worker has claimed {self._tenant!r}: try again")
        self._usage = usage


@contextmanager
def open_counter(tenant: str) -> Iterator[Counter]:
    yield Counter(tenant)  # Each call saves its own change, so there is nothing to do afterwards.


counters = TENANTS.implement(open_counter)


@remote(shards=TENANTS)
def hit(tenant: str) -> Decision:
    """Count a request, unless the tenant has reached its limit. Refusals cost no query."""
    counter = counters[tenant]
    usage = counter.read()
    if time.time() >= usage.resets_at:
        usage = replace(usage, resets_at=time.time() + WINDOW, used=0)

    if usage.used >= LIMIT:
        return Decision(allowed=False, remaining=0, resets_at=usage.resets_at)

    usage = replace(usage, used=usage.used + 1)
    counter.write(usage)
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
