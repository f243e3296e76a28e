"""Limits the number of log lines that peers or bugs can cause."""

from __future__ import annotations

import logging
import math
import traceback
from collections.abc import Collection, Hashable
from itertools import islice
from typing import Final

import trio

from .asyncio_advice import add_asyncio_advice
from .containers import BoundedDict

# Pass this as ``extra`` when a log line duplicates an event, so that programs can filter it out.
ALSO_AN_EVENT: Final = {"also_an_event": True}

MAX_KINDS = 100  # distinct warnings or crashes that one component keeps track of
MAX_REMEMBERED_ITEMS = 10_000  # skipped items that are remembered, so as not to log them again
_MAX_LISTED_ITEMS = 5  # skipped items that one warning names


class LogLimiter:
    """Decides which lines to log. The other classes in this module are front ends for it.

    Lines of one kind pass freely while there are at most ``burst`` of them in ``interval`` seconds.
    Above that rate, one line per interval passes, and stands for the lines suppressed before it.
    While ``max_kinds`` kinds are active, all further kinds count as one.
    """

    def __init__(
        self, interval: float = math.inf, *, burst: int = 0, max_kinds: int = MAX_KINDS
    ) -> None:
        self._interval = interval
        self._burst = burst
        self._max_kinds = max_kinds
        # For each kind: the times of its latest lines, when a line above the rate last passed, and
        # the number of lines suppressed since. The garbage collector skips plain tuples.
        self._kinds = BoundedDict[Hashable, tuple[tuple[float, ...], float, int]](max_kinds + 1)

    def record(self, kind: Hashable, now: float = 0.0) -> int | None:
        """Record a line, and return None to suppress it.

        Otherwise return how many lines above the rate it stands for, including itself. That is 0
        for a line within the burst. ``now`` is not needed if the interval is infinite.
        """
        if kind not in self._kinds and not self._make_room(now):
            kind = None

        times, passed_at, suppressed = self._kinds.get(kind, ((), -math.inf, 0))
        times = (*times, now)[-self._burst - 1 :]
        if len(times) <= self._burst or now - times[0] >= self._interval:
            self._kinds[kind] = (times, passed_at, 0)
            return 0
        if now - passed_at < self._interval:
            self._kinds[kind] = (times, passed_at, suppressed + 1)
            return None

        self._kinds[kind] = (times, now, 0)
        return suppressed + 1

    def _make_room(self, now: float) -> bool:
        """Return whether another kind fits, if necessary in place of one that is now inactive."""
        if len(self._kinds) < self._max_kinds:
            return True

        oldest_kind, (times, _, _) = next(iter(self._kinds.items()))
        is_inactive = now - times[-1] >= self._interval
        if is_inactive:
            del self._kinds[oldest_kind]
        return is_inactive


class RateLimitedLogger:
    """Logs each kind of warning at most once per ``interval`` seconds, and counts the rest.

    Warnings are of the same kind if they have the same format string, and their exceptions, if any,
    have the same type and origin.
    """

    def __init__(self, logger: logging.Logger, *, interval: float = 10.0) -> None:
        self._logger = logger
        self._limiter = LogLimiter(interval)

    def warning(self, message: str, *args: object, error: BaseException | None = None) -> None:
        """Log a warning, unless it is suppressed. The caller must shorten data from peers."""
        kind = (message, None if error is None else _crash_kind(error))
        count = self._limiter.record(kind, trio.current_time())
        if count is None:
            self._logger.debug(message, *args)
            return

        if count > 1:
            message += " (and %d more like it were not logged)"
            args = (*args, count - 1)
        self._logger.warning(message, *args, exc_info=error)


class SkippedItemsLog:
    """Warns about unusable items in a discovery result, but only if one was not reported before.

    ``message`` is a format string that takes ``source``, the number of items, and some examples.
    """

    def __init__(self, logger: logging.Logger, message: str, source: str) -> None:
        self._logger = logger
        self._message = message
        self._source = source
        self._limiter = LogLimiter(max_kinds=MAX_REMEMBERED_ITEMS)

    def report(self, items: Collection[str]) -> None:
        skipped = frozenset(items)
        new = [item for item in islice(skipped, MAX_REMEMBERED_ITEMS) if self._limiter.record(item)]
        if not new:
            return

        examples = ", ".join(sorted(skipped)[:_MAX_LISTED_ITEMS])
        if len(skipped) > _MAX_LISTED_ITEMS:
            examples += "..."
        self._logger.warning(self._message, self._source, len(skipped), examples)


class CrashDeduplicator:
    """Remembers which crashes were logged, so that a crash loop does not flood the log.

    Crashes are of the same kind if the same line raised the same type of exception.
    """

    def __init__(self) -> None:
        self._limiter = LogLimiter()

    def is_new(self, error: BaseException) -> bool:
        """Record a crash, and return whether its traceback should be logged."""
        return self._limiter.record(_crash_kind(error)) is not None


def _crash_kind(error: BaseException) -> Hashable:
    """Return the type of an exception and the line that raised it.

    Every logged crash passes through here, so this also explains the errors of asyncio code that
    was run on Trio.
    """
    add_asyncio_advice(error)

    frames = traceback.walk_tb(error.__traceback__)
    locations = [(frame.f_code.co_filename, line) for frame, line in frames]
    return type(error), *locations[-1:]
