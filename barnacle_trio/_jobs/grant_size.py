"""Decides how many jobs one grant asks a submitter for. This module does no I/O and reads no clock.

A submitter answers a grant with one message. If the grant asks for more jobs than fit into that
message, the others still count as granted until the answer arrives, so they get no other slot.
With quick jobs and large arguments, a few such grants use up the whole demand, and the slots idle.

Many grants that each ask only for what fits keep the slots busy. But they put many messages on the
network together, and on a slow link those messages queue until their calls time out. So a worker
splits the demand into more grants only for as long as the answers keep arriving promptly, much as
TCP opens its congestion window.
"""

from __future__ import annotations

import math

from .protocol import ENTRY_BYTES, SHARED_MESSAGE_BYTES

# The mean size is taken over roughly this many jobs, so that a rare large argument changes little.
SAMPLED_JOBS = 200
# An answer is late if it takes this many seconds longer than the submitter's quickest answer.
MAX_QUEUE_SECONDS = 0.05


class GrantSize:
    """Limits the size of the grants to one submitter, judging by its earlier answers."""

    def __init__(self) -> None:
        self._sampled_jobs = 0
        self._bytes_per_job = 0.0
        self._min_delay = math.inf
        self._max_parts = 1.0  # Into how many grants the demand may be split.

    def limit(self, total: int) -> int:
        """Return the most jobs for one grant, if all open grants may ask for ``total`` jobs."""
        if not self._sampled_jobs:
            return total
        fitting = max(1, int(SHARED_MESSAGE_BYTES / self._bytes_per_job))
        return max(fitting, int(total / self._max_parts))

    def record_answer(self, sizes: list[int], delay: float, open_grants: int) -> None:
        """Record an answer that arrived ``delay`` seconds after its grant was sent.

        ``sizes`` has the bytes of each job's argument, and must not be empty. ``open_grants``
        counts the submitter's unanswered grants, including this one.
        """
        self._sampled_jobs = max(len(sizes), min(self._sampled_jobs + len(sizes), SAMPLED_JOBS))
        mean_bytes = sum(sizes) / len(sizes) + ENTRY_BYTES
        self._bytes_per_job += (mean_bytes - self._bytes_per_job) * len(sizes) / self._sampled_jobs

        self._min_delay = min(self._min_delay, delay)
        if delay > self._min_delay + MAX_QUEUE_SECONDS:
            # If all answers are late, this halves the number in one round trip.
            self._max_parts = max(1.0, self._max_parts - 0.5)
        elif self._max_parts < 2 * open_grants:  # A few prompt answers say nothing about many.
            self._max_parts += 1
