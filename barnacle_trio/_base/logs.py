"""Limits the number of log lines that peers or bugs can cause.

No limit lasts for ever, and the next line that passes says how many were left out before it.
"""

import logging
import math
import traceback
from collections.abc import Collection, Hashable
from itertools import islice
from typing import Final, NamedTuple

import trio

from .containers import BoundedDict

# Pass this as ``extra`` when a log line duplicates an event, so that the command can filter it out.
# The underscore keeps the field out of JSON logs and Sentry's events.
ALSO_AN_EVENT: Final = {"_also_an_event": True}

MAX_KINDS = 100  # distinct warnings or crashes that one component keeps track of
CRASH_INTERVAL = 600.0  # seconds between two tracebacks of the same crash
SKIPPED_ITEMS_INTERVAL = 3600.0  # seconds after which skipped items are reported again
MAX_REMEMBERED_ITEMS = 10_000  # skipped items that are remembered for that time
_MAX_LISTED_ITEMS = 5  # skipped items that one warning names


class Passed(NamedTuple):
    """A line that a limiter lets pass."""

    left_out: int  # lines of its kind that were left out since the previous one
    is_limited: bool = False  # The rate is exceeded, so the next lines will be left out.

    @property
    def note(self) -> str:
        """The text to append to the line. It is empty if no line was left out."""
        return f" (and {self.left_out} more like it were not logged)" if self.left_out else ""


class LogLimiter:
    """Decides which lines to log. It is not thread-safe.

    Lines of one kind pass freely while there are at most ``burst`` of them in ``interval`` seconds.
    Above that rate, one line per interval passes. While ``max_kinds`` kinds are active, all further
    kinds count as the kind None.
    """

    def __init__(self, interval: float, *, burst: int = 0, max_kinds: int = MAX_KINDS) -> None:
        self._interval = interval
        self._burst = burst
        self._max_kinds = max_kinds
        # For each kind: the times of its latest lines, and when a line above the rate last passed.
        # The garbage collector skips plain tuples.
        self._kinds = BoundedDict[Hashable, tuple[tuple[float, ...], float]](max_kinds + 1)
        self._left_out: dict[Hashable, int] = {}

    def record(self, kind: Hashable, now: float) -> Passed | None:
        """Record a line, and return None if it must be left out."""
        if kind not in self._kinds and not self._make_room(now):
            kind = None

        times, passed_at = self._kinds.get(kind, ((), -math.inf))
        times = (*times, now)[-self._burst - 1 :]
        is_limited = len(times) > self._burst and now - times[0] < self._interval
        if is_limited and now - passed_at < self._interval:
            self._kinds[kind] = (times, passed_at)
            self._left_out[kind] = self._left_out.get(kind, 0) + 1
            return None

        self._kinds[kind] = (times, now if is_limited else passed_at)
        return Passed(self._left_out.pop(kind, 0), is_limited)

    def take_left_out(self) -> dict[Hashable, int]:
        """Return and reset the number of unreported lines of each kind that were left out."""
        left_out, self._left_out = self._left_out, {}
        return left_out

    def _make_room(self, now: float) -> bool:
        """Return whether another kind fits, if necessary in place of one that is now inactive."""
        if len(self._kinds) < self._max_kinds:
            return True

        oldest_kind, (times, _) = next(iter(self._kinds.items()))
        is_inactive = now - times[-1] >= self._interval
        if is_inactive:
            del self._kinds[oldest_kind]
            if count := self._left_out.pop(oldest_kind, 0):
                self._left_out[None] = self._left_out.get(None, 0) + count
        return is_inactive


class RateLimitedLogger:
    """Logs each kind of warning at most once per ``interval`` seconds, and counts the rest.

    Warnings are of the same kind if they have the same format string and the same `error_kind`.
    """

    def __init__(self, logger: logging.Logger, *, interval: float = 10.0) -> None:
        self._logger = logger
        self._limiter = LogLimiter(interval)

    def warning(self, message: str, *args: object, error: BaseException | None = None) -> None:
        """Log a warning, unless it is left out. The caller must shorten data from peers."""
        kind = (message, None if error is None else error_kind(error))
        passed = self._limiter.record(kind, trio.current_time())
        if passed is None:
            self._logger.debug(message, *args)
            return

        if passed.left_out:
            message += "%s"
            args = (*args, passed.note)
        self._logger.warning(message, *args, exc_info=error)


class SkippedItemsLog:
    """Warns about unusable items in a discovery result, unless all were reported recently.

    ``message`` is a format string that takes ``source``, the number of items, and some examples.
    """

    def __init__(self, logger: logging.Logger, message: str, source: str) -> None:
        self._logger = logger
        self._message = message + "%s"
        self._source = source
        self._reported: set[str] = set()
        self._forget_at = -math.inf
        self._left_out = 0

    def report(self, items: Collection[str]) -> None:
        if not items:
            return

        now = trio.current_time()
        if now >= self._forget_at:
            self._reported.clear()
            self._forget_at = now + SKIPPED_ITEMS_INTERVAL

        skipped = frozenset(items)
        new = list(islice(skipped - self._reported, MAX_REMEMBERED_ITEMS - len(self._reported)))
        if not new:
            self._left_out += 1
            return

        self._reported.update(new)
        examples = ", ".join(sorted(skipped)[:_MAX_LISTED_ITEMS])
        if len(skipped) > _MAX_LISTED_ITEMS:
            examples += "..."
        note, self._left_out = Passed(self._left_out).note, 0
        self._logger.warning(self._message, self._source, len(skipped), examples, note)


class CrashLimiter:
    """Lets each `error_kind` pass once per `CRASH_INTERVAL`, so that a crash loop floods no log."""

    def __init__(self) -> None:
        self._limiter = LogLimiter(CRASH_INTERVAL)

    def record(self, error: BaseException) -> Passed | None:
        """Record a crash, and return None if its traceback must be left out."""
        return self._limiter.record(error_kind(error), trio.current_time())


def error_kind(error: BaseException) -> tuple[object, ...]:
    """Return a value that is equal for exceptions of one type that passed through the same lines.

    The innermost line alone would not do, since different bugs often fail in the same library.
    """
    frames = traceback.walk_tb(error.__traceback__)
    lines = frozenset((frame.f_code.co_filename, line) for frame, line in frames)
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return type(error), lines, frozenset(map(error_kind, members))
