"""Implements `Node.run_many`, as `Node.run_jobs` with conversions, timeouts and spans."""

import math
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from functools import partial
from typing import Any

import trio

from barnacle_trio._base.background import open_background
from barnacle_trio._base.blocks import Block
from barnacle_trio._base.errors import copy_exception
from barnacle_trio._calls.jobs.bulk import Arguments, Feeder, JobResults, open_jobs
from barnacle_trio._calls.jobs.job import Job
from barnacle_trio._calls.jobs.pending import PendingJob
from barnacle_trio._calls.jobs.pipeline import AHEAD_TIMEOUT
from barnacle_trio._conversion.api import ConversionError
from barnacle_trio.etf import EncodeError
from .call import Call, check_function
from .caller import Caller, CallRoute
from .directory import NotServedError
from .function import definition_of, options_of
from .many_timeouts import BlockTimeouts

# A call that was sent ahead waits at its worker, and that time counts against its timeout.
MIN_TIMEOUT_TO_SEND_AHEAD = 10 * AHEAD_TIMEOUT


def open_calls(
    caller: Caller,
    function: Any,
    arguments: Arguments,
    feeder_class: Callable[[Caller, Any, CallRoute], CallFeeder] | None = None,
) -> AbstractAsyncContextManager[JobResults]:
    """Return the context manager of `Node.run_many`, which calls ``function`` for each argument.

    This raises immediately if the function cannot be called with a single argument.
    """
    caller.host.check_open()
    check_function(function, "run_many").signature.check_binding([None], {})
    return Block(_open_calls(caller, function, arguments, feeder_class or CallFeeder))


@asynccontextmanager
async def _open_calls(
    caller: Caller,
    function: Any,
    arguments: Arguments,
    feeder_class: Callable[[Caller, Any, CallRoute], CallFeeder],
) -> AsyncIterator[JobResults]:
    options = options_of(function)
    if not caller.is_connected(options.node):
        await caller.connect(definition_of(function, "run_many"), options)

    with (
        caller.route(options.node) as route,
        closing(feeder_class(caller, function, route)) as feeder,
    ):
        async with open_jobs(lambda: feeder, arguments) as results:
            yield results


class CallFeeder(Feeder):
    """Submits the calls of one `Node.run_many` block."""

    method = "run_many"

    def __init__(self, caller: Caller, function: Any, route: CallRoute) -> None:
        definition = definition_of(function, self.method)
        options = options_of(function)
        super().__init__(partial(route.submitter, definition), options.policy)
        self._caller = caller
        self._function = function
        self._may_go_ahead = options.timeout >= MIN_TIMEOUT_TO_SEND_AHEAD
        self._may_join_convoy = self._may_go_ahead and options.allows_convoy
        self._calls: dict[PendingJob, Call] = {}  # The calls that have not ended.
        self._not_served: NotServedError | None = None
        self._timeouts: BlockTimeouts | None = None
        if min(options.timeout, options.start_timeout) < math.inf:
            self._timeouts = BlockTimeouts(self._submitter, caller, definition, options)

    @trio.lowlevel.enable_ki_protection  # Ctrl-C belongs to the program, and to its iterable.
    async def run(self, arguments: Arguments) -> None:
        async with open_background("run_many") as nursery:
            if self._timeouts is not None:
                self._timeouts.start(nursery)
            await super().run(arguments)

    def close(self) -> None:
        """Count the unfinished calls as cancelled. This is called when the block is left."""
        for call in self._calls.copy().values():
            call.cancel()

    def _create_call(self, argument: Any) -> Call:
        return Call(self._caller, self.method, self._function, (argument,), {})

    def _create_job(self, argument: Any) -> PendingJob | Job:
        if self._not_served is not None:  # Each further call would wait for the same error.
            raise copy_exception(self._not_served)

        try:
            call = self._create_call(argument)
        except (ConversionError, EncodeError) as error:
            return Job(argument, error=error)

        call.begin()
        try:
            job = self._submitter.create_job(self, self, call.request, self._policy)
        except EncodeError as error:
            return Job(argument, error=call.fail(error))
        except BaseException:
            call.cancel()
            raise

        call.request = None  # The job has it in encoded form.
        job.argument = argument
        job.shape, job.address = call.shape, call.address
        job.result_layout = call.definition.signature.result_layout
        job.may_go_ahead = self._may_go_ahead
        job.may_join_convoy = self._may_join_convoy
        self._calls[job] = call
        if self._timeouts is not None:
            self._timeouts.job_created(job)
        return job

    def job_sent(self, job: PendingJob) -> None:
        if job.worker is not None:
            self._calls[job].worker = job.worker.node
        if self._timeouts is not None:
            self._timeouts.job_sent(job)
        self._remove_unsent(job)

    def job_done(self, job: PendingJob, result: Job, size: int) -> None:
        if self._timeouts is not None:
            self._timeouts.job_done(job, result)
        self._finish(job, self._end_call(job, result), size)

    def _end_call(self, job: PendingJob, result: Job) -> Job:
        """End a call, and return a `Job` with its converted result or its exception."""
        try:
            return Job(job.argument, self._calls.pop(job).result(result), None, result.node)
        except Exception as error:
            if isinstance(error, NotServedError):
                self._not_served = error
            return Job(job.argument, None, error, result.node)
