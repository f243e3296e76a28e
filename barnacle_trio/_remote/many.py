"""Implements `Node.run_many`, as `Node.run_jobs` with conversions, timeouts and spans."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any

import trio

from barnacle_trio._conversion.api import ConversionError
from barnacle_trio._errors import copy_exception
from barnacle_trio._jobs.bulk import Arguments, Feeder, JobResults, open_jobs
from barnacle_trio._jobs.job import Job
from barnacle_trio._jobs.pending import PendingJob
from barnacle_trio._jobs.pipeline import AHEAD_TIMEOUT
from barnacle_trio._jobs.submitter import Submitter
from barnacle_trio._util.background import open_background
from barnacle_trio._util.blocks import Block
from barnacle_trio.etf import EncodeError
from .caller import Caller, call_definition, load_result
from .directory import NotServedError
from .function import CallOptions, Definition, options_of
from .tracing import end_span, record_worker, start_client_span

# A call that was sent ahead waits at its worker, and that time counts against its timeout.
MIN_TIMEOUT_TO_SEND_AHEAD = 10 * AHEAD_TIMEOUT


def open_calls(
    caller: Caller,
    function: Any,
    arguments: Arguments,
    feeder_class: Callable[..., CallFeeder] | None = None,
) -> AbstractAsyncContextManager[JobResults]:
    """Check the function, and return the block in which it is called for each argument."""
    caller.host.check_open()
    definition = call_definition(function, "run_many")
    definition.signature.check_binding([None], {})
    options = options_of(function)
    return Block(_open_calls(caller, definition, options, arguments, feeder_class or CallFeeder))


@asynccontextmanager
async def _open_calls(
    caller: Caller,
    definition: Definition,
    options: CallOptions,
    arguments: Arguments,
    feeder_class: Callable[..., CallFeeder],
) -> AsyncIterator[JobResults]:
    if not caller.is_connected(options.node):
        await caller.connect(definition, options)

    with caller.route(options.node) as route:
        get_submitter = partial(route.submitter, definition)
        create_feeder = partial(feeder_class, get_submitter, definition, options, caller)
        async with open_jobs(create_feeder, arguments) as results:
            yield results


class CallFeeder(Feeder):
    """Submits the calls of one `Node.run_many` block.

    Arguments are read ahead. The time for which a call waits behind other calls of the block does
    not count against its timeouts, or reading ahead would make calls fail.
    """

    method = "run_many"

    def __init__(
        self,
        get_submitter: Callable[[], Submitter],
        definition: Definition,
        options: CallOptions,
        caller: Caller,
    ) -> None:
        super().__init__(get_submitter, options.policy)
        self._definition = definition
        self._options = options
        self._caller = caller
        # When the clock of each unfinished call started, and its span. The earliest comes first.
        self._calls: OrderedDict[PendingJob, tuple[float, Any]] = OrderedDict()
        self._last_progress = -math.inf  # When a call last went to a worker, or ended there.
        self._last_result_at = -math.inf  # When a worker last finished a call.
        self._not_served: NotServedError | None = None

    async def run(self, arguments: Arguments) -> None:
        try:
            async with open_background("run_many") as nursery:
                if self._options.timeout < math.inf:
                    nursery.start_soon(self._time_out_calls)
                if self._options.start_timeout < math.inf:
                    nursery.start_soon(self._shed_calls)
                await super().run(arguments)
        finally:
            for _start, span in self._calls.values():
                end_span(span)
                self._caller.statistics.record_cancellation(self._definition)

    async def _time_out_calls(self) -> None:
        while True:
            now = trio.current_time()
            next_deadline = now + self._options.timeout
            while self._calls:
                job, (start, _span) = next(iter(self._calls.items()))
                if start + self._options.timeout > now:
                    next_deadline = start + self._options.timeout
                    break
                if job.worker is None and self._restart_if_held_up(job):
                    continue

                self._submitter.cancel(job)
                error = self._caller.directory.timeout_error(self._definition, self._options)
                self.job_done(job, Job(job.argument, error=error), 0)
            await trio.sleep_until(next_deadline)

    async def _shed_calls(self) -> None:
        start_timeout = self._options.start_timeout
        while True:
            now = trio.current_time()
            next_deadline = now + start_timeout
            # While a worker holds a call of the block, the others wait behind that call.
            if all(job.worker is None for job in self._calls):
                for job in list(self._calls):
                    deadline = max(job.queued_at, self._last_result_at) + start_timeout
                    if deadline > now:
                        next_deadline = min(next_deadline, deadline)
                    else:
                        error = self._caller.directory.overloaded_error(
                            self._definition, self._options
                        )
                        self._submitter.shed(job, error)
            await trio.sleep_until(next_deadline)

    def _restart_if_held_up(self, job: PendingJob) -> bool:
        """Restart the clock of a waiting call if other calls of the block have run meanwhile."""
        start, span = self._calls[job]
        if self._last_progress < start or job.is_retry:
            return False

        self._calls[job] = (trio.current_time(), span)
        self._calls.move_to_end(job)
        return True

    def _request_for(self, argument: Any) -> Any:
        return self._caller.dump_request(self._definition, [argument], {})

    def _create_job(self, argument: Any) -> PendingJob | Job:
        if self._not_served is not None:  # Each further call would wait for the same error.
            raise copy_exception(self._not_served)

        span = None
        try:
            request = self._request_for(argument)
            span = start_client_span(self._definition.name, request)
            job = self._submitter.create_job(self, self, request, self._policy)
        except BaseException as error:
            end_span(span, error)
            if isinstance(error, (ConversionError, EncodeError)):
                return Job(argument, error=error)  # noqa: ASYNC104 - not a cancellation
            raise

        job.argument = argument
        job.shape = (1,)
        job.may_go_ahead = self._options.timeout >= MIN_TIMEOUT_TO_SEND_AHEAD
        self._calls[job] = (trio.current_time(), span)
        return job

    def job_sent(self, job: PendingJob) -> None:
        if job in self._calls:
            self._restart_if_held_up(job)
            self._last_progress = trio.current_time()
        super().job_sent(job)

    def job_done(self, job: PendingJob, result: Job, size: int) -> None:
        _start, span = self._calls.pop(job)
        record_worker(span, result.node)
        if result.node is not None:
            self._last_result_at = trio.current_time()
        if job.attempt:
            self._last_progress = trio.current_time()

        try:
            result = Job(
                job.argument,
                load_result(self._definition, result, self._caller.directory),
                node=result.node,
            )
        except Exception as error:
            result = Job(job.argument, error=error, node=result.node)
            end_span(span, error)
            self._caller.statistics.record_outcome(self._definition, error)
            if isinstance(error, NotServedError):
                self._not_served = error
        else:
            end_span(span)
            self._caller.statistics.record_outcome(self._definition)
        super().job_done(job, result, size)
