"""Keeps Trio's mock clock from jumping ahead while a user's function runs in a thread.

An autojumping clock skips to the next deadline whenever all tasks wait. It does not know about
threads, so every timeout around a call of a synchronous function would expire immediately.
"""

import math
from collections.abc import Callable
from contextvars import Context
from typing import Any

import trio

# Seconds. After this long the clock jumps again, because the thread may be waiting for the test,
# which may be waiting for the clock.
MAX_REAL_TIME = 2.0
POLL_INTERVAL = 0.001  # Seconds.

# While the clock follows real time: for each call, its test for completion and its deadline.
_calls = trio.lowlevel.RunVar[dict[Callable[[], bool], float] | None]("calls", default=None)


def has_mock_clock() -> bool:
    """Return whether this Trio run has a `trio.testing.MockClock`, without importing that class."""
    return hasattr(trio.lowlevel.current_clock(), "autojump_threshold")


def follow_real_time(is_done: Callable[[], bool]) -> None:
    """Let an autojumping clock run like a real one until ``is_done()``, or `MAX_REAL_TIME`."""
    calls = _calls.get()
    if calls is None:
        clock: Any = trio.lowlevel.current_clock()
        if getattr(clock, "autojump_threshold", math.inf) == math.inf:
            return

        calls = {}
        _calls.set(calls)
        trio.lowlevel.spawn_system_task(
            _restore_clock, clock, clock.rate, clock.autojump_threshold, calls, context=Context()
        )
        clock.rate = clock.rate or 1.0
        clock.autojump_threshold = math.inf

    calls[is_done] = trio.current_time() + MAX_REAL_TIME


async def _restore_clock(
    clock: Any, rate: float, threshold: float, calls: dict[Callable[[], bool], float]
) -> None:
    """Give the clock its original settings back once all calls are done or overdue."""
    try:
        while calls:
            await trio.sleep(POLL_INTERVAL)
            for is_done, deadline in tuple(calls.items()):
                if is_done() or trio.current_time() > deadline:
                    del calls[is_done]
    finally:
        _calls.set(None)
        clock.rate = rate
        clock.autojump_threshold = threshold
