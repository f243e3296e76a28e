"""The application's own work: its queries, its remote function and its job."""

import logging

from barnacle_trio import remote
from .cache import Cache
from .database import Database

logger = logging.getLogger(__name__)


async def read(database: Database, item: str) -> int | None:
    async with database.transaction() as connection:
        cursor = await connection.execute("SELECT cents FROM prices WHERE item = %s", [item])
        row = await cursor.fetchone()
    return row[0] if row else None


async def write(database: Database, item: str, cents: int) -> None:
    async with database.transaction() as connection:
        upsert = "INSERT INTO prices VALUES (%s, %s) ON CONFLICT (item) DO UPDATE SET cents = %s"
        await connection.execute(upsert, [item, cents, cents])


@remote
async def total() -> int:
    """Return the sum of all prices. Each instance implements this with `compute_total`."""
    raise NotImplementedError


async def compute_total(database: Database) -> int:
    async with database.transaction() as connection:
        cursor = await connection.execute("SELECT coalesce(sum(cents), 0) FROM prices")
        [(cents,)] = await cursor.fetchall()
    return int(cents)


async def report(database: Database, cache: Cache) -> None:
    logger.info("the prices add up to %d cents", await compute_total(database))
