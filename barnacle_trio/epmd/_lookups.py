"""Looks up the ports of many nodes on one host without overloading its port mapper."""

from collections.abc import Sequence
from typing import Final

import trio

from barnacle_trio._base.errors import BarnacleError
from barnacle_trio._base.net.dial_progress import begin_step
from . import _wire as wire
from ._client import QUERY_TIMEOUT, fetch_names, lookup, lookup_timeout, query_step, timeout_error

# How many single queries to one host may be in flight before a list is requested. A list costs a
# port mapper as much as four to five queries, however many names it has: OTP's port mapper searches
# all its connections for each query.
MAX_SINGLE_QUERIES: Final = 4
# This is about 8,000 names. For longer lists, single queries are cheaper.
# The port mappers of OTP and of this library hold about a thousand names.
MAX_SHARED_LIST_BYTES: Final = 1 << 18
# After twice `MAX_SINGLE_QUERIES` lookups within this many seconds, fetching the list is cheaper.
QUERY_RATE_WINDOW: Final = 10.0
# Seconds to wait for a list, even after all lookups that wanted it have given up. If many processes
# share a core, none gets a response within 5 seconds, and new requests make that worse.
SHARED_LIST_TIMEOUT: Final = 60.0
# Seconds for which a port from a list may be used, once. If it is outdated, the dial fails.
CACHED_PORT_SECONDS: Final = 60.0


class HostLookups:
    """Looks up the ports of nodes on a host, with a limited number of queries at a time.

    Without the limit, a hundred nodes on one host that dial each other would send thousands of
    queries at once. On a busy machine, the port mapper gets no more CPU time than each node, and
    would answer none in time. So while some queries are in flight, further lookups share one list
    of all names.

    ``nurseries`` holds a nursery for each running node. Lists are fetched in the last of them, so
    that they outlive the lookup that started them. If it is empty, that lookup fetches the list.
    """

    def __init__(self, port: int, nurseries: Sequence[trio.Nursery], host: str) -> None:
        self._port = port
        self._host = host
        self._nurseries = nurseries
        self._queries_in_flight = 0
        self._pending_list: _SharedList | None = None
        self._latest_list: wire.NamesResponse | None = None
        self._latest_list_at = 0.0
        self._used_names: set[str] = set()  # names whose port in the latest list was used already
        self._lookups_in_window = 0
        self._window_start = 0.0

    def recall(self, name: str) -> int | None:
        """Return a node's port from a recent list, or None. Each port is returned only once."""
        age = trio.current_time() - self._latest_list_at
        if (
            self._latest_list is None
            or not 0 <= age < CACHED_PORT_SECONDS
            or name in self._used_names
        ):
            return None

        port = (
            self._latest_list.names.get(name) if self._latest_list.is_reliable_for(name) else None
        )
        if port is not None:
            self._used_names.add(name)
        return port

    async def port_of(self, name: str) -> int | None:
        """Look up a node's current port, or return None if it is not registered."""
        if self._queries_in_flight >= MAX_SINGLE_QUERIES or self._count_lookup():
            response = await self._list_names(name)
            if response is not None and response.is_reliable_for(name):
                self._used_names.add(name)
                return response.names.get(name)

        self._queries_in_flight += 1
        started_at = trio.current_time()
        try:
            entry = await lookup(name, self._host, self._port)
        finally:
            self._queries_in_flight -= 1

        if (
            self._pending_list is not None
            and started_at - self._pending_list.started_at > QUERY_TIMEOUT
        ):
            self._pending_list.scope.cancel("a later query was answered, so this request was lost")
        return entry.port if entry is not None else None

    def _count_lookup(self) -> bool:
        now = trio.current_time()
        if (
            not 0 <= now - self._window_start < QUERY_RATE_WINDOW
        ):  # the clock differs in each run of Trio
            self._window_start = now
            self._lookups_in_window = 0
        self._lookups_in_window += 1

        # If the host is down, a list can hang for a long time. Single queries notice its return.
        overdue = (
            self._pending_list is not None and now - self._pending_list.started_at > QUERY_TIMEOUT
        )
        return self._lookups_in_window > 2 * MAX_SINGLE_QUERIES and not overdue

    async def _list_names(self, name: str) -> wire.NamesResponse | None:
        """Fetch a list that is current for ``name``, or return None if lists are unsupported.

        A list that was requested before this call counts only if it contains the name.
        """
        shared: _SharedList | None = None

        def is_connected() -> bool:
            return shared is not None and shared.sent.is_set()

        begin_step(lambda: query_step(self._host, self._port, connected=is_connected()))
        timeout = lookup_timeout()
        with trio.move_on_after(timeout) as scope:
            while True:
                shared = self._pending_list
                is_fresh = shared is None or not shared.sent.is_set()
                if shared is None:
                    shared = _SharedList()
                    self._pending_list = shared
                    if self._nurseries:
                        self._nurseries[-1].start_soon(
                            self._fetch_list, shared, SHARED_LIST_TIMEOUT
                        )
                    else:
                        await self._fetch_list(shared, timeout)

                await shared.done.wait()
                if shared.answered:
                    if is_fresh or (shared.response is not None and name in shared.response.names):
                        return shared.response
                    scope.deadline = trio.current_time() + timeout
        raise timeout_error(self._host, self._port, timeout, connected=is_connected())

    async def _fetch_list(self, shared: _SharedList, seconds: float) -> None:
        with shared.scope:
            try:
                shared.response = await fetch_names(
                    self._host,
                    self._port,
                    limit=MAX_SHARED_LIST_BYTES,
                    timeout=seconds,
                    on_connected=shared.sent.set,
                )
                shared.answered = True
                self._latest_list = shared.response
                self._used_names = set()
                self._latest_list_at = trio.current_time()
                self._window_start = self._latest_list_at
                self._lookups_in_window = 0
            except BarnacleError as error:
                # Some port mappers send no lists, or oversized ones. Single queries still work.
                shared.answered = not isinstance(error.__cause__, trio.TooSlowError)
            finally:
                self._pending_list = None
                shared.done.set()


class _SharedList:
    """A request for the list of names, shared by all lookups that start before it is sent."""

    def __init__(self) -> None:
        self.started_at = trio.current_time()
        self.sent = trio.Event()
        self.answered = False
        self.response: wire.NamesResponse | None = None
        self.done = trio.Event()
        self.scope = trio.CancelScope()
