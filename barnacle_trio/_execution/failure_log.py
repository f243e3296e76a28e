"""Logs the exceptions of served functions, as a web server logs those of its handlers."""

import logging
import traceback
from contextvars import Context, ContextVar, copy_context
from typing import Any

import trio

from barnacle_trio._base.errors import printable
from barnacle_trio._base.logs import LogLimiter, error_kind
from barnacle_trio._base.user_code import escape_traceback, log_cleanup_error
from .failure import Failure, take_context

logger = logging.getLogger("barnacle_trio.messages")
logger.addFilter(escape_traceback)

# Up to this rate, a remote function logs all errors of one kind. While it fails more often, only
# one error per interval is logged.
MAX_ERRORS_PER_INTERVAL = 10
INTERVAL_SECONDS = 60.0


class FailureLog:
    """Logs the exceptions of one served function, with a rate limit.

    Args:
      name: the name under which the function is served.
      unit: the word for one call in log messages, such as "job".
      is_remote_function: if true, failures are logged as errors. Other functions cannot declare
        expected exceptions with ``raises``, so each kind of failure gets one warning per interval.
    """

    def __init__(self, name: str, unit: str, *, is_remote_function: bool) -> None:
        self._name = printable(name)
        # A remote function runs as a job, but its users only know calls.
        self._unit = "call" if is_remote_function and unit == "job" else unit
        self._log = logger.error if is_remote_function else logger.warning
        burst = MAX_ERRORS_PER_INTERVAL if is_remote_function else 0
        self._limiter = LogLimiter(INTERVAL_SECONDS, burst=burst)
        self._context = copy_context()  # For log records that belong to no call.
        self._has_timer = False

    def report(self, failure: Failure, context: Context | None = None) -> None:
        """Log a failure, unless the function declares the exception in ``raises``.

        This clears ``failure.exception``. The record is logged in the context that `attach_context`
        stored on the exception, or else in ``context``.
        """
        error = failure.take_exception()
        if error is None:  # Several calls of a batch share this failure.
            return

        context = take_context(error, context or self._context)
        if failure.raised is not None:
            return

        # The type and the last frame tell apart the errors that nested calls have passed on.
        kind = (failure.type_name, failure.frames[-1:], error_kind(error))
        passed = self._limiter.record(kind, trio.current_time())
        if passed is not None:
            message = f"[%s] a {self._unit} failed%s"
            try:
                context.copy().run(self._log, message, self._name, passed.note, exc_info=error)
            except Exception:
                # A user's filter has failed in the call's context, which must not end the worker.
                # `logging` reports the errors of a handler in this way.
                traceback.print_exc()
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
                self._log(
                    "[%s] %d more %s(s) failed with %s, and were not logged",
                    self._name,
                    count,
                    self._unit,
                    "various errors" if kind is None else printable(kind[0]),
                )


# Set in the calls of a remote function.
cleanup_log: ContextVar[FailureLog | None] = ContextVar("cleanup log", default=None)


def report_cleanup_failure(name: str, failure: Failure) -> None:
    """Log an exception that a function raised while it was being cancelled.

    The caller only sees the cancellation, so the exception would otherwise be lost.
    """
    log = cleanup_log.get()
    if log is None:
        log_cleanup_error(name, failure.as_exception())
    else:
        log.report(failure, copy_context())
