"""Decides how many jobs one grant asks a submitter for. This module does no I/O and reads no clock.

A submitter answers a grant with one message. If the grant asks for more jobs than fit into that
message, the others still count as granted until the answer arrives, so they get no other slot.
With quick jobs and large arguments, a few such grants use up the whole demand, and the slots idle.

Many grants that each ask only for what fits keep the slots busy. But they put many messages on the
network together, and on a slow link those messages queue until their calls time out. So a worker
splits the demand into more grants only for as long as the answers keep arriving promptly, much as
TCP opens its congestion window.

On a fast link, a grant, its message and its turn cost more than the transfer of a large argument.
There, the same window is divided into fewer and larger messages. The window does not limit the
grants for free slots, so messages grow only if the link can carry one for every slot in good time.
"""

import math

from .protocol import ENTRY_BYTES, SHARED_MESSAGE_BYTES

# The mean size is taken over roughly this many jobs, so that a rare large argument changes little.
SAMPLED_JOBS = 200
# An answer is late if it takes this many seconds longer than the submitter's quickest answer.
MAX_QUEUE_SECONDS = 0.05
# Answers grow up to this size, as long as the link carries one for each slot in this many seconds.
MAX_ANSWER_BYTES = 512 * 1024
MAX_TRANSFER_SECONDS = 0.02
# The same for decoding them. That blocks the event loop, and uses up the time limit of their turns.
MAX_DECODE_SECONDS = 0.004


class GrantSize:
    """Limits the size of the grants to one submitter, judging by its earlier answers.

    Attributes:
      target_bytes: how many bytes the jobs of the next answer may have together.
    """

    def __init__(self) -> None:
        self.target_bytes = SHARED_MESSAGE_BYTES
        self._sampled_jobs = 0
        self._bytes_per_job = 0.0
        self._min_delay = math.inf
        self._window_bytes = SHARED_MESSAGE_BYTES  # For the answers to all open grants.

    @property
    def _max_parts(self) -> float:
        """Into how many grants the demand may be split."""
        return max(1.0, self._window_bytes / self.target_bytes)

    def limit(self, total: int) -> int:
        """Return the most jobs for one grant, if all open grants may ask for ``total`` jobs."""
        if not self._sampled_jobs:
            return total
        fitting = max(1, int(self.target_bytes / self._bytes_per_job))
        return max(fitting, int(total / self._max_parts))

    def record_answer(
        self,
        sizes: list[int],
        delay: float,
        *,
        open_grants: int,
        position: int,
        slots: int,
        decode_seconds: float,
    ) -> None:
        """Record an answer that arrived ``delay`` seconds after its grant was sent.

        ``sizes`` has the bytes of each job's argument, and must not be empty. ``open_grants``
        counts the submitter's unanswered grants, including this one. ``position`` is what that
        count was when the grant was sent, so the link has carried that many answers in ``delay``.
        ``slots`` is the number of turns that the worker can run at a time, and ``decode_seconds``
        is how long it took to decode the arguments.
        """
        answer_bytes = sum(sizes) + len(sizes) * ENTRY_BYTES
        self._sampled_jobs = max(len(sizes), min(self._sampled_jobs + len(sizes), SAMPLED_JOBS))
        mean_bytes = answer_bytes / len(sizes)
        self._bytes_per_job += (mean_bytes - self._bytes_per_job) * len(sizes) / self._sampled_jobs

        self._adjust_window(answer_bytes, delay, open_grants)
        transfer_seconds = delay / position
        cost = max(transfer_seconds / MAX_TRANSFER_SECONDS, decode_seconds / MAX_DECODE_SECONDS)
        self._adjust_target(answer_bytes, slots * cost)

    def _adjust_window(self, answer_bytes: int, delay: float, open_grants: int) -> None:
        step = max(SHARED_MESSAGE_BYTES, min(answer_bytes, self.target_bytes))
        self._min_delay = min(self._min_delay, delay)
        if delay > self._min_delay + MAX_QUEUE_SECONDS:
            # If all answers are late, this halves the window in one round trip.
            self._window_bytes = max(SHARED_MESSAGE_BYTES, self._window_bytes - step // 2)
        elif self._window_bytes < 2 * open_grants * step:  # A few answers say nothing about many.
            self._window_bytes += step

    def _adjust_target(self, answer_bytes: int, load: float) -> None:
        """Resize the answers. At a ``load`` of 1, they take just as much time as they may."""
        is_full = 2 * answer_bytes > self.target_bytes  # A small answer says little about the link.
        if load > 1:
            self.target_bytes = max(self.target_bytes // 2, SHARED_MESSAGE_BYTES)
        elif is_full and 2 * load <= 1:
            self.target_bytes = min(2 * self.target_bytes, MAX_ANSWER_BYTES)
