"""Finds the workers that keep failing while others do not, and decides when they get a trial.

Such a worker fails quickly, so it would always be the least busy one and attract most calls. This
module does no I/O and reads no clock.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

from barnacle_trio.etf import Pid
from .backlog import Backlog
from .pending import WorkerLink

# A worker is an outlier if another one would have as many failures in a row less often than this.
OUTLIER_PROBABILITY = 1e-4
# Every worker is assumed to fail at least this share of calls, so an outlier has failed three.
MIN_FAILURE_SHARE = 0.04
# The weight of a new result in the moving average `WorkerLink.failure_share`.
RESULT_WEIGHT = 1 / 16
# The number of new calls between two trials of a worker. It grows with each trial.
MIN_TRIAL_INTERVAL = 2
MAX_TRIAL_INTERVAL = 200
TRIAL_INTERVAL_FACTOR = 5
# A success after this many failures in a row may be the end of an outage that all workers shared.
RECOVERY_STREAK = 4
# The number of new calls between two recoveries that cause an immediate trial. A worker that fails
# at random seems to recover all the time.
RECOVERY_INTERVAL = 100
# A call that has waited this many seconds for the other workers also causes a trial. The delay
# until the next such trial doubles, up to the maximum.
WAIT_BEFORE_TRIAL = 1.0
MAX_TRIAL_BACKOFF = 300.0


def is_outlier(worker: WorkerLink, other: WorkerLink) -> bool:
    """Return whether bad inputs, at the share that ``other`` sees, cannot explain the failures."""
    # The first condition ensures that two workers never yield to each other.
    return (
        worker.failures_in_a_row > other.failures_in_a_row
        and max(other.failure_share, MIN_FAILURE_SHARE) ** worker.failures_in_a_row
        < OUTLIER_PROBABILITY
    )


@dataclass(slots=True)
class _Trials:
    """When an avoided worker gets its next trial."""

    due_at_call: int  # A value of `Avoidance.calls_added`, which works at every rate of calls.
    abandoned: int  # The value of `Backlog.abandoned` at the last trial.
    interval: int = MIN_TRIAL_INTERVAL
    backoff: float = WAIT_BEFORE_TRIAL
    backoff_until: float = -math.inf
    attempt: int = 0  # The attempt number of the last trial.
    next_recovery_at_call: int = 0  # An earlier recovery causes a trial only at this call.


class Avoidance:
    """Tracks the results of a submitter's workers, and the trials of those that it avoids.

    ``on_change(worker, is_avoided)`` is called when a worker is first avoided, and when a success
    brings it back.
    """

    def __init__(
        self,
        workers: dict[Pid, WorkerLink],
        backlog: Backlog,
        on_change: Callable[[WorkerLink, bool], None],
    ) -> None:
        self._workers = workers
        self._backlog = backlog
        self._on_change = on_change
        self.calls_added = 0
        self.avoided: dict[WorkerLink, _Trials] = {}

    def awaits_trial(self, worker: WorkerLink) -> bool:
        """Return whether a worker is avoided, and its next trial is not due yet."""
        return worker in self.avoided and self.calls_added < self.avoided[worker].due_at_call

    def record_result(self, worker: WorkerLink, *, has_failed: bool) -> None:
        """Count a result of a worker. Only an exception that is not in ``raises`` is a failure."""
        if not has_failed and worker.failures_in_a_row >= RECOVERY_STREAK:
            self._record_recovery()

        worker.failure_share += (has_failed - worker.failure_share) * RESULT_WEIGHT
        worker.failures_in_a_row = worker.failures_in_a_row + 1 if has_failed else 0

        if not has_failed:
            if self.avoided.pop(worker, None):
                self._on_change(worker, False)
        elif worker not in self.avoided and any(
            other.slots and is_outlier(worker, other) for other in self._workers.values()
        ):
            due_at_call = self.calls_added + MIN_TRIAL_INTERVAL
            self.avoided[worker] = _Trials(due_at_call, self._backlog.abandoned)
            self._on_change(worker, True)

    def _record_recovery(self) -> None:
        """Give every avoided worker a trial, because it may have failed for the same reason."""
        next_recovery = self.calls_added + RECOVERY_INTERVAL * len(self.avoided)
        for trials in self.avoided.values():
            trials.due_at_call = min(trials.due_at_call, trials.next_recovery_at_call)
            if self.calls_added >= trials.next_recovery_at_call:
                trials.next_recovery_at_call = next_recovery

    def record_unanswered(self, worker: WorkerLink) -> None:
        """Count a call that was given up at a worker.

        That never causes the worker to be avoided. But one that hangs must not seem flawless, or a
        few bad inputs elsewhere would send it all calls.
        """
        worker.failure_share += (1 - worker.failure_share) * RESULT_WEIGHT

    def record_attempt(self, worker: WorkerLink, attempt: int) -> None:
        """Record that a worker is sent a call. If that is its trial, it awaits the next one."""
        trials = self.avoided.get(worker)
        if trials is not None and self.calls_added >= trials.due_at_call:
            trials.attempt = attempt
            trials.interval = min(TRIAL_INTERVAL_FACTOR * trials.interval, MAX_TRIAL_INTERVAL)
            # Otherwise, a bad release on many workers would fail many calls by trials alone.
            trials.due_at_call = self.calls_added + trials.interval * len(self.avoided)
            trials.abandoned = self._backlog.abandoned

    def record_return(self, worker: WorkerLink, attempts: list[int]) -> None:
        """Record that a worker has returned calls unstarted. A trial among them is still due."""
        trials = self.avoided.get(worker)
        if trials is not None and trials.attempt in attempts:
            trials.due_at_call = self.calls_added

    def check_waiting_calls(self, now: float) -> None:
        """Make trials due if a call has waited too long for the other workers, or was given up."""
        has_waited = now >= self._backlog.waiting_since(now) + WAIT_BEFORE_TRIAL
        for worker, trials in self.avoided.items():
            if self._backlog.abandoned > trials.abandoned:  # Calls are being lost in any case.
                trials.due_at_call = self.calls_added
            elif has_waited and now >= trials.backoff_until and self.awaits_trial(worker):
                trials.due_at_call = self.calls_added
                trials.backoff_until = now + trials.backoff
                trials.backoff = min(2 * trials.backoff, MAX_TRIAL_BACKOFF)
