"""Decides how many short jobs share a turn. This module does no I/O and reads no clock."""

from .queue_items import Turn

# Short jobs are granted in groups that take about this many seconds to run.
TARGET_TURN_SECONDS = 0.004
MAX_TURN_JOBS = 200
# What a job costs its worker besides the time of the function, in seconds.
JOB_OVERHEAD_SECONDS = 0.00002
# A function counts as serial after this many jobs in a row have run without waiting.
SERIAL_STREAK = 100


class TurnSize:
    """Adapts the number of jobs per turn, ``jobs``, so that a turn takes a few milliseconds.

    It also detects whether the function is *serial*: async, but never blocking in an ``await``. The
    jobs of such a function cannot overlap, so spreading them over many slots would only cost
    messages.
    """

    def __init__(self, jobs: int) -> None:
        self.jobs = jobs
        self.is_serial = False
        self._jobs_without_wait = 0

    def record_wait(self) -> None:
        """Record that an async job has blocked in an ``await``, so the function is not serial."""
        if self.is_serial:
            self.jobs = 1
        self.is_serial = False
        self._jobs_without_wait = 0

    def record_turn(self, turn: Turn, completed: int, run_time: float, used_slots: int) -> None:
        """Adjust the size of future turns after a turn has finished ``completed`` jobs.

        ``run_time`` is the turn's duration in seconds, divided by ``completed``. ``used_slots`` is
        the number of slots that were in use, including its own.
        """
        self._jobs_without_wait = self._jobs_without_wait + completed if turn.is_serial else 0
        self.is_serial = self._jobs_without_wait >= SERIAL_STREAK

        # Time in queues and switches of threads does not make a job long: smaller turns would only
        # add more of it. But the turns in all used slots may have to share one core.
        sharing_turns = 1 if self.is_serial else used_slots
        own_time = (turn.seconds_per_job + JOB_OVERHEAD_SECONDS) * sharing_turns
        target = int(TARGET_TURN_SECONDS / min(run_time, own_time))

        # The jobs that a turn gives back have been sent in vain.
        limit = max(completed, self.jobs // 2) if turn.has_given_back else 2 * self.jobs
        self.jobs = max(1, min(target, limit, MAX_TURN_JOBS))
