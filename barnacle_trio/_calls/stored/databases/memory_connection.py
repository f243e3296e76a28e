"""The one connection to a store in memory."""

import uuid
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import trio

from .interface import Change, Value
from .sqlite import SqliteConnection, open_handle


class SharedConnection(SqliteConnection):
    """All nodes use this one. Nothing interrupts a statement, so they cannot get in its way."""

    def __init__(
        self, now: Callable[[], float], subscribers: dict[Callable[[], None], None]
    ) -> None:
        super().__init__(open_handle("file::memory:", now))
        weakref.finalize(self, self._handle.close)
        self._subscribers = subscribers
        self.create_now(uuid.uuid7().bytes)

    def close(self) -> None:
        pass

    async def query(self, statement: str, *values: Value) -> list[tuple[Any, ...]]:
        await trio.lowlevel.checkpoint()
        changes = self._handle.total_changes
        rows = await super().query(statement, *values)
        if self._handle.total_changes != changes:
            self._report_change()
        return rows

    async def save(self, changes: Sequence[Change]) -> list[bool]:
        saved = await super().save(changes)
        self._report_change()
        return saved

    def _report_change(self) -> None:
        for subscriber in tuple(self._subscribers):
            subscriber()
