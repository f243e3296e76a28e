"""Records and logs a node's recent events."""

import logging
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import trio

from barnacle_trio._base.logs import ALSO_AN_EVENT, LogLimiter
from barnacle_trio._base.names import NodeName
from .conditions import format_duration
from .model import JournalEntry, utc

logger = logging.getLogger("barnacle_trio.barnacle")


MAX_EVENTS = 1000

# More than this many changes of one subject within `CHANGE_WINDOW` seconds are summarised.
MAX_LOGGED_CHANGES = 6
CHANGE_WINDOW = 300.0
MAX_CHANGING_SUBJECTS = 10_000

# The fields of an event that its log record carries as `barnacle.NAME`.
_LOG_RECORD_FIELDS = ("event", "id", "peer", "reason", "error", "lasted_s")


class Timestamp(NamedTuple):
    """One instant, on both Trio's clock and the wall clock."""

    clock: float
    wall: float


class Redaction(NamedTuple):
    """A part of an event's text that only the log may have, and its substitute in the status."""

    logged: str
    stored: str


class UnloggedChange(NamedTuple):
    """A change that the log lacks, because its subject changed too often."""

    entry: JournalEntry
    # The line that would have been logged. The entry has the level DEBUG, or is a summary.
    level: int
    text: str


class Journal:
    """Keeps the last `MAX_EVENTS` events, and writes each one to the log."""

    def __init__(self, node: NodeName, wall: Callable[[], float] = time.time) -> None:
        self.wall = wall
        self.entries: deque[JournalEntry] = deque(maxlen=MAX_EVENTS)
        self._node = node
        self._last_id = 0
        self._changes = LogLimiter(
            CHANGE_WINDOW, burst=MAX_LOGGED_CHANGES, max_kinds=MAX_CHANGING_SUBJECTS
        )

    def now(self) -> Timestamp:
        return Timestamp(trio.current_time(), self.wall())

    def record_change(
        self,
        subject: str,
        event: str,
        level: int,
        text: str,
        *,
        symptom: str | None = None,
        **details: Any,
    ) -> UnloggedChange | None:
        """Record a change of ``subject``, such as a peer. Frequent changes are logged as a summary.

        If the frequent changes are a problem, ``symptom`` names it, and the summary is a warning.
        Return the change if it is logged only at DEBUG, or if the summary does not include it.
        """
        original_level, original_text = level, text
        passed = self._changes.record(subject, trio.current_time())
        if passed is None:
            level = logging.DEBUG
        elif not passed.is_limited:
            text += passed.note
        else:
            count = max(passed.left_out + 1, MAX_LOGGED_CHANGES)
            summary = f"{count} changes within {CHANGE_WINDOW / 60:g} min"
            text = f"{symptom or text}: {summary}; further changes are summarised"
            level = level if symptom is None else logging.WARNING
        self.record(event, level, text, extra=ALSO_AN_EVENT, **details)

        if passed is not None and original_text in text:
            return None
        return UnloggedChange(self.entries[-1], original_level, original_text)

    def log_late(self, change: UnloggedChange, age: float) -> None:
        """Log a change that has lasted for ``age`` seconds. Its event is already stored."""
        text = f"{change.text} ({format_duration(age)} ago, with no change since)"
        self._log(change.entry, change.level, text, ALSO_AN_EVENT)

    def record(
        self,
        event: str,
        level: int,
        text: str,
        *,
        error: BaseException | None = None,
        traceback: bool = False,
        redaction: Redaction | None = None,
        extra: Mapping[str, Any] | None = None,
        **details: Any,
    ) -> None:
        """Store an event and log it. The caller must truncate any text that comes from a peer."""
        self._last_id += 1
        entry = JournalEntry(
            id=self._last_id,
            at=utc(self.wall()),
            event=event,
            level=logging.getLevelName(level),
            text=text if redaction is None else text.replace(redaction.logged, redaction.stored),
            error=None if error is None else type(error).__name__,
            **details,
        )
        self.entries.append(entry)
        self._log(entry, level, text, extra, exc_info=error if traceback else None)

    def _log(
        self,
        entry: JournalEntry,
        level: int,
        text: str,
        extra: Mapping[str, Any] | None,
        exc_info: BaseException | None = None,
    ) -> None:
        if not logger.isEnabledFor(level):
            return

        fields = {f"barnacle.{name}": getattr(entry, name) for name in _LOG_RECORD_FIELDS}
        logger.log(
            level,
            "%s%s",
            "" if entry.barnacle is None else f"[{entry.barnacle}] ",
            text,
            extra={
                "barnacle.node": self._node,
                "barnacle.name": entry.barnacle,
                **fields,
                **(extra or {}),
            },
            exc_info=exc_info,
        )
