"""A store in a file of SQLite."""

import os
import shlex
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import trio

from barnacle_trio._base.errors import printable
from . import schema, statements
from .interface import (
    EMPTY_ROW_LIFETIME,
    FORMAT,
    NO_ROW,
    READY,
    Backlog,
    Change,
    Connection,
    Database,
    Query,
    Row,
    StoreError,
    Value,
    no_store_error,
)

# Seconds to wait for another process's lock. A thread cannot be cancelled, so the caller repeats.
BUSY_TIMEOUT = 1.0

_LOAD = statements.load("?1", "?2", "?3", "?4", "?5")
_VERSION = "SELECT version FROM barnacle_states WHERE name = ?1 AND key = ?2"
_HAS_STORE = "SELECT 1 FROM sqlite_schema WHERE name = 'barnacle_store'"
_HAS_RECEIPT = """
    SELECT 1 FROM barnacle_receipts
    WHERE name = ?1 AND key = ?2 AND id = ?3 AND expires > barnacle_now()
"""
_SAVE_STATE = """
    INSERT INTO barnacle_states
    VALUES (?1, ?2, ?3, ?4, CASE WHEN ?4 IS NULL THEN barnacle_now() + ?5 END)
    ON CONFLICT DO UPDATE SET version = ?3, state = ?4, expires = excluded.expires
"""
_SAVE_RECEIPT = "REPLACE INTO barnacle_receipts VALUES (?1, ?2, ?3, ?4, barnacle_now() + ?5)"
_END_CALL = "DELETE FROM barnacle_planned WHERE id = ?3 AND name = ?1 AND key = ?2"
_END_TIMERS = "DELETE FROM barnacle_planned WHERE name = ?1 AND key = ?2 AND is_timer"
_PLAN = """
    INSERT INTO barnacle_planned
        (id, name, key, shard, is_timer, due, planned_at, function, arguments)
    VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)
"""
# SQLite cannot seek to `(due, number) > (?2, ?3)`, because `number` is its rowid.
_DUE = """
    SELECT due, number, key, function FROM barnacle_planned
    WHERE name = ?1 AND substr(?5, shard + 1, 1) <> x'00'
"""
_SEARCH = f"""
    {_DUE} AND due = ?2 AND number > ?3 UNION ALL {_DUE} AND due > ?2 AND due <= ?4
    ORDER BY due, number LIMIT ?6
"""


class SqliteDatabase(Database):
    is_file = True

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.path = path
        self.label = printable(f"sqlite:{path}")
        self.url_hint = shlex.quote(self.label)

    async def connect(self, *, may_create: bool = False) -> Connection:
        limiter = trio.CapacityLimiter(1)  # Served functions may use up the default threads.
        with _translating_errors():
            handle, status = await trio.to_thread.run_sync(self._open, may_create, limiter=limiter)
        return _FileConnection(handle, limiter, self.path, status)

    def _open(self, may_create: bool) -> tuple[sqlite3.Connection, os.stat_result]:
        if not may_create and not self.path.exists():
            raise no_store_error(self, "there is no such file")

        handle = open_handle(f"{self.path.as_uri()}?mode={'rwc' if may_create else 'rw'}", self.now)
        try:
            handle.execute("PRAGMA synchronous = FULL")
            handle.execute("PRAGMA fullfsync = ON")  # On macOS, `fsync` leaves data in the drive.
            return handle, self.path.stat()
        except BaseException:
            handle.close()
            raise


def open_handle(uri: str, now: Callable[[], float]) -> sqlite3.Connection:
    handle = sqlite3.connect(
        uri, uri=True, timeout=BUSY_TIMEOUT, autocommit=True, check_same_thread=False
    )
    # SQLite uses an index only with a function that it may call once for each statement.
    handle.create_function("barnacle_now", 0, now, deterministic=True)
    return handle


@contextmanager
def _translating_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StoreError(printable(error.strerror or str(error)), is_lasting=True) from None
    except sqlite3.Error as error:
        is_busy = getattr(error, "sqlite_errorname", "").startswith("SQLITE_BUSY")
        hint = " (another process is writing, or was frozen while it did)" if is_busy else ""
        raise StoreError(printable(str(error)) + hint, is_lasting=not is_busy) from None


class SqliteConnection(Connection):
    """Runs the statements in the event loop. Only a database in memory is quick enough for that."""

    def __init__(self, handle: sqlite3.Connection) -> None:
        self._handle = handle

    async def _run[T](self, function: Callable[..., T], *args: Any) -> T:
        await trio.lowlevel.checkpoint()
        with _translating_errors():
            return function(*args)

    def close(self) -> None:
        self._handle.close()

    async def query(self, statement: str, *values: Value) -> list[tuple[Any, ...]]:
        return await self._run(self._fetch, statement, *values)

    async def has_store(self) -> bool:
        return bool(await self.query(_HAS_STORE))

    async def create(self, store_id: bytes) -> None:
        await self._run(self.create_now, store_id)

    async def check(self) -> None:
        await self._run(self._check)

    async def load(self, queries: Sequence[Query]) -> list[Row]:
        return await self._run(self._load, queries)

    async def save(self, changes: Sequence[Change]) -> list[bool]:
        return await self._run(self._save, changes)

    async def scan(
        self, name: str, after: bytes, max_rows: int, max_bytes: int
    ) -> list[tuple[Any, ...]]:
        return await self._run(self._scan, name, after, max_rows, max_bytes)

    async def search(
        self, name: str, after: tuple[float, int], until: float, shards: bytes, limit: int
    ) -> list[tuple[Any, ...]]:
        return await self.query(_SEARCH, name, *after, until, shards, limit)

    async def look(
        self, overdue_at: float, watched: Sequence[Query]
    ) -> tuple[list[Backlog], list[int]]:
        return await self._run(self._look, overdue_at, watched)

    # -- These block ------------------------------------------------------------------------------

    def _fetch(self, statement: str, *values: Value) -> list[tuple[Any, ...]]:
        return self._handle.execute(statement, values).fetchall()

    @contextmanager
    def _transaction(self, kind: str) -> Iterator[None]:
        self._handle.execute(f"BEGIN {kind}")
        try:
            yield
            self._handle.execute("COMMIT")
        finally:
            if self._handle.in_transaction:
                self._handle.execute("ROLLBACK")

    def create_now(self, store_id: bytes) -> None:
        self._fetch("PRAGMA journal_mode = WAL")  # The file remembers it.
        with self._transaction("IMMEDIATE"):
            if not self._fetch(_HAS_STORE):
                literal = f"x'{store_id.hex()}'"
                tables = schema.create_tables(binary="blob", sequence="integer", store_id=literal)
                self._handle.executescript(tables)

    def _check(self) -> None:
        expected = [(FORMAT, self.store_id, READY)]
        if self._fetch("SELECT format, id, status FROM barnacle_store") != expected:
            raise StoreError("the store has been moved, upgraded or replaced")

    def _version(self, name: str, key: bytes) -> int:
        rows = self._fetch(_VERSION, name, key)
        return rows[0][0] if rows else NO_ROW

    def _load(self, queries: Sequence[Query]) -> list[Row]:
        with self._transaction("DEFERRED"):
            self._check()
            return [Row.from_columns(self._fetch(_LOAD, *query)[0]) for query in queries]

    def _scan(
        self, name: str, after: bytes, max_rows: int, max_bytes: int
    ) -> list[tuple[Any, ...]]:
        rows: list[tuple[Any, ...]] = []
        size = 0
        with self._transaction("DEFERRED"), closing(self._handle.cursor()) as cursor:
            self._check()
            for key, state in cursor.execute(statements.STATES, (name, after, max_rows)):
                rows.append((key, state))
                size += len(state)
                if size >= max_bytes:
                    break
        return rows

    def _look(self, overdue_at: float, watched: Sequence[Query]) -> tuple[list[Backlog], list[int]]:
        with self._transaction("DEFERRED"):
            self._check()
            backlogs = [Backlog(*row) for row in self._fetch(statements.BACKLOGS, overdue_at)]
            changed = [i for i, q in enumerate(watched) if self._version(q.name, q.key) != q.known]
            return backlogs, changed

    def _save(self, changes: Sequence[Change]) -> list[bool]:
        with self._transaction("IMMEDIATE"):
            self._check()
            return [self._save_one(change) for change in changes]

    def _save_one(self, change: Change) -> bool:
        row = (change.name, change.key)
        if (version := self._version(*row)) != change.old:
            return version == change.new
        if change.receipt_id is not None:
            if self._fetch(_HAS_RECEIPT, *row, change.receipt_id):
                return False
            receipt = (change.receipt_id, change.receipt, change.receipt_seconds)
            self._fetch(_SAVE_RECEIPT, *row, *receipt)

        self._fetch(_SAVE_STATE, *row, change.new, change.state, EMPTY_ROW_LIFETIME)
        for call_id in change.ended:
            self._fetch(_END_CALL, *row, call_id)
        if change.ends_timers:
            self._fetch(_END_TIMERS, *row)
        if change.plans:
            self._handle.executemany(_PLAN, change.plans)
        return True


class _FileConnection(SqliteConnection):
    def __init__(
        self,
        handle: sqlite3.Connection,
        limiter: trio.CapacityLimiter,
        path: Path,
        status: os.stat_result,
    ) -> None:
        super().__init__(handle)
        self._limiter = limiter
        self._path = path
        self._status = status

    async def _run[T](self, function: Callable[..., T], *args: Any) -> T:
        with _translating_errors():
            return await trio.to_thread.run_sync(function, *args, limiter=self._limiter)

    def _check(self) -> None:
        # SQLite would go on writing to a file that no longer has a name.
        if not os.path.samestat(self._path.stat(), self._status):
            raise StoreError("the file has been replaced")
        super()._check()
