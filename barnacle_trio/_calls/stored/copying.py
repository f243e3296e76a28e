"""Moves a store to another database, so that at most one of the two is ever usable.

====  ===================  ===================================================================
step  store                its new status
====  ===================  ===================================================================
1     the target           ``filling``. It is emptied, and gets a new id
2     the source           ``moving to ID``. From now on, nothing is saved there
3     the target           the same, while it gets the rows. A repeat skips those that it has
4     the source           ``moved to ID``
5     the target           ``ready``
====  ===================  ===================================================================

Each step is conditional on the row that it replaces. An undo competes with step 4 in the source
alone. So it needs no target, and if it succeeds, that target never becomes ready.
"""

from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any
from uuid import uuid7

from .databases.copy_statements import TABLES, Table, dialect_of
from .databases.interface import (
    FILLING,
    FORMAT,
    MOVED,
    READY,
    Connection,
    Database,
    Description,
    StoreError,
    require_usable,
)
from .maintenance import attempt, connect, ensure_store, naming

MAX_PAGE_ROWS = 250
MAX_PAGE_BYTES = 4 * 1024 * 1024
_MOVING = "moving"

type OnProgress = Callable[[int, int], None]  # It gets the rows that are copied, and their total.


async def copy_store(source: Database, target: Database, on_progress: OnProgress) -> None:
    """Move a store, or finish moving it. The target is created if it has no store.

    Raises `StoreError`. After that or a cancellation, this can be repeated, or undone.
    """
    old = await _describe_source(source)
    if old.status == READY:
        new = await _claim(target, old)
        moving = old._replace(status=_status(_MOVING, new))
        await _replace(source, old, moving)
        old = moving
    else:
        new = await _describe(target)

    moved = old._replace(status=_status(MOVED, new))
    if old.status == _status(_MOVING, new):
        await _copy_rows(source, target, new, on_progress)
        await _replace(source, old, moved)
    elif old != moved:
        raise StoreError(
            f"{source.label} is being copied, or was, but not to {target.label}: name the same "
            "target as before, or undo that copy with --undo"
        )

    if new.status == FILLING:
        await _replace(target, new, new._replace(status=READY))
    elif new.status != READY:
        raise StoreError(f"{source.label} was copied to {target.label}, which has moved since")


async def undo_copy(source: Database, *, force: bool) -> bool:
    """Make the source of a copy usable again. Return whether the copy was complete.

    In that case, this raises `StoreError` unless ``force`` is true.
    """
    old = await _describe_source(source)
    is_complete = old.status.startswith(MOVED)
    if is_complete and not force:
        raise StoreError(
            f"the copy of {source.label} is complete, so its target may have newer data: copy that "
            "back into an empty database. If the target is lost or was never used, add --force"
        )
    if old.status != READY:
        await _replace(source, old, old._replace(status=READY))
    return is_complete


def _status(stage: str, target: Description) -> str:
    return f"{stage} to {target.id.hex()}"


async def _describe(database: Database) -> Description:
    """Describe a store in our format, whatever its status."""
    async with connect(database) as connection:
        found = await connection.describe()
        return found if found and found.format == FORMAT else require_usable(database, found)


async def _describe_source(source: Database) -> Description:
    found = await _describe(source)
    if found.status == FILLING:
        raise StoreError(f"{source.label} is an incomplete copy: name the source of that copy")
    return found


async def _claim(target: Database, source: Description) -> Description:
    """Turn an empty store, or an incomplete copy, into a new incomplete copy."""
    claimed = Description(FORMAT, uuid7().bytes, FILLING)

    async def claim(connection: Connection) -> None:
        found = await ensure_store(connection, uuid7().bytes)
        if found.id == source.id:
            raise StoreError("it is the source itself: name another database", is_lasting=True)
        if found.format != FORMAT:
            require_usable(target, found)

        await _lock(target, connection, found)
        for table in TABLES:
            if found.status == FILLING:
                await connection.query(dialect_of(target).clear.format(table.name))
            elif found.status != READY or await connection.query(table.any_row()):
                raise StoreError(
                    "the target of a copy must be empty, and this store has been used: name a new "
                    "file, database or schema",
                    is_lasting=True,
                )
        await _commit(target, connection, claimed)

    await attempt(target, claim, may_create=True)
    return claimed


async def _replace(database: Database, old: Description, new: Description) -> None:
    async def replace(connection: Connection) -> None:
        await _lock(database, connection, old, new)  # An attempt may have lost only its reply.
        if old.status == FILLING:
            for statement in dialect_of(database).after_filling:
                await connection.query(statement)
        await _commit(database, connection, new)

    await attempt(database, replace)


async def _lock(database: Database, connection: Connection, *expected: Description) -> None:
    """Begin a transaction. After an error, closing the connection undoes it."""
    for statement in dialect_of(database).lock:
        await connection.query(statement)
    if await connection.describe() not in expected:
        raise StoreError(
            "another `barnacle store copy` has changed it meanwhile: run only one at a time",
            is_lasting=True,
        )


async def _commit(database: Database, connection: Connection, new: Description) -> None:
    await connection.query(dialect_of(database).clear.format("barnacle_store"))
    await connection.query(
        "INSERT INTO barnacle_store (format, id, status) VALUES (?1, ?2, ?3)", *new
    )
    await connection.query("COMMIT")


async def _copy_rows(
    source: Database, target: Database, claimed: Description, on_progress: OnProgress
) -> None:
    async with connect(source) as reader, connect(target) as writer:
        with naming(source):
            total = sum([(await reader.query(table.count_rows()))[0][0] for table in TABLES])
        copied = 0
        on_progress(copied, total)

        for table in TABLES:
            after: Sequence[Any] = ()
            while True:
                with naming(source):
                    rows = await _read_page(reader, table, after)
                if not rows:
                    break
                await _lock(target, writer, claimed)
                await writer.query(table.insert(len(rows)), *_values(table, rows))
                await writer.query("COMMIT")
                after = rows[-1][: table.key_length]
                copied += len(rows)
                on_progress(copied, total)


async def _read_page(
    reader: Connection, table: Table, after: Sequence[Any]
) -> list[tuple[Any, ...]]:
    sizes = await reader.query(table.sizes(is_first=not after), MAX_PAGE_ROWS, *after)
    count = sum(total <= MAX_PAGE_BYTES for total in accumulate(size for (size,) in sizes))
    return await reader.query(table.page(is_first=not after), max(count, 1), *after)


def _values(table: Table, rows: Sequence[tuple[Any, ...]]) -> list[Any]:
    """SQLite has 0 and 1 for a boolean, which PostgreSQL would refuse."""
    return [
        bool(value) if column == "is_timer" else value
        for row in rows
        for column, value in zip(table.columns, row, strict=True)
    ]
