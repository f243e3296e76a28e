"""Passes the backpressure of busy workers through a function that calls them.

A call gives up its slot while it waits for a nested call. Without this module, a function that
calls a slower one would therefore start all calls that reach it, and no queue would hold them.
"""

import math
from collections import Counter
from collections.abc import Callable
from contextvars import ContextVar

# This many nested calls may always wait, so that a function can keep a fast worker busy.
MIN_WAITING_CALLS = 8
# A paused function starts another call after this many seconds without progress. The waiting calls
# might depend on that call.
MAX_PAUSE_SECONDS = 1.0


class Backpressure:
    """Pauses new calls of a served function while too many of its nested calls wait for workers.

    ``wake`` is called whenever a nested call stops waiting, since that may end the pause.
    """

    def __init__(self, wake: Callable[[], object]) -> None:
        self._wake = wake
        self._waiting: Counter[Callable[[float], int]] = Counter()
        self._last_progress = -math.inf

    def count_waiting(self, count_slots: Callable[[float], int], change: int) -> None:
        """Add ``change`` to the number of nested calls that wait in one submitter's backlog.

        ``count_slots`` identifies that backlog, and returns how many slots its workers have.
        """
        self._waiting[count_slots] += change
        if not self._waiting[count_slots]:
            del self._waiting[count_slots]
        if change < 0:
            self._wake()

    def record_progress(self, now: float) -> None:
        """Record that a nested call went to a worker, or that a top-level call was admitted."""
        self._last_progress = now

    def paused_until(self, now: float) -> float | None:
        """Return the time until which new top-level calls must wait, or None if they need not."""
        end = self._last_progress + MAX_PAUSE_SECONDS
        if not self._waiting or end <= now:
            return None

        # Backlogs for which no slots are counted are ignored: a pause would relieve no worker.
        served = [count_slots for count_slots in self._waiting if count_slots(now)]
        waiting = sum(self._waiting[count_slots] for count_slots in served)
        slots = sum(count_slots(now) for count_slots in served)
        return end if waiting > max(slots, MIN_WAITING_CALLS) else None


# Set in the calls of a remote function. Jobs have no backpressure.
current_backpressure: ContextVar[Backpressure | None] = ContextVar("backpressure", default=None)
