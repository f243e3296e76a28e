"""Enforces ``timeout`` and ``start_timeout`` for the calls of one `Node.run_many` block."""

import math
from collections import OrderedDict

import trio

from barnacle_trio._calls.jobs.job import Job
from barnacle_trio._calls.jobs.pending import PendingJob
from barnacle_trio._calls.jobs.submitter import Submitter
from .caller import Caller
from .function import CallOptions, Definition


class BlockTimeouts:
    """Fails the calls of one `Node.run_many` block that exceed their timeouts.

    The block creates calls before workers are free for them. So the time that a call spends behind
    other calls of the same block does not count, or long inputs would always time out.
    """

    def __init__(
        self,
        submitter: Submitter,
        caller: Caller,
        definition: Definition,
        options: CallOptions,
    ) -> None:
        self._submitter = submitter
        self._caller = caller
        self._directory = caller.directory
        self._definition = definition
        self._options = options
        self._started_at: OrderedDict[PendingJob, float] = OrderedDict()  # The earliest is first.
        self._last_progress = -math.inf  # When a call last went to a worker, or ended there.
        self._last_result_at = -math.inf  # When a worker last finished a call.
        self._busy_keys: set[object] = set()  # The addresses of calls that owners have refused.
        self._shed_timer = trio.CancelScope()

    def start(self, nursery: trio.Nursery) -> None:
        """Start the tasks that enforce ``timeout`` and ``start_timeout``."""
        if self._options.timeout < math.inf:
            nursery.start_soon(self._time_out_calls)
        if self._options.start_timeout < math.inf:
            nursery.start_soon(self._shed_calls)

    def job_created(self, job: PendingJob) -> None:
        self._started_at[job] = trio.current_time()

    def job_sent(self, job: PendingJob) -> None:
        self._restart_if_held_up(job, job.sent_at)
        self._last_progress = job.sent_at

    def job_done(self, job: PendingJob, result: Job) -> None:
        del self._started_at[job]
        now = trio.current_time()
        if result.node is not None:
            self._last_result_at = now
        if job.attempt:
            self._last_progress = now
        if job.attempt and job.shed_error is not None and result._error is job.shed_error:
            self._busy_keys.add(job.address)
            self._shed_timer.cancel()

    def _restart_if_held_up(self, job: PendingJob, now: float) -> bool:
        """Restart a waiting call's timeout if other calls of the block have run since it began.

        Return whether the timeout was restarted.
        """
        if self._last_progress < self._started_at[job] or job.is_retry:
            return False

        self._started_at[job] = now
        self._started_at.move_to_end(job)
        return True

    async def _time_out_calls(self) -> None:
        while True:
            now = trio.current_time()
            next_deadline = now + self._options.timeout
            while self._started_at:
                job, start = next(iter(self._started_at.items()))
                if start + self._options.timeout > now:
                    next_deadline = start + self._options.timeout
                    break
                if job.worker is None and self._restart_if_held_up(job, trio.current_time()):
                    continue

                self._submitter.cancel(job)
                error = self._directory.timeout_error(self._definition, self._options)
                self._caller.add_cause(error, self._definition, job, start)
                job.listener.job_done(job, Job(job.argument, error=error), 0)
            await trio.sleep_until(next_deadline)

    async def _shed_calls(self) -> None:
        start_timeout = self._options.start_timeout
        while True:
            now = trio.current_time()
            next_deadline = now + start_timeout
            for job, since in self._waits().items():
                if since + start_timeout > now:
                    next_deadline = min(next_deadline, since + start_timeout)
                else:
                    error = self._directory.overloaded_error(self._definition, self._options)
                    self._caller.add_cause(error, self._definition, job, since)
                    self._submitter.shed(job, error)
            with trio.move_on_at(next_deadline) as self._shed_timer:
                await trio.sleep_forever()

    def _waits(self) -> dict[PendingJob, float]:
        """Return since when each call may have waited for something other than this block."""
        waits = {
            job: max(job.queued_at, self._last_result_at) for job in self._jobs_without_worker()
        }
        busy_keys, self._busy_keys = self._busy_keys, set()
        if self._definition.shards is not None:
            for job in self._started_at:
                if job.address in busy_keys:  # It has waited behind a call that was refused.
                    waits[job] = job.queued_at
                elif job.worker is not None and job.shed_error is None:
                    # With a ``start_timeout``, it is no follower. So it is first in its line, and
                    # only another caller's call can have its key.
                    waits.setdefault(job, job.sent_at)
        return waits

    def _jobs_without_worker(self) -> list[PendingJob]:
        """Return the calls for which no worker is free, or whose key has no owner."""
        # While a worker holds a call of the block, the others wait behind that call.
        if all(job.worker is None for job in self._started_at):
            return list(self._started_at)
        if self._definition.shards is None:
            return []
        find_cause = self._caller.cause_finder(self._definition)
        return [job for job in self._started_at if find_cause(job)]
