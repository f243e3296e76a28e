"""Timers that need no task."""

import heapq
import itertools
import math
from collections.abc import Callable

# The heap is rebuilt when cancelled timers outnumber the others by this much.
MAX_EXTRA_CANCELLED = 100


class Timers:
    """A set of callbacks, each to be called at a given time.

    This class has no task and reads no clock. Its user must call `run_expired` in time.

    Attributes:
      next_deadline: when to call `run_expired`. No timer expires earlier.
    """

    def __init__(self) -> None:
        self.next_deadline = math.inf
        self._functions: dict[int, Callable[[], object]] = {}
        self._heap: list[tuple[float, int]] = []  # Cancelled timers are removed lazily.
        self._numbers = itertools.count(1)

    def add(self, deadline: float, function: Callable[[], object]) -> int:
        """Schedule ``function`` for ``deadline``. Return a nonzero number to pass to `cancel`."""
        if len(self._heap) > 2 * len(self._functions) + MAX_EXTRA_CANCELLED:
            self._heap = sorted(entry for entry in self._heap if entry[1] in self._functions)

        number = next(self._numbers)
        self._functions[number] = function
        heapq.heappush(self._heap, (deadline, number))
        if deadline < self.next_deadline:
            self.next_deadline = deadline
        return number

    def cancel(self, number: int) -> bool:
        """Cancel a timer. Return False if it has already expired or been cancelled."""
        return self._functions.pop(number, None) is not None

    def run_expired(self, now: float) -> float:
        """Call the functions whose time has come. Return when to call this again."""
        while self._heap:
            deadline, number = self._heap[0]
            if deadline > now and number in self._functions:
                break

            heapq.heappop(self._heap)
            if function := self._functions.pop(number, None):
                function()

        self.next_deadline = self._heap[0][0] if self._heap else math.inf
        return self.next_deadline
