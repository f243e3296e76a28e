"""The SQL with which a store is copied. Workers never use it."""

# ruff: noqa: S608 - only constants and the names of parameters become SQL text

from collections.abc import Sequence
from itertools import batched
from typing import NamedTuple

from .interface import Database


class Dialect(NamedTuple):
    """Statements without parameters.

    Attributes:
      lock: begin a transaction that waits for the saves in flight, and excludes all others.
      clear: deletes all rows of the table ``{}``.
      after_filling: make a copied store ready for new rows.
    """

    lock: Sequence[str]
    clear: str
    after_filling: Sequence[str] = ()


_SQLITE = Dialect(lock=["BEGIN IMMEDIATE"], clear="DELETE FROM {}")

# Each save begins by reading `barnacle_store`, so the lock waits for those that have done so. But a
# save that waits for the lock already has its snapshot, in which an UPDATE of the status would not
# show. After TRUNCATE, such a snapshot has no row at all, so the save fails at any isolation level.
_POSTGRES = Dialect(
    lock=[
        "BEGIN ISOLATION LEVEL READ COMMITTED",
        "SET LOCAL lock_timeout = '8s'",
        "SET LOCAL idle_in_transaction_session_timeout = '60s'",
        "LOCK TABLE barnacle_store",
    ],
    clear="TRUNCATE {}",
    after_filling=[
        "SELECT setval(pg_get_serial_sequence('barnacle_planned', 'number'), max(number)) "
        "FROM barnacle_planned"
    ],
)


def dialect_of(database: Database) -> Dialect:
    return _SQLITE if database.is_file else _POSTGRES


class Table(NamedTuple):
    """The first ``key_length`` of the ``columns`` are the primary key. ``payload`` can be large."""

    name: str
    columns: Sequence[str]
    key_length: int
    payload: str

    def count_rows(self) -> str:
        return f"SELECT count(*) FROM {self.name}"

    def any_row(self) -> str:
        return f"SELECT 1 FROM {self.name} LIMIT 1"

    def sizes(self, *, is_first: bool) -> str:
        """Like `page`, but only for the size of each row's payload."""
        return self._select(f"coalesce(length({self.payload}), 0)", is_first)

    def page(self, *, is_first: bool) -> str:
        """Takes the number of rows and, unless it is the first, the key after which to continue."""
        return self._select(", ".join(self.columns), is_first)

    def _select(self, columns: str, is_first: bool) -> str:
        key = ", ".join(self.columns[: self.key_length])
        after = "" if is_first else f"WHERE ({key}) > {_row(range(2, 2 + self.key_length))}"
        return f"SELECT {columns} FROM {self.name} {after} ORDER BY {key} LIMIT ?1"

    def insert(self, count: int) -> str:
        """Takes the columns of so many rows. It skips the rows that exist."""
        width = len(self.columns)
        rows = ", ".join(map(_row, batched(range(1, count * width + 1), width, strict=True)))
        columns = ", ".join(self.columns)
        return f"INSERT INTO {self.name} ({columns}) VALUES {rows} ON CONFLICT DO NOTHING"


def _row(numbers: Sequence[int]) -> str:
    return "(" + ", ".join(f"?{number}" for number in numbers) + ")"


_PLANNED_COLUMNS = (
    "number", "id", "name", "key", "shard", "is_timer", "due", "planned_at", "function",
    "arguments", "failures", "error",
)  # fmt: skip
TABLES = (
    Table("barnacle_states", ("name", "key", "version", "state", "expires"), 2, "state"),
    Table("barnacle_receipts", ("name", "key", "id", "receipt", "expires"), 3, "receipt"),
    Table("barnacle_planned", _PLANNED_COLUMNS, 1, "arguments"),
)
