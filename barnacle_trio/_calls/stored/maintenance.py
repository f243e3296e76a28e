"""What ``barnacle store`` does with one store. It needs no node, and none of the user's classes."""

# ruff: noqa: S608 - only constants become SQL text

import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from typing import Any, NamedTuple
from uuid import uuid7

import trio

from .databases.interface import (
    NO_ROW,
    Change,
    Connection,
    Database,
    Description,
    StoreError,
    require_usable,
)
from .link import Action

RETRY_SECONDS = 10.0  # for a database that is starting, or a file that others keep locked
RETRY_DELAY = 0.1
MAX_LISTED_ARGUMENT_BYTES = 2048

_PLANNED = f"""
    SELECT id, name, key, function,
        CASE WHEN length(arguments) <= {MAX_LISTED_ARGUMENT_BYTES} THEN arguments END,
        is_timer, due, planned_at, failures, error
    FROM barnacle_planned
"""
_KEY_OF_CALL = """
    SELECT p.name, p.key, s.version, s.state
    FROM barnacle_planned p LEFT JOIN barnacle_states s ON s.name = p.name AND s.key = p.key
    WHERE p.id = ?1
"""


class PlannedCall(NamedTuple):
    """A row of ``barnacle_planned``. Large ``arguments`` are left out."""

    id: bytes
    name: str
    key: bytes
    function: str
    arguments: bytes | None
    is_timer: bool
    due: float
    planned_at: float
    failures: int
    error: bytes | None


class _NamedError(StoreError):
    """A `StoreError` whose message names its store."""


@contextmanager
def naming(database: Database) -> Iterator[None]:
    """Add the store's label to a `StoreError` that has none."""
    try:
        yield
    except _NamedError:
        raise
    except StoreError as error:
        message = f"cannot use the store {database.label}: {error}"
        raise _NamedError(message, is_lasting=error.is_lasting) from None


@asynccontextmanager
async def connect(database: Database, *, may_create: bool = False) -> AsyncIterator[Connection]:
    with naming(database), closing(await database.connect(may_create=may_create)) as connection:
        yield connection


async def attempt[T](database: Database, action: Action[T], *, may_create: bool = False) -> T:
    """Run ``action`` on a new connection, and repeat that for a while if the error may pass."""
    deadline = trio.current_time() + RETRY_SECONDS
    while True:
        try:
            async with connect(database, may_create=may_create) as connection:
                return await action(connection)
        except StoreError as error:
            if error.is_lasting or trio.current_time() >= deadline:
                raise
        await trio.sleep(RETRY_DELAY)


async def create_store(database: Database) -> bool:
    """Return whether the store is new. Raise `StoreError` if one exists that no worker can use."""
    store_id = uuid7().bytes

    async def create(connection: Connection) -> bool:
        return require_usable(database, await ensure_store(connection, store_id)).id == store_id

    return await attempt(database, create, may_create=True)


async def ensure_store(connection: Connection, store_id: bytes) -> Description:
    """Create a store unless there is one, and describe the one that then exists."""
    if not await connection.has_store():
        await connection.create(store_id)
    if (description := await connection.describe()) is None:
        raise StoreError(
            "the table barnacle_store must have exactly one row: restore a backup", is_lasting=True
        )
    return description


async def read_state(connection: Connection, name: str, key: bytes) -> bytes | None:
    statement = "SELECT state FROM barnacle_states WHERE name = ?1 AND key = ?2"
    rows = await connection.query(statement, name, key)
    return rows[0][0] if rows else None


async def list_planned(connection: Connection, limit: int) -> list[PlannedCall]:
    """Return the calls that have failed, and then those that are due first."""
    rows: list[tuple[Any, ...]] = []
    for condition in ("failures > 0", "failures = 0"):
        statement = f"{_PLANNED} WHERE {condition} ORDER BY due, number LIMIT ?1"
        rows += await connection.query(statement, limit - len(rows))
    return [PlannedCall(*row) for row in rows]


async def list_planned_for(
    connection: Connection, name: str, key: bytes, limit: int
) -> list[PlannedCall]:
    """Return a key's calls and then its timers, each in the order in which they run."""
    rows: list[tuple[Any, ...]] = []
    for kind in ("NOT is_timer ORDER BY number", "is_timer ORDER BY due, number"):
        statement = f"{_PLANNED} WHERE name = ?1 AND key = ?2 AND {kind} LIMIT ?3"
        rows += await connection.query(statement, name, key, limit - len(rows))
    return [PlannedCall(*row) for row in rows]


async def drop_planned(database: Database, call_id: bytes) -> PlannedCall | None:
    """Delete a planned call and return it, or None if there is none.

    Its key gets a new version, so a worker that is running the call cannot save it.
    """

    async def drop(connection: Connection) -> PlannedCall | None:
        connection.store_id = require_usable(database, await connection.describe()).id
        calls = await connection.query(f"{_PLANNED} WHERE id = ?1", call_id)
        while calls and (rows := await connection.query(_KEY_OF_CALL, call_id)):
            name, key, version, state = rows[0]
            new = secrets.randbits(63) | 1
            change = Change(name, key, version or NO_ROW, new, state, ended=[call_id])
            if await connection.save([change]) == [True]:
                return PlannedCall(*calls[0])
        return None

    return await attempt(database, drop)
