"""Decides how many bytes the server of a stream may send ahead of its reader. There is no I/O here.

As with TCP's receive window, the size follows what the reader takes in a round trip. A larger
window would only fill buffers: the reader's if it is slow, and the connection's if the network is.
"""

import math

from barnacle_trio._execution.item_buffer import MAX_BUFFER_BYTES

MIN_WINDOW_BYTES = MAX_BUFFER_BYTES
MAX_WINDOW_BYTES = 8 * 1024 * 1024
MAX_TOTAL_GROWTH_BYTES = 64 * 1024 * 1024  # For all streams that a node reads.

# The duration of a round, in round trips, decides how the window changes. If it is close to one,
# the network has mostly been idle.
GROW_FAST_BELOW_ROUND_TRIPS = 1.25
GROW_BELOW_ROUND_TRIPS = 2
SHRINK_ABOVE_ROUND_TRIPS = 4


class GrowthBudget:
    """The bytes by which the windows of one node may still grow together."""

    def __init__(self) -> None:
        self.remaining = MAX_TOTAL_GROWTH_BYTES


class Window:
    """The flow-control window of one stream, at its reader.

    The window is measured in rounds. A round begins with a grant of credit, and ends with the first
    list that the server can only have sent with that credit. So it takes at least one round trip.
    """

    def __init__(self, budget: GrowthBudget) -> None:
        self.size = MIN_WINDOW_BYTES
        self._max_size = MAX_WINDOW_BYTES
        self._budget = budget

        # These are offsets in the stream, in bytes.
        self._read = 0
        self._granted = 0
        self._round_end = 0

        self._round_started_at = 0.0
        self._shortest_round = math.inf  # The estimate of the round-trip time, in seconds.
        self._has_waited = False  # In this round.

    def open(self, now: float) -> int:
        """Return the first credit."""
        self._round_started_at = now
        return self._grant()

    def record_read(self, size: int, now: float, *, has_waited: bool) -> int:
        """Record that the reader has begun a list of ``size`` bytes. Return the credit to send."""
        self._has_waited |= has_waited
        ends_round = self._read >= self._round_end
        self._read += size
        if ends_round:
            self._end_round(now)
            return self._grant()

        # Small amounts are not worth a message.
        return self._grant() if self._granted - self._read <= self.size * 3 // 4 else 0

    def close(self) -> None:
        """Return the window's growth to the budget, for good."""
        self._max_size = MIN_WINDOW_BYTES
        self._resize(MIN_WINDOW_BYTES)

    def _grant(self) -> int:
        credit = max(0, self._read + self.size - self._granted)
        self._granted += credit
        return credit

    def _end_round(self, now: float) -> None:
        duration = now - self._round_started_at
        self._shortest_round = min(self._shortest_round, duration)
        if not self._has_waited or duration > SHRINK_ABOVE_ROUND_TRIPS * self._shortest_round:
            self._resize(self.size * 3 // 4)
        elif duration < GROW_BELOW_ROUND_TRIPS * self._shortest_round:
            # Even a slow reader waits in its first round, so that one proves little.
            has_grown = self.size > MIN_WINDOW_BYTES
            is_fast = has_grown and duration < GROW_FAST_BELOW_ROUND_TRIPS * self._shortest_round
            self._resize(self.size * (4 if is_fast else 2))

        self._round_started_at = now
        self._round_end = self._granted
        self._has_waited = False

    def _resize(self, wanted: int) -> None:
        largest = min(self._max_size, self.size + self._budget.remaining)
        size = max(MIN_WINDOW_BYTES, min(wanted, largest))
        self._budget.remaining -= size - self.size
        self.size = size
