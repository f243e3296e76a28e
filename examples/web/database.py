"""Transactions with a time limit that holds even if the database is frozen or cut off."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from psycopg import AsyncConnection, OperationalError
from psycopg.errors import IdleInTransactionSessionTimeout, ReadOnlySqlTransaction
from psycopg_pool import AsyncConnectionPool

from .settings import DATABASE_TIMEOUT


class DatabaseUnavailable(Exception):
    """A transaction failed for a reason that can pass. It may have committed."""


class Database:
    def __init__(self, url: str) -> None:
        self.pool: AsyncConnectionPool = AsyncConnectionPool(
            url,
            kwargs={"connect_timeout": DATABASE_TIMEOUT, "target_session_attrs": "read-write"},
            open=False,
            max_size=10,
            check=self._check_connection,
            timeout=DATABASE_TIMEOUT / 2,
            reconnect_timeout=DATABASE_TIMEOUT,  # By default, the backoff grows to minutes.
        )

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[AsyncConnection]:
        """Commit at the end of the block, or roll back if the block raises an exception."""
        try:
            async with (
                # When the inner timeout expires, psycopg waits for the server to cancel the query.
                # The outer timeout ends that wait.
                asyncio.timeout(DATABASE_TIMEOUT + 1),
                asyncio.timeout(DATABASE_TIMEOUT),
                self.pool.connection() as connection,
            ):
                # If this instance freezes or is cut off, the server must release its locks.
                limit = "SELECT set_config('idle_in_transaction_session_timeout', %s, true)"
                await connection.execute(limit, [f"{DATABASE_TIMEOUT}s"])
                try:
                    yield connection
                except asyncio.CancelledError:  # A rollback would wait for the server.
                    await connection.close()  # noqa: ASYNC102 - this does not wait
                    raise
        except TimeoutError as error:
            raise DatabaseUnavailable(f"a transaction took over {DATABASE_TIMEOUT} s") from error
        except (OperationalError, IdleInTransactionSessionTimeout, ReadOnlySqlTransaction) as error:
            raise DatabaseUnavailable(str(error)) from error

    async def _check_connection(self, connection: AsyncConnection) -> None:
        try:
            await self.pool.check_connection(connection)
        except OperationalError:  # A restart of the server has broken the other connections too.
            await self.pool.drain()  # noqa: ASYNC120 - the pool discards the error anyway
            raise
