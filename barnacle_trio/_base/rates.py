"""Rate limiting and exponential backoff."""

_MAX_DOUBLINGS = 30  # Keeps the power of two from overflowing a float.


def backoff(failures: int, min_delay: float, max_delay: float) -> float:
    """Return the delay after consecutive failures: ``min_delay``, doubling up to ``max_delay``."""
    doublings = min(max(failures - 1, 0), _MAX_DOUBLINGS)
    return float(min(max_delay, min_delay * 2**doublings))


class TokenBucket:
    """A token bucket that starts full and gains one token every ``refill_interval`` seconds."""

    __slots__ = ("_capacity", "_refill_interval", "_refilled_at", "_tokens")

    def __init__(self, capacity: float, refill_interval: float, now: float) -> None:
        self._capacity = capacity
        self._refill_interval = refill_interval
        self._tokens = float(capacity)
        self._refilled_at = now

    def has_token(self, now: float) -> bool:
        self._refill(now)
        return self._tokens >= 1

    def take(self, now: float) -> bool:
        """Take a token if one is available, and return whether it was."""
        if not self.has_token(now):
            return False

        self._tokens -= 1
        return True

    def force_take(self, now: float) -> None:
        """Take a token even if none is available. The debt is capped at the bucket's capacity."""
        self._refill(now)
        self._tokens = max(self._tokens - 1, float(-self._capacity))

    def _refill(self, now: float) -> None:
        gained = (now - self._refilled_at) / self._refill_interval
        self._tokens = min(self._capacity, self._tokens + gained)
        self._refilled_at = now
