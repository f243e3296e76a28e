"""Runs the planned calls and timers of the keys that a worker owns.

This file only decides when to try a key. The transaction then reads which call is next, in one
snapshot with the key's version, and deletes that call in its save. So trying a key too often, too
early or on two workers does no harm.
"""

import logging
from collections.abc import Callable, Mapping, Set
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from operator import methodcaller
from typing import NoReturn

import trio

from barnacle_trio._base.errors import ProcessDown, RemoteError, printable
from barnacle_trio._base.formatting import cut_middle
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.rates import backoff
from barnacle_trio._calls.jobs.job import Overloaded, take_result
from barnacle_trio._calls.remote.call import RawCall
from barnacle_trio._calls.remote.caller import Caller
from barnacle_trio._calls.remote.function import CallOptions, Definition
from barnacle_trio._calls.remote.protocol import ARGS, PLANNED
from barnacle_trio._calls.shards.keys import SHARD_COUNT, shard_of_encoded
from barnacle_trio._calls.shards.protocol import Address
from barnacle_trio.etf._terms import Encoded
from .databases.interface import Query, StoreError
from .store import Postponement, Store

logger = logging.getLogger("barnacle_trio.node")

# All times are in seconds.

HORIZON = 2.0  # A search also finds the timers that are due so soon, and waits for them.
_OPTIONS = CallOptions(timeout=300.0, start_timeout=10.0)
MIN_POSTPONEMENT = 1.0
MAX_POSTPONEMENT = 60.0
MAX_ERROR_CHARS = 1000

PAGE_ROWS = 256
# A search goes on when the calls of a page have ended, or after this time, since some may hang.
PAGE_TIMEOUT = 0.25
PAGE_PAUSE = 0.01  # after a page whose keys were all being tried already
# How many keys may be tried concurrently. Notices get fewer, so that they cannot starve a search.
MAX_KEYS = 10_000
MAX_NOTIFIED_KEYS = 1000

# These are no failures of the call. A later search finds it again.
_INTERRUPTIONS = (Overloaded, ProcessDown, StoreError, trio.ClosedResourceError)
_LAST_NUMBER = 2**63 - 1


@dataclass(slots=True)
class _Try:
    again: str | None = None  # The function of a call that was reported meanwhile.
    ended: trio.Event = field(default_factory=trio.Event)


class Runner:
    """The planned calls of one `Stored`.

    ``functions`` has those that this node serves, by name, and ``get_shards`` returns its shards.
    """

    def __init__(
        self,
        name: str,
        store: Store,
        caller: Caller,
        functions: Mapping[str, Definition],
        get_shards: Callable[[], Set[int]],
    ) -> None:
        self._name = name
        self._store = store
        self._caller = caller
        self._functions = functions
        self._get_shards = get_shards
        self._log = RateLimitedLogger(logger, interval=MAX_POSTPONEMENT)
        self._nursery: trio.Nursery | None = None
        self._tries: dict[bytes, _Try] = {}
        # Calls and timers have a search each, so that a flood of one kind cannot delay the other.
        self._wants_search = {False: trio.Event(), True: trio.Event()}  # by `is_timed`

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        try:
            async with trio.open_nursery() as self._nursery:
                for is_timed in self._wants_search:
                    self._nursery.start_soon(self._keep_searching, is_timed)
        finally:
            self._nursery = None

    # -- when to try a key ------------------------------------------------------------------------

    def search(self) -> None:
        for event in self._wants_search.values():
            event.set()

    def notify(self, key: bytes, function: str, due: float = 0.0) -> None:
        """Try a key at the time of its new call. If that is far off, a search will find it."""
        if self._nursery is None:
            return
        delay = due - self._store.database.now()
        if delay <= 0 and self._start(key, function, MAX_NOTIFIED_KEYS) is None:
            self.search()
        elif 0 < delay <= HORIZON:
            self._nursery.start_soon(self._notify_at, key, function, due)

    @trio.lowlevel.enable_ki_protection
    async def _notify_at(self, key: bytes, function: str, due: float) -> None:
        await self._sleep_until(due)
        self.notify(key, function)

    async def _sleep_until(self, due: float) -> None:
        while (delay := due - self._store.database.now()) > 0:
            await trio.sleep(min(max(delay, 0.001), HORIZON))
            if delay > 2 * HORIZON:  # The system's clock was set back.
                return

    @trio.lowlevel.enable_ki_protection
    async def _keep_searching(self, is_timed: bool) -> NoReturn:
        while True:
            await self._wants_search[is_timed].wait()
            self._wants_search[is_timed] = trio.Event()
            with suppress(StoreError):  # The next look reports it, and asks for another search.
                if is_timed:
                    await self._search((0.0, _LAST_NUMBER), self._store.database.now() + HORIZON)
                else:
                    await self._search((0.0, -1), 0.0)

    async def _search(self, after: tuple[float, int], until: float) -> None:
        while shards := self._get_shards():
            mask = bytes(shard in shards for shard in range(SHARD_COUNT))
            search = methodcaller("search", self._name, after, until, mask, PAGE_ROWS)
            rows = await self._store.chore_link.attempt(search)

            started = []
            for due, _number, key, function in rows:
                await self._sleep_until(due)
                is_new = key not in self._tries
                if (attempt := self._start(key, function, MAX_KEYS)) is not None and is_new:
                    started.append(attempt)
            if len(rows) < PAGE_ROWS:
                return

            after = rows[-1][:2]
            with trio.move_on_after(PAGE_TIMEOUT):
                await trio.sleep(0 if started else PAGE_PAUSE)
                for attempt in started:
                    await attempt.ended.wait()

    def _start(self, key: bytes, function: str, limit: int) -> _Try | None:
        if key in self._tries:
            self._tries[key].again = function
        elif len(self._tries) < limit and self._nursery is not None:
            self._tries[key] = _Try()
            self._nursery.start_soon(self._try_key, key, function)
        return self._tries.get(key)

    # -- trying it --------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def _try_key(self, key: bytes, function: str | None) -> None:
        attempt, address = self._tries[key], Address(shard_of_encoded(key), key, PLANNED.wire)
        try:
            with suppress(*_INTERRUPTIONS):
                while function is not None and address.shard in self._get_shards():
                    attempt.again = None
                    function = await self._call(address, function) or attempt.again
        finally:
            del self._tries[key]
            attempt.ended.set()

    async def _call(self, address: Address, function: str) -> str | None:
        """Run a key's next call if it is one of ``function``. Return the function to try next."""
        postpone = partial(self._postpone, address.key, function, self._store.database.now())
        if (definition := self._functions.get(function)) is None:
            error = (
                f"{self._caller.host.name} does not serve this function: serve it, or drop the call"
            )
            self._log.warning("a planned call of %s() is postponed: %s", printable(function), error)
            return await postpone(error)

        request = {ARGS: [Encoded(address.key)], PLANNED: True}
        call = RawCall(self._caller, definition, _OPTIONS, request, address)
        try:
            following = take_result(await call.create_job().wait())
        except _INTERRUPTIONS:
            raise
        except RemoteError as error:
            text = ": ".join(filter(None, (error.type_name, error.message))) or str(error)
        except Exception as error:
            text = str(error)
        else:
            return following.decode(errors="replace") if type(following) is bytes else None
        return await postpone(text)

    async def _postpone(self, key: bytes, function: str, tried_at: float, error: str) -> str | None:
        database = self._store.database
        query = Query(self._name, key, due_by=tried_at)  # A later timer is not what has failed.
        call = (await self._store.loads.ask(query)).due
        if call is None or call.function != function:  # Another owner has run it.
            return None if call is None else call.function

        due = database.now() + backoff(call.failures + 1, MIN_POSTPONEMENT, MAX_POSTPONEMENT)
        text = printable(cut_middle(error, MAX_ERROR_CHARS)).encode(errors="replace")
        await self._store.postponements.ask(Postponement(self._name, key, call.id, due, text))
        return function if call.has_more else None
