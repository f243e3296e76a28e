"""Decides which of a peer's failed dials are logged. This module does no I/O.

The log should follow the cause of an outage, but only the text of an error tells one cause from
another. That text can change with every dial, as with the port of a peer that keeps crashing, and
two causes can alternate for hours. Logging each new message would flood the log, and waiting for
one that lasts would miss such causes. So changes are logged, but at a limited rate.
"""

import math
from dataclasses import dataclass

from barnacle_trio._base.rates import TokenBucket

# Seconds from a peer's last line to a line about a changed cause. An ordinary restart passes
# through several causes in less time. With the wait for the next dial, it is still under a minute.
CHANGED_CAUSE_DELAY = 45.0
# After this many changed causes, one is logged per interval, which makes at most 15 in an hour.
CHANGED_CAUSE_BURST = 5
CHANGED_CAUSE_INTERVAL = 360.0  # seconds


@dataclass(slots=True, eq=False)
class LoggedFailures:
    """What the log says about the failed dials of one peer."""

    # The classes of the errors that were logged in this outage. They are kept by name, because a
    # transport may define a new class in each call.
    _classes: tuple[str, ...] = ()
    _last_cause: str | None = None
    _last_line_at: float = -math.inf
    # This outlasts an outage, since a peer that keeps crashing has many short ones.
    _changes: TokenBucket | None = None

    def is_due(self, error: Exception, cause: str, now: float, *, is_listed: bool) -> bool:
        """Return whether to log a failure. ``cause`` is the error as the log would describe it."""
        if self._is_new_class(error):
            return True

        # After a scale-in, the peer is still dialled for a while, as its host shuts down.
        if not is_listed or cause == self._last_cause:
            return False
        if now - self._last_line_at < CHANGED_CAUSE_DELAY:
            return False
        return self._changes is None or self._changes.has_token(now)

    def record_line(self, error: Exception, cause: str, now: float) -> None:
        """Record that a failure for which `is_due` was true has been logged."""
        if self._is_new_class(error):
            self._classes += (repr(type(error)),)
        else:
            if self._changes is None:
                self._changes = TokenBucket(CHANGED_CAUSE_BURST, CHANGED_CAUSE_INTERVAL, now)
            self._changes.force_take(now)

        self._last_cause = cause
        self._last_line_at = now

    def record_refusal(self) -> None:
        """Record a refusal. It has its own line, after which any other cause counts as a change."""
        self._last_cause = None

    def end_outage(self) -> None:
        self._classes = ()

    def _is_new_class(self, error: Exception) -> bool:
        return repr(type(error)) not in self._classes
