"""Judges whether a connected peer is slow, from measurements of its connection. It does no I/O."""

import math

from barnacle_trio._beam.protocol.probes import PROBE_AFTER

# A peer is slow if its last reply to a probe took longer than this many seconds.
SLOW_REPLY_SECONDS = 1.0
# A peer is also slow if its send queue stays above this size for this long.
SLOW_BACKLOG_BYTES = 64 * 1024
SLOW_BACKLOG_SECONDS = 10.0
# Messages count as undelivered after this many TCP retransmissions, and this many seconds of them.
# The count is not enough, because a capped delay (`retransmission.py`) reaches it within a second.
UNDELIVERED_RETRANSMITS = 4
UNDELIVERED_SECONDS = 2.5


class Health:
    """The health of one connection. Times are on Trio's clock."""

    def __init__(self, now: float) -> None:
        self.answer_s: float | None = None  # round-trip time of the last probe, or the wait so far
        self.probed_at: float | None = None  # when the oldest unanswered probe was sent
        self._own_delay = 0.0  # seconds since then in which this node could not read the reply
        self.last_probe_at = now
        self.is_slow = False  # whether the peer replies late, or has stopped reading
        self.undelivered = False  # whether we hear the peer, but its host acknowledges nothing
        self._received_before_retransmit = math.inf  # the bytes received when retransmission began
        self._retransmitting_since = now
        self._backlog_since: float | None = None

    def record_probe_sent(self, now: float) -> None:
        self.last_probe_at = now
        if self.probed_at is None:
            self.probed_at = now
            self._own_delay = 0.0

    def record_own_delay(self, now: float, due_at: float) -> None:
        """Do not blame the peer for the time since ``due_at``, in which this node was stalled."""
        if self.probed_at is not None:
            self._own_delay += max(0.0, now - max(due_at, self.probed_at))

    def record_probe_reply(self, now: float) -> float | None:
        """Return the round-trip time, or None if no probe was unanswered."""
        if self.probed_at is None:
            return None

        self.answer_s = max(0.0, now - self.probed_at - self._own_delay)
        self.probed_at = None
        return self.answer_s

    def record_retransmits(
        self, now: float, retransmits: int, received_bytes: int, silence_s: float
    ) -> None:
        """Update ``undelivered``. ``retransmits`` is for the oldest unacknowledged data."""
        if not retransmits:
            self._received_before_retransmit = math.inf
        elif received_bytes < self._received_before_retransmit:
            self._received_before_retransmit = received_bytes
            self._retransmitting_since = now

        still_receiving = (
            received_bytes > self._received_before_retransmit and silence_s < PROBE_AFTER
        )
        has_lasted = now - self._retransmitting_since >= UNDELIVERED_SECONDS
        self.undelivered = still_receiving and has_lasted and retransmits >= UNDELIVERED_RETRANSMITS

    def update(self, now: float, waiting_bytes: int, *, is_local: bool) -> bool:
        """Update ``is_slow``, and return whether it changed. A local peer is never slow."""
        waited = 0.0 if self.probed_at is None else now - self.probed_at - self._own_delay
        if waited > (self.answer_s or 0.0):
            self.answer_s = waited
        replies_late = (self.answer_s or 0.0) > SLOW_REPLY_SECONDS

        if waiting_bytes <= SLOW_BACKLOG_BYTES:
            self._backlog_since = None
        elif self._backlog_since is None:
            self._backlog_since = now
        stopped_reading = (
            self._backlog_since is not None and now - self._backlog_since >= SLOW_BACKLOG_SECONDS
        )

        was_slow = self.is_slow
        self.is_slow = (self.undelivered or stopped_reading or replies_late) and not is_local
        return self.is_slow is not was_slow
