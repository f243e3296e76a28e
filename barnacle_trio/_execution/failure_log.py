"""Logs the exceptions of served functions, as a web server logs those of its handlers."""

from __future__ import annotations

import logging
from contextvars import copy_context
from typing import Any

import trio

from barnacle_trio._errors import printable
from barnacle_trio._util.logs import LogLimiter, error_kind
from barnacle_trio._util.user_code import escape_traceback
from .failure import Failure, take_context

logger = logging.getLogger("barnacle_trio.messages")
logger.addFilter(escape_traceback)

# This many errors of one function and kind are logged in an interval. Above that rate, one is.
MAX_ERRORS_PER_INTERVAL = 10
INTERVAL_SECONDS = 60.0


class FailureLog:
    """Logs the failures of one function, each in the context of its call.

    Args:
      name: the name under which the function is served.
      unit: what a call of it is called, such as "job".
    """

    def __init__(self, name: str, unit: str) -> None:
        self._name = printable(name)
        self._unit = unit
        self._limiter = LogLimiter(INTERVAL_SECONDS, burst=MAX_ERRORS_PER_INTERVAL - 1)
        self._context = copy_context()  # For what belongs to no call.
        self._has_timer = False

    def report(self, failure: Failure) -> None:
        """Log a failure, unless it is listed in ``raises``. This takes its exception."""
        error = failure.take_exception()
        if error is None:  # Several calls of a batch share this failure.
            return

        context = take_context(error, self._context)
        if failure.raised is not None:
            return

        # The type and the last frame tell apart the errors that nested calls have passed on.
        kind = (failure.type_name, failure.frames[-1:], error_kind(error))
        passed = self._limiter.record(kind, trio.current_time())
        if passed is not None:
            message = f"[%s] a {self._unit} failed%s"
            context.copy().run(logger.error, message, self._name, passed.note, exc_info=error)
        elif not self._has_timer:
            self._has_timer = True
            trio.lowlevel.spawn_system_task(self._log_counts_later, context=self._context.copy())

    async def _log_counts_later(self) -> None:
        try:
            await trio.sleep(INTERVAL_SECONDS)
        finally:  # Also if the program ends first.
            self._has_timer = False
            counts: dict[Any, int] = self._limiter.take_left_out()
            for kind, count in counts.items():
                logger.error(
                    "[%s] %d more %s(s) failed with %s, and were not logged",
                    self._name,
                    count,
                    self._unit,
                    "various errors" if kind is None else printable(kind[0]),
                )
