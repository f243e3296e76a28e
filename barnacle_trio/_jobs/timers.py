"""Timers that need no task, for the timeouts of calls."""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable

# The heap is rebuilt when cancelled timers outnumber the others by this much.
MAX_EXTRA_CANCELLED = 100


class Timers:
    """Functions that are to be called at given times. The owner reads the clock and sleeps."""

    def __init__(self) -> None:
        self._functions: dict[int, Callable[[], object]] = {}
        self._heap: list[tuple[float, int]] = []  # Cancelled timers are removed lazily.
        self._numbers = itertools.count()

    def add(self, deadline: float, function: Callable[[], object]) -> int:
        """Start a timer, and return its number."""
        if len(self._heap) > 2 * len(self._functions) + MAX_EXTRA_CANCELLED:
            self._heap = sorted(entry for entry in self._heap if entry[1] in self._functions)

        number = next(self._numbers)
        self._functions[number] = function
        heapq.heappush(self._heap, (deadline, number))
        return number

    def cancel(self, number: int) -> None:
        """Stop a timer, unless it has expired."""
        self._functions.pop(number, None)

    def run_expired(self, now: float) -> float:
        """Call the functions whose time has come. Return when to call this again."""
        while self._heap:
            deadline, number = self._heap[0]
            if deadline > now and number in self._functions:
                return deadline

            heapq.heappop(self._heap)
            if function := self._functions.pop(number, None):
                function()
        return math.inf
