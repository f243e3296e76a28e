"""Containers with bounded memory use."""

from collections import OrderedDict, deque
from typing import NamedTuple

SLIDING_WINDOW = 60.0  # seconds


class BoundedDict[Key, Value](OrderedDict[Key, Value]):
    """A dict that keeps only the ``max_size`` most recently assigned entries."""

    def __init__(self, max_size: int) -> None:
        super().__init__()
        self._max_size = max_size

    def __setitem__(self, key: Key, value: Value) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._max_size:
            self.popitem(last=False)


class _Measurement(NamedTuple):
    recorded_at: float
    duration: float


class SlidingMax:
    """Tracks the longest duration that was recorded in the last `SLIDING_WINDOW` seconds."""

    def __init__(self) -> None:
        # Oldest first. The durations decrease, so the first one is the maximum.
        self._measurements: deque[_Measurement] = deque()

    def record(self, now: float, duration: float) -> None:
        while self._measurements and self._measurements[-1].duration <= duration:
            self._measurements.pop()
        self._measurements.append(_Measurement(now, duration))
        self._expire(now)

    def maximum(self, now: float) -> float:
        """Return the longest recent duration in seconds, or 0 if there is none."""
        self._expire(now)
        return max(0.0, self._measurements[0].duration) if self._measurements else 0.0

    def _expire(self, now: float) -> None:
        while self._measurements and now - self._measurements[0].recorded_at > SLIDING_WINDOW:
            self._measurements.popleft()
