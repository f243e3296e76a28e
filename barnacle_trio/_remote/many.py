"""Implements `Node.run_many`, as `Node.run_jobs` with conversions, timeouts and spans."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any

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
from .many_timeouts import BlockTimeouts
from .tracing import CallSpan, end_span, record_worker, start_client_span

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
    """Submits the calls of one `Node.run_many` block."""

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
        self._caller = caller
        self._may_go_ahead = options.timeout >= MIN_TIMEOUT_TO_SEND_AHEAD
        self._spans: dict[PendingJob, CallSpan] = {}
        self._not_served: NotServedError | None = None
        self._timeouts: BlockTimeouts | None = None
        if min(options.timeout, options.start_timeout) < math.inf:
            self._timeouts = BlockTimeouts(self._submitter, caller.directory, definition, options)

    async def run(self, arguments: Arguments) -> None:
        try:
            async with open_background("run_many") as nursery:
                if self._timeouts is not None:
                    self._timeouts.start(nursery)
                await super().run(arguments)
        finally:
            for job in self._pending:
                end_span(self._spans.get(job))
                self._caller.statistics.record_cancellation(self._definition)

    def _request_for(self, argument: Any) -> Any:
        return self._caller.dump_request(self._definition, (argument,), {})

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
        job.may_go_ahead = self._may_go_ahead
        if span is not None:
            self._spans[job] = span
        if self._timeouts is not None:
            self._timeouts.job_created(job)
        return job

    def job_sent(self, job: PendingJob) -> None:
        if self._timeouts is not None:
            self._timeouts.job_sent(job)
        self._remove_unsent(job)

    def job_done(self, job: PendingJob, result: Job, size: int) -> None:
        if self._timeouts is not None:
            self._timeouts.job_done(job, result)

        value = failure = None
        try:
            value = load_result(self._definition, result, self._caller.directory)
        except Exception as error:
            failure = error
            if isinstance(error, NotServedError):
                self._not_served = error

        if span := self._spans.pop(job, None):
            record_worker(span, result.node)
            end_span(span, failure)
        self._caller.statistics.record_outcome(self._definition, failure)
        self._finish(job, Job(job.argument, value, failure, result.node), size)
