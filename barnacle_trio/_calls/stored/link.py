"""One connection to a store, which is replaced after a failure."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio

from .databases.interface import (
    Collision,
    Connection,
    Database,
    StoreError,
    WrongStore,
    require_usable,
)

SILENCE = "it does not answer"
SILENCE_SECONDS = 2.0  # An attempt that has taken so long is a problem, although it may succeed.

type Action[T] = Callable[[Connection], Awaitable[T]]


class Problem(NamedTuple):
    text: str
    since: float  # on Trio's clock


class Link:
    """Lets tasks use a connection one after the other.

    ``on_change`` is called after each failure, and after the next success.

    Attributes:
      store_id: the id of the only store that it accepts. If it is None, the first one sets it.
    """

    def __init__(self, database: Database, on_change: Callable[[], None]) -> None:
        self.store_id: bytes | None = None
        self._database = database
        self._on_change = on_change
        self._connection: Connection | None = None
        self._lock = trio.Lock()
        self._attempt_started_at: float | None = None
        self._failure: Problem | None = None

    @property
    def problem(self) -> Problem | None:
        """Why the last attempts have failed, or why the current one takes long."""
        since = self._attempt_started_at
        if self._failure is None and since is not None:
            return (
                Problem(SILENCE, since) if trio.current_time() > since + SILENCE_SECONDS else None
            )
        return self._failure

    def forget_problem(self) -> None:
        if self._failure is not None:
            self._failure = None
            self._on_change()

    async def attempt[T](self, action: Action[T]) -> T:
        """Connect if necessary, and run ``action`` once. Raises `StoreError`."""
        try:
            self._lock.acquire_nowait()  # A checkpoint would delay every call.
        except trio.WouldBlock:
            await self._lock.acquire()

        started_at = self._attempt_started_at = trio.current_time()
        try:
            result = await action(self._connection or await self._connect())
        except Collision:
            raise
        except BaseException as error:
            self.close()
            if isinstance(error, StoreError):
                since = started_at if self._failure is None else self._failure.since
                self._failure = Problem(str(error), since)
                self._on_change()
            raise
        finally:
            self._attempt_started_at = None
            self._lock.release()
        self.forget_problem()
        return result

    async def _connect(self) -> Connection:
        connection = self._connection = await self._database.connect()
        found = require_usable(self._database, await connection.describe())
        if self.store_id not in (None, found.id):
            raise WrongStore(
                "it now has another store than at this worker's start: if that is intended, "
                "restart all workers",
                is_lasting=True,
            )

        connection.store_id = self.store_id = found.id
        return connection

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
