"""No statement reads a whole backlog, whatever the planner knows. These tests count rows."""

# ruff: noqa: S608 - only constants become SQL text

from contextlib import closing

import pytest

from barnacle_trio._calls.stored.databases import statements
from barnacle_trio._calls.stored.databases.interface import Change, Query
from barnacle_trio._calls.stored.databases.urls import parse_store
from tests.calls.stored.stores import SqliteStore

ROWS = 20_000  # With so few, PostgreSQL analyzes all of them, and its plans are repeatable.
MAX_ROWS_READ = 1000
SQLITE_STEPS_PER_ROW = 3  # at least, even to skip one
NOW = 1000.0
SHARDS = b"\1"

ROWS_READ = """
    SELECT CAST(sum(pg_stat_get_xact_tuples_returned(oid)) AS bigint)
    FROM pg_class WHERE relname LIKE 'barnacle%'
"""


async def fill(store, *, is_timer):
    """Add many keys, and give one key as many planned calls that are due."""
    is_sqlite = isinstance(store, SqliteStore)
    as_bytes = "CAST({} AS blob)" if is_sqlite else "convert_to(CAST({} AS text), 'UTF8')"
    number, hot = as_bytes.format("n"), as_bytes.format("'hot'")
    numbers = f"WITH RECURSIVE t (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM t WHERE n < {ROWS})"
    await store.execute(
        f"{numbers} INSERT INTO barnacle_states SELECT 'w', {number}, 1, {number}, NULL FROM t"
    )
    await store.execute(f"""
        {numbers} INSERT INTO barnacle_planned
            (id, name, key, shard, is_timer, due, planned_at, function, arguments)
        SELECT {number}, 'w', {hot}, 0, {is_timer}, {int(is_timer)}, 1, 'f', {number} FROM t
    """)


async def count_rows_read(store, connection, action):
    if isinstance(store, SqliteStore):
        rows = []
        connection._handle.set_progress_handler(lambda: rows.append(1), SQLITE_STEPS_PER_ROW)
        await action()
        return len(rows)

    await connection.query("BEGIN")
    [(before,)] = await connection.query(ROWS_READ)
    await action()
    [(after,)] = await connection.query(ROWS_READ)
    await connection.query("COMMIT")
    return after - before


@pytest.mark.parametrize("is_timer", [False, True], ids=["calls", "timers"])
async def test_statements_read_few_rows(store, is_timer):
    async def postpone():
        for statement in statements.postpone(1):
            await connection.query(statement, "w", b"cold", b"1", NOW, b"error")

    async def search():
        after = (float(is_timer), ROWS // 2)
        assert len(await connection.search("w", after, NOW, SHARDS, 10)) == 10

    actions = {
        "load a backlog": lambda: connection.load([Query("w", b"hot", due_by=NOW)]),
        "load another key": lambda: connection.load([Query("w", b"cold", 0, b"receipt", NOW)]),
        "save": lambda: connection.save([Change("w", b"5", 1, 1, b"", ends_timers=True)]),
        "look": lambda: connection.look(0.0, [Query("w", b"5")]),
        "scan": lambda: connection.scan("w", b"5", 10, 1000),
        "sample": lambda: connection.query(statements.SAMPLE_KEYS, "w"),
        "search": search,
        "postpone": postpone,
    }
    await fill(store, is_timer=is_timer)
    for preparation in ("SELECT 1", "ANALYZE"):
        await store.execute(preparation)
        with closing(await parse_store(store.url).connect()) as connection:
            connection.store_id = (await connection.describe()).id
            for name, action in actions.items():
                rows = await count_rows_read(store, connection, action)
                assert 0 < rows < MAX_ROWS_READ, (name, preparation)
