"""A moving average of durations."""

_WEIGHT = 1 / 8  # Of a new sample, as in TCP's estimate of the round-trip time.


class MovingAverage:
    """An exponentially weighted moving average. Its ``value`` is 0 until the first sample."""

    __slots__ = ("_weight", "value")

    def __init__(self) -> None:
        self.value = 0.0
        self._weight = 1.0

    def add(self, sample: float) -> None:
        self.value += (sample - self.value) * self._weight
        self._weight = _WEIGHT
