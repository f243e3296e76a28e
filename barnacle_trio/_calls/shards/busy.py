"""Remembers the keys for which calls wait, for the log, the status and the table of functions."""

import logging
from operator import attrgetter
from typing import Any, NamedTuple

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._calls.table.counters import WINDOW_SECONDS
from barnacle_trio._execution.running import RunningCall
from .keys import describe_key

logger = logging.getLogger("barnacle_trio.node")

MAX_WAITS = 1000
LIFETIME = 2.0  # Seconds. A wait that goes on is recorded again each second.
STUCK_SECONDS = 60.0  # A call that has run for so long is a problem, if others wait for it.


class Wait(NamedTuple):
    """A call of ``function`` that has waited for ``key``. All times are on Trio's clock."""

    function: str
    key: Any
    since: float
    seen_at: float
    cause: str  # Completes "it waits for".
    has_owner: bool
    call: RunningCall | None  # The one that has the key.

    @property
    def is_stuck(self) -> bool:
        return self.call is not None and self.seen_at >= self.call.started_at + STUCK_SECONDS

    def describe_stuck(self) -> str:
        holder = "a call" if self.call is None else self.call.describe()
        return (
            f"a call of {self.function}() waits for the key {describe_key(self.key)}, which is "
            f"held by {holder}. If that hangs, give its I/O a timeout"
        )


class BusyKeys:
    """The recent waits for the keys of one `Shards`, at this worker or at its callers."""

    def __init__(self, shards_name: str) -> None:
        self._shards_name = shards_name
        self._waits = BoundedDict[tuple[str, Any], Wait](MAX_WAITS)
        self._log = RateLimitedLogger(logger, interval=STUCK_SECONDS)

    def record(self, wait: Wait) -> None:
        """Keep the longest current wait of each function for each key."""
        known = self._waits.get((wait.function, wait.key))
        if (
            known is None
            or wait.since <= known.since
            or wait.seen_at > known.seen_at + LIFETIME / 2
        ):
            self._waits[wait.function, wait.key] = wait
            if wait.is_stuck:
                self._log.warning("[%s] %s", self._shards_name, wait.describe_stuck())

    def current(self, now: float) -> list[Wait]:
        """Return the waits that go on, the longest first."""
        waits = (wait for wait in self._waits.values() if now < wait.seen_at + LIFETIME)
        return sorted(waits, key=attrgetter("since"))

    def last_cause(self, function: str, now: float) -> tuple[str, float]:
        """Return the cause of a function's longest current wait, or else of its last recent one.

        The second value is the seconds since that wait has ended. Without one, the cause is empty.
        """

        def age(wait: Wait) -> float:
            return max(0.0, now - wait.seen_at - LIFETIME)

        waits = (w for w in self._waits.values() if w.function == function)
        wait = min(waits, key=lambda wait: (age(wait), wait.since), default=None)
        return ("", 0.0) if wait is None or age(wait) > WINDOW_SECONDS else (wait.cause, age(wait))
