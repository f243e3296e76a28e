"""Tracks the jobs that a node is running, and logs those that do not end when cancelled."""

import logging
import sys
from collections import defaultdict
from collections.abc import Coroutine, Iterator
from contextlib import AbstractContextManager, nullcontext
from contextvars import Context, ContextVar
from threading import get_ident
from traceback import StackSummary
from typing import Any

import trio

from barnacle_trio._base.errors import printable
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.stacks import coroutine_frames, describe_line, thread_frames, user_stack
from .limit import CapacityLimit

logger = logging.getLogger("barnacle_trio.node")

STUCK_TIMEOUT = 10.0  # Seconds from its cancellation until a call that still runs counts as stuck.


class RunningCall:
    """A call of a user function that is in progress, tracked for diagnostics.

    The executor finds this object in `current_call`, and records the thread or coroutine that runs
    the function.

    Attributes:
      name: the name under which the function is served.
      loop_thread: the identifier of the thread of the node's event loop.
      started_at: the time of the start, on Trio's clock.
      cancelled_at: the time of the cancellation, or None.
      is_stuck: whether the call has outlived its cancellation by `STUCK_TIMEOUT`.
      thread: the identifier of the thread in which the function is running, or None.
      thread_limit: the limit against which that thread counts, if any.
      coroutine: the coroutine that awaits the function in a Trio or asyncio task, or None.
    """

    __slots__ = (
        "cancelled_at",
        "coroutine",
        "is_stuck",
        "loop_thread",
        "name",
        "started_at",
        "thread",
        "thread_limit",
    )

    def __init__(self, name: str) -> None:
        self.name = name
        self.loop_thread = get_ident()
        self.started_at = 0.0
        self.cancelled_at: float | None = None
        self.is_stuck = False
        self.thread: int | None = None
        self.thread_limit: CapacityLimit | None = None
        self.coroutine: Coroutine[Any, Any, Any] | None = None

    def stack(self) -> StackSummary:
        """Return the function's stack, outermost frame first. It is empty in a worker process."""
        if self.thread is not None:
            return user_stack(thread_frames(sys._current_frames().get(self.thread)))
        return user_stack(coroutine_frames(self.coroutine))

    def location(self) -> str | None:
        """Return the line of user code that is running, such as ``fetch (app.py:20)``, if known."""
        return describe_line(self.stack())

    def describe(self) -> str:
        """Return the name, the age and the location of the call."""
        age = trio.current_time() - self.started_at
        text = f"{printable(self.name)}, running for {age:.0f} s"
        location = self.location()
        return text if location is None else f"{text}, in {location}"


current_call: ContextVar[RunningCall | None] = ContextVar("current call", default=None)


def track_coroutine(coroutine: Any) -> None:
    """Record the coroutine that runs the current call, if there is a current call."""
    if (call := current_call.get()) is not None:
        call.coroutine = coroutine


class track_thread:
    """A context manager which records that the current call, if any, runs in this thread."""

    __slots__ = ("_call", "_limit")

    def __init__(self, limit: CapacityLimit | None = None) -> None:
        self._call = current_call.get()
        self._limit = limit

    def __enter__(self) -> None:
        if self._call is not None:
            self._call.thread = get_ident()
            self._call.thread_limit = self._limit

    def __exit__(self, *_exc_info: object) -> None:
        if self._call is not None:
            self._call.thread = None
            self._call.thread_limit = None


def thread_released() -> AbstractContextManager[None]:
    """Return a context manager that exempts the current call's thread from the thread limit.

    Use it while the function waits for nested calls, which may need threads themselves. It does
    nothing if the call does not run in a thread.
    """
    call = current_call.get()
    if call is None or call.thread_limit is None:
        return nullcontext()
    return call.thread_limit.extra_slot()


class RunningCalls:
    """The running calls of a node. Iterating yields them in the order in which they started."""

    def __init__(self) -> None:
        self._calls: dict[RunningCall, None] = {}
        self._stuck_at: dict[RunningCall, float] = {}  # The first entry is the earliest.
        self._is_watched = False
        self._logs: dict[str, RateLimitedLogger] = defaultdict(lambda: RateLimitedLogger(logger))

    def __iter__(self) -> Iterator[RunningCall]:
        return iter(tuple(self._calls))

    def add(self, call: RunningCall, now: float) -> None:
        """Record that a call starts."""
        call.started_at = now
        self._calls[call] = None
        if call.cancelled_at is not None:  # A thread may start a call before the loop learns of it.
            self.mark_cancelled(call)

    def mark_cancelled(self, call: RunningCall) -> None:
        """Record that a call was cancelled, and log it if it does not end in time."""
        if call.is_stuck or call in self._stuck_at:
            return

        call.cancelled_at = trio.current_time()
        if call not in self._calls:
            return

        self._stuck_at[call] = call.cancelled_at + STUCK_TIMEOUT
        if not self._is_watched:
            self._is_watched = True
            trio.lowlevel.spawn_system_task(self._watch, context=Context())

    def remove(self, call: RunningCall) -> None:
        """Record that a call has ended."""
        del self._calls[call]
        self._stuck_at.pop(call, None)
        call.coroutine = None
        if call.is_stuck:
            age = trio.current_time() - call.started_at
            logger.info("the stuck call of %s has ended after %.0f s", printable(call.name), age)

    async def _watch(self) -> None:
        while self._stuck_at:
            call, stuck_at = next(iter(self._stuck_at.items()))
            await trio.sleep_until(stuck_at)
            if self._stuck_at.pop(call, None) is not None:
                call.is_stuck = True
                self._log_stuck(call)
        self._is_watched = False

    def _log_stuck(self, call: RunningCall) -> None:
        if call.thread is None:
            remedy = "Do not catch or shield its cancellation for that long"
        else:
            remedy = "A thread cannot be interrupted, so give whatever it waits for a timeout"

        self._logs[call.name].warning(
            "a call was cancelled %.0f s ago, but still holds its slot: %s. %s\n%s",
            STUCK_TIMEOUT,
            call.describe(),
            remedy,
            "".join(call.stack().format()).rstrip(),
        )
