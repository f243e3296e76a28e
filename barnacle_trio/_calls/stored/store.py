"""A node's connections to its store. All of its `Stored` share them, and so their statements."""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import trio

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.logs import RateLimitedLogger
from .cache import Cache
from .databases import statements
from .databases.interface import Change, Connection, Database, Query, Row, StoreError
from .figures import StoreFigures
from .lane import MAX_RETRY_DELAY, Lane
from .link import SILENCE_SECONDS, Action, Link, Problem

logger = logging.getLogger("barnacle_trio.node")

# Seconds for which a start waits for a database that may be starting too.
START_TIMEOUT = 10.0
LOG_INTERVAL = 60.0
MAX_LOADS = 256  # in one statement; with the largest states, that is 64 MiB
MAX_SAVES = 512
MAX_POSTPONEMENTS = 100


class Postponement(NamedTuple):
    name: str
    key: bytes
    id: bytes
    due: float
    error: bytes


class Store:
    """Loads, saves and chores each have a connection, so that no read waits for a disk.

    Attributes:
      id: that of the store, once `open` has returned.
      listeners: called whenever `problem` has begun or ended, or an attempt has failed again.
      chore_link: for statements that need no second attempt.
    """

    def __init__(self, database: Database, figures: StoreFigures) -> None:
        self.database = database
        self.figures = figures
        self.cache = Cache()
        self.id = b""
        self.listeners: dict[Callable[[], None], None] = {}

        self._log = RateLimitedLogger(logger, interval=LOG_INTERVAL)
        self._has_logged_problem = False
        self._links = [Link(database, self._on_link_change) for _ in range(3)]
        load_link, save_link, self.chore_link = self._links
        record = figures.record_statement
        self.loads = Lane[Query, Row](load_link, _load, MAX_LOADS, partial(record, "load"))
        self.saves = Lane[Change, bool](save_link, _save, MAX_SAVES, partial(record, "save"))
        self.postponements = Lane[Postponement, None](self.chore_link, _postpone, MAX_POSTPONEMENTS)
        self.chores = Lane[Action[Any], Any](self.chore_link, _do_chores, 1)

    @property
    def problem(self) -> Problem | None:
        """Why the database cannot be used now, if that is so."""
        problems = (problem for link in self._links if (problem := link.problem) is not None)
        return min(problems, key=lambda problem: problem.since, default=None)

    def _on_link_change(self) -> None:
        for listener in self.listeners:
            listener()
        if (problem := self.problem) is None:
            self.cache.clear()  # After an outage, the database may be a restored backup.
            if self._has_logged_problem:
                logger.info("the store %s works again", self.database.label)
            self._has_logged_problem = False
        elif trio.current_time() >= problem.since + SILENCE_SECONDS:
            self._has_logged_problem = True
            self._log.warning("cannot use the store %s: %s", self.database.label, problem.text)

    def forget_old_problems(self) -> None:
        """Forget the failures of the connections that nothing is using, and so nothing will try."""
        load_link, save_link, _chore_link = self._links
        if self.loads.is_idle:
            load_link.forget_problem()
        if self.saves.is_idle:
            save_link.forget_problem()

    async def open(self) -> None:
        """Check the store. Raise `ConfigurationError` if a worker cannot start with it."""
        deadline = trio.current_time() + START_TIMEOUT
        while True:
            try:
                await self.chore_link.attempt(lambda connection: connection.check())
                break
            except StoreError as error:
                if error.is_lasting or trio.current_time() >= deadline:
                    label = self.database.label
                    raise ConfigurationError(f"cannot use the store {label}: {error}") from None
            await trio.sleep(MAX_RETRY_DELAY)

        self.id = self.chore_link.store_id or b""
        for link in self._links:
            link.store_id = self.id

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for lane in (self.loads, self.saves, self.postponements, self.chores):
                nursery.start_soon(lane.run)

    def close(self) -> None:
        for link in self._links:
            link.close()


async def _load(connection: Connection, queries: Sequence[Query]) -> list[Row]:
    return await connection.load(queries)


async def _save(connection: Connection, changes: Sequence[Change]) -> list[bool]:
    return await connection.save(changes)


async def _postpone(connection: Connection, calls: Sequence[Postponement]) -> list[None]:
    values: list[Any] = list(chain.from_iterable(calls))
    for statement in statements.postpone(len(calls)):
        await connection.query(statement, *values)
    return [None] * len(calls)


async def _do_chores(connection: Connection, chores: Sequence[Action[Any]]) -> list[Any]:
    return [await chore(connection) for chore in chores]
