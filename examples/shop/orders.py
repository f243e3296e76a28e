"""Order storage: an SQLite file that all instances share.

An order is accepted once it is in the file. From then on, it survives any crash.
"""

import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, NamedTuple

import trio

CREATE_TABLE = """
CREATE TABLE IF NOT EXISTS orders (
    number INTEGER PRIMARY KEY,  -- in order of arrival
    id TEXT UNIQUE NOT NULL,     -- chosen by the customer
    item TEXT NOT NULL,
    done_by TEXT                 -- the instance; NULL while the order is open
)
"""
# The queue polls for open orders. Without this index, each poll would read the finished ones too.
CREATE_INDEX = "CREATE INDEX IF NOT EXISTS open_orders ON orders (number) WHERE done_by IS NULL"
ENABLE_WAL = "PRAGMA journal_mode = WAL"  # Faster when several processes write.
BUSY_TIMEOUT = 30  # Seconds to wait for another process's write lock.


class Order(NamedTuple):
    number: int
    item: str


class Orders:
    """The orders table. Each method is one atomic statement, committed before it returns."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._limiter = trio.CapacityLimiter(1)

    async def accept(self, order_id: str, item: str) -> None:
        """Store an order, unless its id is already stored."""
        await self._run("INSERT OR IGNORE INTO orders (id, item) VALUES (?, ?)", order_id, item)

    async def list_open(self) -> list[Order]:
        """Return the open orders, oldest first."""
        select = "SELECT number, item FROM orders WHERE done_by IS NULL ORDER BY number"
        return [Order(*row) for row in await self._run(select)]

    async def finish(self, number: int, by: str) -> None:
        """Record which instance processed an order. Only the first call has an effect."""
        update = "UPDATE orders SET done_by = ? WHERE number = ? AND done_by IS NULL"
        await self._run(update, by, number)

    async def count(self) -> dict[str, int]:
        """Return the number of finished orders per instance, and of ``open`` orders."""
        select = "SELECT coalesce(done_by, 'open'), count(*) FROM orders GROUP BY 1 ORDER BY 1"
        return dict(await self._run(select))

    async def _run(self, statement: str, *values: object) -> list[Any]:
        def run() -> list[Any]:
            return self._database.execute(statement, values).fetchall()

        # Use a thread, so that a slow disk does not stop the node from answering its peers.
        return await trio.to_thread.run_sync(run, limiter=self._limiter)


@asynccontextmanager
async def open_orders(path: Path) -> AsyncIterator[Orders]:
    database = sqlite3.connect(
        path, timeout=BUSY_TIMEOUT, isolation_level=None, check_same_thread=False
    )
    with closing(database):
        while True:
            try:
                await trio.to_thread.run_sync(database.execute, ENABLE_WAL)
                break
            except sqlite3.OperationalError as error:
                # Another instance is creating the file. SQLite's busy timeout does not apply here.
                if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                    raise
                await trio.sleep(0.05)

        await trio.to_thread.run_sync(database.execute, CREATE_TABLE)
        await trio.to_thread.run_sync(database.execute, CREATE_INDEX)
        yield Orders(database)
