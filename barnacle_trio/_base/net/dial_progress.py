"""Records the steps of a node's dial, so that a timeout can say which step hung.

The code that performs a step calls `begin_step`. It finds the dial through a context variable,
because some steps lie behind `PortMapper.lookup`, a public protocol that has no argument for it.
For the same reason, a step learns from `extra_seconds` that the user has given the dial more time.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

import trio


class DialStep(NamedTuple):
    """What a dial was waiting for, and what to check if that takes too long."""

    activity: str  # follows the word "while"
    advice: str
    is_accepted: bool = False  # whether the peer's host has accepted the connection of this step


# This is a function because few dials time out, and because a step may learn more as it goes on.
type DescribeStep = Callable[[], DialStep]


class DialProgress:
    """The current step of one dial, and the slowest step before it. See also `extra_seconds`."""

    def __init__(self, extra_seconds: float) -> None:
        self.extra_seconds = extra_seconds
        self.started_at = trio.current_time()
        self._current: DescribeStep | None = None
        self._current_since = self.started_at
        self._slowest: DescribeStep | None = None
        self._slowest_seconds = 0.0

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Record the steps that the current task begins in the block."""
        token = _progress.set(self)
        try:
            yield
        finally:
            _progress.reset(token)

    def begin(self, describe: DescribeStep) -> None:
        seconds = self.seconds_in_step()
        if seconds > self._slowest_seconds:
            self._slowest = self._current
            self._slowest_seconds = seconds

        self._current = describe
        self._current_since = trio.current_time()

    def seconds_in_step(self) -> float:
        return trio.current_time() - self._current_since

    @property
    def is_accepted(self) -> bool:
        return self._current is not None and self._current().is_accepted

    def describe_timeout(self, seconds: float) -> str:
        """Say that the dial has had no answer for ``seconds``, at which step, and what to check."""
        text = f"no answer within {seconds:g} s"
        if self._current is None:
            return text

        current = self._current()
        text += f" while {current.activity}"

        # A slow step, such as a lookup, can leave too little time for a healthy step after it.
        if self._slowest is not None and self._slowest_seconds > self.seconds_in_step():
            slowest = self._slowest()
            if slowest.activity != current.activity:
                return f"{text}, after a longer delay while {slowest.activity}: {slowest.advice}"
        return f"{text}: {current.advice}"


_progress: ContextVar[DialProgress | None] = ContextVar("barnacle_trio.dial_progress", default=None)


def begin_step(describe: DescribeStep) -> None:
    """Record that the current task's dial has reached a step. Outside a dial, do nothing."""
    progress = _progress.get()
    if progress is not None:
        progress.begin(describe)


def extra_seconds() -> float:
    """Return the seconds by which the timeout of the current task's dial exceeds the default."""
    progress = _progress.get()
    return 0.0 if progress is None else progress.extra_seconds


def is_dialling() -> bool:
    """Return whether the current task is performing a node's dial."""
    return _progress.get() is not None
