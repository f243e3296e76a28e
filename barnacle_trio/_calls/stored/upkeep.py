"""What a worker does with its store without a call: it looks for work, and deletes old rows."""

import math
from collections.abc import Mapping
from contextlib import suppress
from typing import NoReturn

import trio

from .databases import statements
from .databases.interface import Backlog, StoreError
from .runner import HORIZON
from .served import ServedKeys
from .store import Store

OVERDUE_SECONDS = 60.0
LOOK_INTERVAL = 1.0  # seconds, while calls are due
SWEEP_INTERVAL = 60.0
SWEEP_PAUSE = 0.05  # between two batches, so that other statements get their turn


class Upkeep:
    """One *look* is one statement for all of ``served``. It also shows that the store works."""

    def __init__(self, store: Store, served: Mapping[str, ServedKeys]) -> None:
        self._store = store
        self._served = served
        self._is_wanted = trio.Event()

    def look_now(self) -> None:
        self._is_wanted.set()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        subscribers = self._store.database.subscribers
        subscribers[self.look_now] = None
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_looking)
                nursery.start_soon(self._keep_sweeping)
        finally:
            del subscribers[self.look_now]

    @trio.lowlevel.enable_ki_protection
    async def _keep_looking(self) -> NoReturn:
        while True:
            self._is_wanted = trio.Event()
            try:
                delay = self._delay_after(await self._look())
            except StoreError:
                delay = LOOK_INTERVAL
            with trio.move_on_after(delay):
                await self._is_wanted.wait()

    async def _look(self) -> list[Backlog]:
        store = self._store
        watched = [pair for keys in self._served.values() for pair in keys.watchers.queries()]
        queries = [query for query, _refresh in watched]
        now = store.database.now()
        backlogs, changed = await store.chore_link.attempt(
            lambda connection: connection.look(now - OVERDUE_SECONDS, queries)
        )

        store.forget_old_problems()
        store.figures.backlogs = backlogs
        for index in changed:
            _query, refresh = watched[index]
            refresh()
        for backlog in backlogs:
            if backlog.name in self._served and backlog.first_due <= now + HORIZON:
                self._served[backlog.name].runner.search()
        return backlogs

    def _delay_after(self, backlogs: list[Backlog]) -> float:
        database = self._store.database
        first_due = min((backlog.first_due for backlog in backlogs), default=math.inf)
        until_due = first_due - LOOK_INTERVAL - database.now()
        return min(database.poll_interval, max(until_due, LOOK_INTERVAL))

    @trio.lowlevel.enable_ki_protection
    async def _keep_sweeping(self) -> NoReturn:
        while True:
            with suppress(StoreError):  # The link reports it.
                for statement in statements.SWEEPS:
                    await self._sweep(statement)
            await trio.sleep(SWEEP_INTERVAL)

    async def _sweep(self, statement: str) -> None:
        while True:
            deleted = await self._store.chore_link.attempt(lambda c: c.query(statement))
            if len(deleted) < statements.SWEEP_ROWS:
                return
            await trio.sleep(SWEEP_PAUSE)
