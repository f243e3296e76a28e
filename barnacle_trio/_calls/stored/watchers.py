"""The streams `Stored.watch` and `Stored.scan` on a worker. Both show only what is saved."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from operator import methodcaller
from typing import Any

import trio

from barnacle_trio._calls.shards.keys import describe_key
from barnacle_trio._conversion.api import ConversionError
from barnacle_trio.etf import DecodeError
from .databases.interface import NO_ROW, Query, StoreError
from .declaration import Stored
from .store import Store

MAX_WATCHERS = 10_000  # of one `Stored` on one worker
# A key's new state goes to its watchers in groups, with a pause of so many seconds after each.
# Sending it takes a fraction of that, so a popular key neither blocks the worker nor fills it.
GROUP_SIZE = 10
GROUP_PAUSE = 0.01
RETRY_DELAY = 1.0

# Each page of a scan costs a round trip. The first is small, because its reader may want no more.
FIRST_PAGE_ROWS = 100
PAGE_GROWTH = 4
MAX_PAGE_ROWS = 2000
MAX_PAGE_BYTES = 8 * 1024 * 1024


class _Watched:
    """One key that has watchers.

    Versions have no order. So only one load at a time may set the state, and no save does.
    """

    def __init__(self) -> None:
        self.watchers = 0
        self.version = NO_ROW
        self.data: bytes | None = None
        self.state: Any = None  # or the `ConversionError` for `data`
        self.is_stale = trio.Event()
        self.changes = 0
        self.waiting = trio.lowlevel.ParkingLot()  # for the next change
        self.next_load = trio.Event()  # Set after the first load that has yet to begin.
        self.scope = trio.CancelScope()

    def refresh(self) -> None:
        self.is_stale.set()


class Watchers:
    """The readers of one `Stored`."""

    def __init__(self, stored: Stored[Any, Any], store: Store) -> None:
        self.count = 0
        self._stored = stored
        self._store = store
        self._keys: dict[bytes, _Watched] = {}
        self.nursery: trio.Nursery

    def queries(self) -> Iterator[tuple[Query, Callable[[], None]]]:
        """Yield the version of each watched key, and what to call if the database has another."""
        for key, watched in self._keys.items():
            yield Query(self._stored.name, key, watched.version), watched.refresh

    def refresh(self, key: bytes) -> None:
        if key in self._keys:
            self._keys[key].refresh()

    async def watch(self, key: Any) -> AsyncIterator[Any]:  # noqa: ASYNC900 - executors close it
        if self.count >= MAX_WATCHERS:
            raise RuntimeError(
                f"this worker has {MAX_WATCHERS} watchers of {self._stored.name!r}, which is the "
                "limit: let several readers share one stream, or add workers"
            )

        _shard, encoded = self._stored._keys.locate(key)
        if encoded not in self._keys:
            self._keys[encoded] = _Watched()
            self.nursery.start_soon(self._keep_loading, key, encoded, self._keys[encoded])
        watched = self._keys[encoded]
        watched.watchers += 1
        self.count += 1
        try:
            # The reader may have seen a newer state than the last load, on another worker.
            watched.refresh()
            await watched.next_load.wait()
            while True:
                seen = watched.changes
                if isinstance(watched.state, ConversionError):
                    raise ConversionError(str(watched.state))
                yield watched.state  # noqa: ASYNC119 - see above
                while watched.changes == seen:
                    await watched.waiting.park()
        finally:
            watched.watchers -= 1
            self.count -= 1
            if not watched.watchers:
                watched.scope.cancel("the key has no watchers any more")
                del self._keys[encoded]

    @trio.lowlevel.enable_ki_protection
    async def _keep_loading(self, key: Any, encoded: bytes, watched: _Watched) -> None:
        with watched.scope:
            while True:
                await watched.is_stale.wait()
                loaded = watched.next_load
                watched.is_stale, watched.next_load = trio.Event(), trio.Event()
                has_changed = await self._load(key, encoded, watched)
                loaded.set()
                for _ in range(0, len(watched.waiting) if has_changed else 0, GROUP_SIZE):
                    watched.waiting.unpark(count=GROUP_SIZE)
                    if watched.watchers > GROUP_SIZE:  # A test's clock may stand still.
                        await trio.sleep(GROUP_PAUSE)

    async def _load(self, key: Any, encoded: bytes, watched: _Watched) -> bool:
        while True:
            with suppress(StoreError):  # Watchers outlast an outage.
                row = await self._store.loads.ask(
                    Query(self._stored.name, encoded, watched.version)
                )
                break
            await trio.sleep(RETRY_DELAY)

        previous, watched.version = watched.version, row.version
        if row.version == previous or row.state == watched.data:
            return False

        watched.data = row.state
        try:
            watched.state = None if row.state is None else self._decode(key, row.state)
        except ConversionError as error:
            watched.state = error.with_traceback(None)
        watched.changes += 1
        return True

    def _decode(self, key: Any, data: bytes) -> Any:
        try:
            return self._stored._codec.decode(data)[0]
        except ConversionError as error:
            raise error._prepend_name(f"{self._stored.name}[{describe_key(key)}]") from None

    async def scan(self) -> AsyncIterator[tuple[Any, Any]]:  # noqa: ASYNC900 - executors close it
        last, max_rows, has_more = b"", FIRST_PAGE_ROWS, True
        first_error: ConversionError | None = None
        while has_more:
            read_page = methodcaller("scan", self._stored.name, last, max_rows, MAX_PAGE_BYTES)
            rows = await self._store.chores.ask(read_page)
            has_more = len(rows) == max_rows or sum(len(data) for _, data in rows) >= MAX_PAGE_BYTES
            max_rows = min(PAGE_GROWTH * len(rows), MAX_PAGE_ROWS)

            for last, data in rows:
                try:
                    key = self._decode_key(last)
                    state = self._decode(key, data)
                except ConversionError as error:  # One row must not hide those after it.
                    first_error = first_error or error
                else:
                    yield key, state
        if first_error is not None:
            raise first_error

    def _decode_key(self, encoded: bytes) -> Any:
        try:
            return self._stored._keys.decode(encoded)
        except (ConversionError, DecodeError) as error:
            raise ConversionError(
                f"a row of {self._stored.name!r} has a key of another key_type ({error}): restore "
                "the type, which must never change"
            ) from None
