"""A limit on the number of threads or processes, which logs a warning about long waits."""

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import Context

import trio

logger = logging.getLogger("barnacle_trio.node")

CHECK_INTERVAL = 2.0  # Seconds between two checks while callers are waiting.
LONG_WAIT = 4.0  # Seconds after which a wait is logged.
_MAX_LOGGED_NAMES = 4


class CapacityLimit:
    """A `trio.CapacityLimiter` that logs which functions hold its slots when a wait is long.

    Args:
      capacity: the number of slots.
      what: a plural noun for the slots in log messages, such as "worker processes".
      extra_capacity: called when callers wait and no slot was released for `CHECK_INTERVAL`. It
        receives the number of extra slots so far, and returns how many more to add. The extra slots
        are removed when no caller is waiting.
    """

    def __init__(
        self, capacity: int, what: str, extra_capacity: Callable[[int], int] = lambda _added: 0
    ) -> None:
        self._resource_name = what
        self._extra_capacity = extra_capacity
        self._limiter = trio.CapacityLimiter(capacity)
        self._holders: dict[object, str] = {}
        self._waiters: dict[object, tuple[str, float]] = {}  # Function name and start time.
        self._releases = 0
        self._is_monitored = False

    @property
    def total(self) -> float:
        """The current number of slots."""
        return self._limiter.total_tokens

    @property
    def has_free_slot(self) -> bool:
        return self._limiter.available_tokens > 0

    def try_acquire(self, holder: object, name: str) -> bool:
        """Take a slot for the function ``name`` if one is free."""
        try:
            self._limiter.acquire_on_behalf_of_nowait(holder)
        except trio.WouldBlock:
            return False

        self._holders[holder] = name
        return True

    async def acquire(self, holder: object, name: str) -> None:
        """Wait for a slot for the function ``name``."""
        await trio.lowlevel.checkpoint_if_cancelled()
        if self.try_acquire(holder, name):
            return

        if not self._is_monitored:
            self._is_monitored = True
            trio.lowlevel.spawn_system_task(self._monitor, context=Context())

        self._waiters[holder] = (name, trio.current_time())
        try:
            await self._limiter.acquire_on_behalf_of(holder)
        finally:
            del self._waiters[holder]
        self._holders[holder] = name

    def release(self, holder: object) -> None:
        """Release the holder's slot, if it has one."""
        if self._holders.pop(holder, None) is not None:
            self._releases += 1
            self._limiter.release_on_behalf_of(holder)

    @contextmanager
    def extra_slot(self) -> Iterator[None]:
        """Raise the limit by one for the duration of the ``with`` block.

        Exiting does not wait for a free slot, so the lowered limit may be exceeded for a while.
        """
        self._limiter.total_tokens += 1
        try:
            yield
        finally:
            self._limiter.total_tokens -= 1

    async def _monitor(self) -> None:
        has_logged = False
        added_slots = 0
        while self._waiters:
            releases = self._releases
            await trio.sleep(CHECK_INTERVAL)
            if not self._waiters:
                break

            extra_slots = self._extra_capacity(added_slots) if self._releases == releases else 0
            if extra_slots > 0:
                self._limiter.total_tokens += extra_slots
                added_slots += extra_slots
            elif not has_logged:
                has_logged = self._log_long_wait()

        self._limiter.total_tokens -= added_slots
        self._is_monitored = False

    def _log_long_wait(self) -> bool:
        name, waiting_since = next(iter(self._waiters.values()))
        waited_seconds = trio.current_time() - waiting_since
        if waited_seconds < LONG_WAIT:
            return False

        logger.warning(
            "%s has waited for %.0f s, because all %d %s are in use: %s",
            name,
            waited_seconds,
            self.total,
            self._resource_name,
            _summarize(self._holders.values()),
        )
        return True


def _summarize(names: Iterable[str]) -> str:
    counts = Counter(names).most_common(_MAX_LOGGED_NAMES)
    return ", ".join(f"{count} by {name}" for name, count in counts)
