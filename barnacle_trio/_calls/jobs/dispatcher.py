"""Decides which worker gets which of a submitter's jobs, without doing I/O or reading a clock."""

import itertools
import math
import random
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any, Protocol

from barnacle_trio._base.errors import CLOSED_BY_US_HINT, ProcessDown, copy_exception
from barnacle_trio._beam.connections.peers import ConnectionManager
from barnacle_trio.etf import Atom
from .averages import MovingAverage
from .avoidance import Avoidance
from .backlog import Backlog
from .job import Job, JobTimeoutError
from .pending import PendingJob, ReceivedGrant, WorkerLink
from .protocol import ENTRY_BYTES, NO_BACKLOG, SHARED_MESSAGE_BYTES, BacklogReport
from .roster import Roster
from .routing import Routing
from .timers import Timers

# An argument up to this size is offered to a worker that seems idle, which saves a round trip. It
# must be sent again if the worker returns it.
MAX_JOB_OFFER_BYTES = 1024
MAX_CALL_OFFER_BYTES = 65 * 1024
# The maximum number of offers in one message. With more, the submitter would be idle while the
# worker runs them all.
MAX_OFFERED_JOBS = 25
# A reservation that goes unused costs messages, and may keep a slot idle for a round trip. So if
# there are more than `FEW_WORKERS`, each waiting job reserves at `RESERVATIONS_PER_JOB` of them,
# and one more is added whenever the oldest job has waited for another `RESERVATION_INTERVAL`.
FEW_WORKERS = 8
RESERVATIONS_PER_JOB = 2
RESERVATION_INTERVAL = 0.002
# Seconds for which a retried job waits for a different worker before it may go to the same one.
OTHER_WORKER_TIMEOUT = 0.05
# Seconds for which a worker gets no jobs after it refused a gen_server call.
BUSY_BACKOFF = 0.02
# Seconds for which a worker gets no jobs after it was lost. If it reconnects sooner, this applies
# only to the jobs that were lost with it, since one of them may have been the cause.
LOST_BACKOFF = 2.0
# If jobs take fewer seconds than this, a worker that only answers gen_server calls gets its next
# job before it has finished the current one.
SHORT_JOB_SECONDS = 0.05
# Seconds for which jobs wait without any worker before that is reported.
NO_WORKER_WARNING_DELAY = 3.0
# The minimum number of seconds between two checks for jobs that have no worker.
NO_WORKER_CHECK_INTERVAL = 0.1
# While calls wait, workers get a `BacklogReport` at this interval, in seconds.
REPORT_INTERVAL = 1.0
# A worker gets a report sooner if the deadline that it knows is off by this part of the time left.
DEADLINE_TOLERANCE = 1 / 8

_NOCONNECTION = Atom("noconnection")
_SYSTEM_LIMIT = Atom("system_limit")


class DispatcherOutput(Protocol):
    """Carries out the decisions of a `Dispatcher`. No method may call back into the dispatcher."""

    def is_discovering(self) -> bool:
        """Return whether some connected node has not reported its workers yet."""

    def send_reserve(self, worker: WorkerLink) -> None:
        """Send a reservation, which tells a worker that ``worker.reserved`` jobs wait for it."""

    def send_ahead(self, worker: WorkerLink) -> None:
        """Tell a worker if it may ask for jobs before it has a slot: ``worker.sends_ahead``."""

    def send_backlog(self, worker: WorkerLink, report: BacklogReport) -> None:
        """Tell a worker how many calls are waiting, and how much time they have left."""

    def send_jobs(self, worker: WorkerLink, grant: int | None, jobs: list[PendingJob]) -> None:
        """Send jobs to a worker, in reply to the grant (permission to send) numbered ``grant``.

        If ``grant`` is None, the worker has not asked for the jobs.
        """

    def send_cancel(self, worker: WorkerLink, attempt: int) -> None:
        """Tell a worker to cancel the job that it was sent with this attempt number."""

    def forget_worker(self, worker: WorkerLink) -> None:
        """Release the resources, such as the monitor, that belong to a worker that is gone."""

    def report_no_worker(self) -> Exception | None:
        """Called when jobs have waited for some seconds without any worker.

        Return an exception to fail those jobs, or None to let them keep waiting.
        """

    def report_avoidance(self, worker: WorkerLink, is_avoided: bool) -> None:
        """Called when a failing worker is first avoided, and when a success brings it back."""


class Dispatcher:
    """Queues the jobs of one submitter, and assigns them to workers.

    Call `dispatch` after calling any other method, and again at the deadline that it returns.
    ``is_for_calls`` is true if the jobs are calls of a remote function.
    ``on_job_end(job, was_waiting)`` is called when a job finishes or is cancelled; ``was_waiting``
    is true if the job was in the backlog then.
    """

    backlog_class = Backlog

    def __init__(
        self,
        output: DispatcherOutput,
        connections: ConnectionManager,
        *,
        is_nested: bool,
        is_for_calls: bool,
        on_job_end: Callable[[PendingJob, bool], None] = lambda _job, _was_waiting: None,
    ) -> None:
        self._on_job_end = on_job_end
        self._output = output
        self._is_nested = is_nested
        self._is_for_calls = is_for_calls
        self._max_offer_bytes = MAX_CALL_OFFER_BYTES if is_for_calls else MAX_JOB_OFFER_BYTES
        self.roster = Roster()
        self.workers = self.roster.workers
        self.backlog = self.backlog_class(self._slots_for_backlog)
        self.submitted = 0

        self._avoidance = Avoidance(self.workers, self.backlog, output.report_avoidance)
        self._routing = Routing(self.workers, connections, self._avoidance, output.is_discovering)
        self._grants: list[tuple[WorkerLink, ReceivedGrant]] = []  # Not answered yet.
        self._attempt_numbers = itertools.count(1)
        self._timers = Timers()
        self._min_time_left = 0.0  # From the last grant.
        self._has_reservations = False
        self._next_report = math.inf
        self._plain_call_seconds = MovingAverage()
        # None while there are workers, and infinite once their absence was logged.
        self._next_worker_check: float | None = None

    # -- callers ----------------------------------------------------------------------------------

    def add(self, job: PendingJob, now: float) -> None:
        """Queue a new job."""
        job.queued_at = now
        self._avoidance.calls_added += 1
        if len(job.payload) > self._max_offer_bytes:
            job.may_go_ahead = False
        self.backlog.add(job)

    def cancel(self, job: PendingJob) -> None:
        """Drop a job, whatever its state. Its listener gets no result."""
        worker = job.worker
        if worker is not None:
            if not (job.has_answered or worker.is_suspect):  # Many at once count as one.
                self._avoidance.record_unanswered(worker)
            self._end_attempt(worker, job.attempt)
            self._cancel_attempt(worker, job.attempt)
            self._on_job_end(job, False)
        elif self.backlog.remove(job):
            self.backlog.abandoned += 1
            self._on_job_end(job, True)

    def cancel_all(self) -> list[PendingJob]:
        """Drop all jobs, and return them."""
        jobs = [job for worker in self.workers.values() for job in worker.attempts.values()]
        jobs += self.backlog

        for job in jobs:
            self.cancel(job)
        return jobs

    def shed(self, job: PendingJob, error: Exception) -> None:
        """Give up on a job that has not started, and fail it with ``error``.

        A job in the backlog fails now. A job at a worker fails only if the worker returns it
        unstarted. A job that has lost a worker is not affected, because it may have run.
        """
        if job.losses:
            return

        job.shed_error = error
        if self.backlog.remove(job):
            self._abandon(job, error)

    # -- workers ----------------------------------------------------------------------------------

    def opened(
        self, worker: WorkerLink, capacity: int, fit: Callable[[Hashable], bool] | None
    ) -> None:
        """Record a worker's version of the function; see `WorkerLink.fit`."""
        self.roster.set_capacity(worker, capacity)
        worker.fit = fit

    def granted(self, worker: WorkerLink, grant: ReceivedGrant) -> None:
        """Record a worker's request for jobs. The next `dispatch` answers it."""
        self._grants.append((worker, grant))
        self._min_time_left = grant.min_time_left

    def succeeded(
        self, worker: WorkerLink, attempt: int, value: Any, size: int, now: float
    ) -> None:
        """Finish a job with its result."""
        job = self._end_attempt(worker, attempt)
        if job is None:
            return

        if not worker.has_queue:
            self._plain_call_seconds.add(now - job.sent_at)
        self._on_job_end(job, False)
        job.listener.job_done(job, Job(job.argument, value, None, worker.node), size)

    def failed(self, worker: WorkerLink, attempt: int, error: Exception, now: float) -> None:
        """Retry or fail a job whose function raised an exception or took too long."""
        job = self._end_attempt(worker, attempt)
        if job is None:
            return

        job.failures += 1
        if job.failures <= job.policy.retries:
            self._retry(job, worker, now)
        else:
            self._give_up(job, worker, error)

    def record_result(self, worker: WorkerLink, *, has_failed: bool) -> None:
        """Count a result of a worker, so that calls avoid a worker that keeps failing."""
        if self._is_for_calls:  # Jobs cannot tell their expected exceptions from the others.
            self._avoidance.record_result(worker, has_failed=has_failed)

    def abort(self, worker: WorkerLink, attempt: int, error: Exception) -> None:
        """Fail a job without a retry, because another attempt would cause the same error."""
        job = self._end_attempt(worker, attempt)
        if job is not None:
            self._give_up(job, worker, error)

    def lost(self, worker: WorkerLink, attempt: int, error: Exception, now: float) -> None:
        """Retry or fail a job that was lost, for example because its worker has disconnected."""
        job = self._end_attempt(worker, attempt)
        if job is not None:
            self._count_loss(job, worker, error, now)

    def out_of_memory(self, worker: WorkerLink, attempt: int, now: float) -> None:
        """Handle a job that has not started, because its worker had no memory for the argument.

        The first time, the worker may be to blame, so this does not use up the job's retries.
        """
        job = self._end_attempt(worker, attempt)
        if job is None:
            return

        if job.has_exhausted_memory:
            self._count_loss(job, worker, _out_of_memory(job, worker), now)
        elif job.shed_error is not None and not job.losses:
            self._abandon(job, job.shed_error)
        else:
            job.has_exhausted_memory = True
            self._retry(job, worker, now)

    def returned(self, worker: WorkerLink, attempts: list[int]) -> None:
        """Requeue jobs that a worker gave back unstarted. This does not use up their retries."""
        self._avoidance.record_return(worker, attempts)
        for attempt in reversed(attempts):
            job = self._end_attempt(worker, attempt)
            if job is None:
                continue
            if job.shed_error is not None and not job.losses:
                self._abandon(job, job.shed_error)
            else:
                job.needs_grant = True
                job.may_go_ahead = False
                self.backlog.add(job, first=True)

    def closing(self, worker: WorkerLink, held: set[int]) -> None:
        """Stop sending jobs to a worker that is shutting down.

        ``held`` has the attempt numbers of the jobs that the worker has accepted. Its other jobs
        return to the backlog.
        """
        self.roster.set_closing(worker)
        self.returned(worker, [attempt for attempt in worker.attempts if attempt not in held])

    def worker_down(
        self, worker: WorkerLink, reason: Any, now: float, *, was_closed_by_us: bool = False
    ) -> None:
        """Handle a worker that has exited or disconnected: retry or fail all jobs that it had."""
        worker.reserved = 0
        worker.report = NO_BACKLOG
        worker.sends_ahead = False
        worker.has_replied = False
        worker.max_followers = 0
        self._grants = [entry for entry in self._grants if entry[0] is not worker]
        self.back_off(worker, now, is_lost=True)

        for attempt in list(worker.attempts):
            error = process_down(worker, reason)
            if reason is _NOCONNECTION and was_closed_by_us:
                error._hint = CLOSED_BY_US_HINT
            self.lost(worker, attempt, error, now)

    def back_off(self, worker: WorkerLink, now: float, *, is_lost: bool) -> None:
        """Stop choosing a worker for a while: briefly if it was busy, longer if it was lost."""
        delay = LOST_BACKOFF if is_lost else BUSY_BACKOFF * (1 + random.random())
        self.roster.back_off(worker, now + delay)

    # -- decisions --------------------------------------------------------------------------------

    def dispatch(self, now: float) -> float:
        """Send jobs and reservations, and return the time at which to call this again."""
        backlog = self.backlog
        roster = self.roster
        if now >= self._timers.next_deadline:
            self._timers.run_expired(now)
        if now >= backlog.next_release:
            backlog.release_retries(now)
        if roster.is_stale or now >= roster.next_return:
            self._update_roster(now)

        self._routing.recheck_at = math.inf
        if backlog.length and self._avoidance.avoided:
            self._avoidance.check_waiting_calls(now)
        if self._grants:
            self._answer_grants(now)
        if backlog.length:
            self._send_without_grants(now)
        next_reservation = math.inf
        if backlog.length:
            next_reservation = self._reserve_at_some(now)
        elif self._has_reservations:
            self._withdraw_reservations()

        next_check = math.inf if roster.available else self._check_for_workers(now)
        if now >= self._next_report:
            self.report_backlog(now)
        if backlog.length and self._is_for_calls and self._next_report == math.inf:
            self._next_report = now + REPORT_INTERVAL

        return min(
            next_check,
            self._next_report,
            next_reservation,
            self._timers.next_deadline,
            self._routing.recheck_at,
            backlog.next_release,
            roster.next_return,
        )

    def _update_roster(self, now: float) -> None:
        for worker in self.roster.update(now, self._routing.is_silent):
            if worker.reserved:  # A cordoned worker would keep a slot for it when it returns.
                worker.reserved = 0
                self._output.send_reserve(worker)
            self._output.forget_worker(worker)
            self._avoidance.avoided.pop(worker, None)
            self._grants = [entry for entry in self._grants if entry[0] is not worker]

        if self.roster.available:
            self._next_worker_check = None

    def _slots_for_backlog(self, now: float) -> int:
        """Return the workers' total slots, which `Backpressure` compares with the backlog.

        Under overload, return 0 if too few waiting jobs have enough time left to fill those slots.
        Such a backlog must not pause new calls, because only new calls can still finish in time.
        """
        slots = self.roster.slots
        if self._min_time_left and not self.backlog.can_fill(slots, now + self._min_time_left):
            return 0  # Some slots would go to jobs that are about to time out.
        return slots

    def _answer_grants(self, now: float) -> None:
        for worker, grant in self._grants:
            worker.max_bytes = grant.max_bytes
            # A grant may have arrived just before its worker closed the connection.
            is_available = worker.slots and worker.backoff_until <= now
            jobs = self._take_for_grant(worker, grant, now) if is_available else []
            worker.reserved = self._demand(worker, now)
            if worker.reserved:
                self._describe_demand(worker, self.backlog.latest_deadline, now)
            self._output.send_jobs(worker, grant.number, jobs)
        self._grants.clear()

    def _take_for_grant(
        self, worker: WorkerLink, grant: ReceivedGrant, now: float
    ) -> list[PendingJob]:
        jobs: list[PendingJob] = []
        total_bytes = 0
        cutoff = now + grant.min_time_left if grant.min_time_left else -math.inf
        accepts = self._routing.filter_for(worker, now)

        while len(jobs) < grant.max_jobs:
            job = self.backlog.next_for(worker, cutoff, accepts)
            if job is None or (grant.is_advance and not job.may_go_ahead):
                break
            if len(job.payload) > grant.max_bytes:
                self.backlog.remove(job)
                self._count_loss(job, worker, _too_large(job, worker, grant.max_bytes), now)
                continue

            # A retried job is sent alone, so that a job that kills its worker does not cause the
            # loss of other jobs again.
            total_bytes += len(job.payload) + ENTRY_BYTES
            if jobs and (job.is_retry or total_bytes > grant.target_bytes):
                break

            self._begin_attempt(job, worker, now)
            jobs.append(job)
            if job.is_retry:
                break

        return jobs

    def _send_without_grants(self, now: float) -> None:
        """Offer waiting jobs to the least busy workers, while any seems to have a free slot."""
        excluded: set[WorkerLink] = set()
        is_candidate = partial(self._takes_offers, excluded)
        offers: dict[WorkerLink, list[PendingJob]] = {}

        while self.backlog.length and (worker := self.roster.least_busy(is_candidate)):
            job = self.backlog.next_for(worker, -math.inf, self._routing.filter_for(worker, now))
            if job is None or (worker.has_queue and not self._may_offer(job, worker)):
                excluded.add(worker)
            elif worker.has_queue and self._is_for_calls and not worker.has_replied:
                # Wait for the worker's first reply, which has its version of the function. Also, a
                # worker that drains before it has opened the session could not return the call.
                excluded.add(worker)
                self._reserve([worker], now)
            else:
                self._begin_attempt(job, worker, now)
                offers.setdefault(worker, []).append(job)

        for worker, jobs in offers.items():
            for group in group_offers(jobs):
                self._output.send_jobs(worker, None, group)

    def _may_offer(self, job: PendingJob, worker: WorkerLink) -> bool:
        # A node drops a message that exceeds its limit, and the job would then wait for ever.
        max_bytes = min(self._max_offer_bytes, worker.max_bytes)
        return not job.needs_grant and len(job.payload) <= max_bytes

    def _takes_offers(self, excluded: set[WorkerLink], worker: WorkerLink) -> bool:
        if worker in excluded:
            return False
        if worker.has_queue:
            return not worker.reserved and len(worker.attempts) < worker.slots
        if self._is_nested:
            return True  # The worker's current jobs may all be waiting for the next one.
        if self._plain_call_seconds.value < SHORT_JOB_SECONDS:
            return len(worker.attempts) < 2 * worker.slots
        return len(worker.attempts) < worker.slots

    def _reserve_at_some(self, now: float) -> float:
        """Send reservations for the waiting jobs, and return when to call this again.

        If there are many workers, only a few get a reservation at first. More are added the longer
        the jobs wait.
        """
        available = self.roster.available
        wanted = RESERVATIONS_PER_JOB * self.backlog.length
        if len(available) > max(wanted, FEW_WORKERS):
            waited = now - self.backlog.waiting_since(now)
            chosen = [worker for worker in available if worker.reserved]
            missing = max(0, wanted + int(waited / RESERVATION_INTERVAL) - len(chosen))
            others = [w for w in available if not w.reserved and self._demand(w, now)]
            if missing < len(others):
                self._reserve(chosen + random.sample(others, missing), now)
                return now + max(RESERVATION_INTERVAL, waited / 2)

        self._reserve(available, now)
        return math.inf

    def _reserve(self, workers: list[WorkerLink], now: float) -> None:
        self._has_reservations = True
        deadline = self.backlog.latest_deadline
        for worker in workers:
            if demand := self._demand(worker, now):
                self._describe_demand(worker, deadline, now)
                if demand > worker.reserved:
                    worker.reserved = demand
                    self._output.send_reserve(worker)

    def _withdraw_reservations(self) -> None:
        self._has_reservations = False
        for worker in self.roster.available:
            if worker.reserved:
                worker.reserved = 0
                self._output.send_reserve(worker)

    def _demand(self, worker: WorkerLink, now: float) -> int:
        """Return how many waiting jobs to announce in a reservation at ``worker``."""
        if not worker.has_queue or not worker.slots or not self.backlog.length:
            return 0

        limit = max(worker.slots, worker.capacity)
        return self.backlog.count_for(worker, limit, self._routing.filter_for(worker, now))

    def _describe_demand(self, worker: WorkerLink, deadline: float, now: float) -> None:
        """Tell a worker the backlog's latest deadline, and whether its jobs may be sent ahead.

        Nothing is sent if what the worker knows is still accurate enough.
        """
        if worker.sends_ahead != self.backlog.may_go_ahead:
            worker.sends_ahead = not worker.sends_ahead
            self._output.send_ahead(worker)

        tolerance = 0 if deadline == math.inf else max(deadline - now, 0) * DEADLINE_TOLERANCE
        if not deadline - tolerance <= worker.report.deadline <= deadline + tolerance:
            self._send_report(worker, self.backlog.report(now))

    def report_backlog(self, now: float) -> None:
        """Send the backlog's length and age to the workers, which show them in their statistics."""
        self._next_report = math.inf
        report = self.backlog.report(now)
        for worker in self.roster.available:
            is_outdated = worker.report.length or worker.report.abandoned != report.abandoned
            if worker.has_queue and (is_outdated or (report.length and worker.reserved)):
                self._send_report(worker, report)

    def _send_report(self, worker: WorkerLink, report: BacklogReport) -> None:
        worker.report = report
        self._output.send_backlog(worker, report)

    def _begin_attempt(self, job: PendingJob, worker: WorkerLink, now: float) -> None:
        self.backlog.take(job, now)

        job.worker = worker
        job.attempt = next(self._attempt_numbers)
        job.sent_at = now
        worker.attempts[job.attempt] = job
        self.submitted += 1
        self._avoidance.record_attempt(worker, job.attempt)

        if job.policy.timeout < math.inf:
            deadline = now + job.policy.timeout
            job.timer = self._timers.add(deadline, partial(self._time_out, job, worker, deadline))
        job.listener.job_sent(job)

    def _end_attempt(self, worker: WorkerLink, attempt: int) -> PendingJob | None:
        """Remove the job with this attempt number from ``worker``'s jobs, and return it.

        Return None if the attempt has already ended, for example by a cancellation.
        """
        job = worker.attempts.pop(attempt, None)
        if job is not None:
            job.worker = None
            self.submitted -= 1
            if job.timer:
                self._timers.cancel(job.timer)
            if job.place is not None:
                worker.followers -= job.place[1] > 0
                job.place = None
        return job

    def _cancel_attempt(self, worker: WorkerLink, attempt: int) -> None:
        self._output.send_cancel(worker, attempt)
        self._routing.suspect(worker)
        self.roster.is_stale = True

    def _count_loss(
        self, job: PendingJob, worker: WorkerLink, error: Exception, now: float
    ) -> None:
        job.losses += 1
        job.last_loss = error
        if job.losses <= job.policy.retries_after_loss:
            self._retry(job, worker, now)
        else:
            self._give_up(job, worker, error)

    def _retry(self, job: PendingJob, worker: WorkerLink, now: float) -> None:
        job.is_retry = True
        job.last_worker = worker
        job.may_go_ahead = False
        if worker.backoff_until > now:
            self.backlog.add_retry(job, worker.backoff_until)
        elif len(self.workers) > 1:
            self.backlog.add_retry(job, now + OTHER_WORKER_TIMEOUT)
        else:
            self.backlog.add(job, first=True)

    def _give_up(self, job: PendingJob, worker: WorkerLink, error: Exception) -> None:
        self._on_job_end(job, False)
        job.listener.job_done(job, Job(job.argument, error=error, node=worker.node), 0)

    def _abandon(self, job: PendingJob, error: Exception) -> None:
        self.backlog.abandoned += 1
        self._on_job_end(job, True)
        job.listener.job_done(job, Job(job.argument, error=error), 0)

    def _time_out(self, job: PendingJob, worker: WorkerLink, now: float) -> None:
        self._cancel_attempt(worker, job.attempt)
        error = JobTimeoutError(f"{worker.node} did not finish the job in {job.policy.timeout:g} s")
        self.failed(worker, job.attempt, error, now)

    def _check_for_workers(self, now: float) -> float:
        """Report jobs that have waited too long without any worker. Return the next check time."""
        if any(worker.backoff_until > now or worker.attempts for worker in self.workers.values()):
            self._next_worker_check = None
            return math.inf
        if self._next_worker_check is None:
            self._next_worker_check = now + NO_WORKER_WARNING_DELAY
        if not self.backlog.length:
            return math.inf
        if now < self._next_worker_check:
            return self._next_worker_check

        due = [job for job in self.backlog if job.queued_at + NO_WORKER_WARNING_DELAY <= now]
        if due:
            error = self._output.report_no_worker()
            if error is None:
                self._next_worker_check = math.inf
                return math.inf

            for job in due:
                self.backlog.remove(job)
                # A job that has lost a worker may have run, and its error must say so.
                self._abandon(job, job.last_loss or copy_exception(error))

        next_due = self.backlog.waiting_since(now) + NO_WORKER_WARNING_DELAY
        self._next_worker_check = max(next_due, now + NO_WORKER_CHECK_INTERVAL)
        return self._next_worker_check


def group_offers(jobs: list[PendingJob], limit: int = MAX_OFFERED_JOBS) -> list[list[PendingJob]]:
    """Split jobs into groups that each fit into one message. A large job is a group by itself."""
    groups: list[list[PendingJob]] = []
    free_bytes = 0
    for job in jobs:
        size = len(job.payload) + ENTRY_BYTES
        if size > free_bytes or len(groups[-1]) == limit:
            groups.append([])
            free_bytes = SHARED_MESSAGE_BYTES
        groups[-1].append(job)
        free_bytes -= size
    return groups


def _too_large(job: PendingJob, worker: WorkerLink, max_bytes: int) -> ProcessDown:
    error = process_down(worker, _SYSTEM_LIMIT)
    error._message = (
        f"the request has {len(job.payload)} bytes, but the worker at {worker.node} accepts "
        f"{max_bytes} (system_limit), so nothing has run{' there' if job.losses else ''}. "
        "Send less, or raise max_message at the worker"
    )
    return error


def _out_of_memory(job: PendingJob, worker: WorkerLink) -> ProcessDown:
    error = process_down(worker, _SYSTEM_LIMIT)
    error._message = (
        f"the worker at {worker.node} has too little memory for the request of "
        f"{len(job.payload)} bytes (system_limit), so nothing has run"
        f"{' there' if job.losses else ''}. Send less, or give the workers more memory"
    )
    return error


def process_down(worker: WorkerLink, reason: Any) -> ProcessDown:
    """Return the error for a job whose worker was lost."""
    if worker.is_closing and reason is _NOCONNECTION:
        return drain_ended(worker.node)
    return ProcessDown(reason, f"the worker at {worker.node}")


def drain_ended(node: str) -> ProcessDown:
    """Return the error for work that was still running when a draining worker disconnected."""
    error = ProcessDown(_NOCONNECTION, f"the worker at {node}")
    error._hint = "it was shutting down, and its grace period ended or was cut short"
    return error
