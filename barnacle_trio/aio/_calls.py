"""Lets an asyncio task wait for the job of a call, without a Trio task in between."""

from __future__ import annotations

import asyncio
import math
from functools import partial
from typing import Any

import trio

from barnacle_trio._jobs.job import Job
from barnacle_trio._jobs.pending import PendingJob
from barnacle_trio._jobs.protocol import Level
from barnacle_trio._jobs.slots import submission_level
from barnacle_trio._remote.binding import Shape
from barnacle_trio._remote.caller import Caller, job_deadline
from barnacle_trio._remote.function import CallOptions, Definition
from ._guest import GuestRun


class _JobFuture(asyncio.Future[Job]):
    """The `JobOwner` of a single job."""

    def job_sent(self, job: PendingJob) -> None:
        pass

    def job_done(self, job: PendingJob, result: Job, size: int) -> None:
        if not self.done():  # It is done if the caller was cancelled.
            self.set_result(result)


async def submit_call(
    guest: GuestRun,
    caller: Caller,
    definition: Definition,
    options: CallOptions,
    request: Any,
    shape: Shape,
) -> Job:
    """Like `Caller.submit_with_timeout`, for an asyncio task."""
    # Dialling a node, and getting the slot of a nested call back, are Trio functions.
    if not caller.is_connected(options.node) or submission_level() is not Level.TOP:
        return await guest.call(
            partial(caller.submit_with_timeout, definition, options, request, shape)
        )

    with caller.route(options.node) as route:
        submitter = route.submitter(definition)
        done = _JobFuture(loop=guest.loop)
        job = submitter.create_job(done, None, request, options.policy)
        job.shape = shape
        job.deadline = job_deadline(options, trio.current_time())

        def shed() -> None:
            submitter.shed(job, caller.directory.overloaded_error(definition, options))

        def time_out() -> None:
            if not done.done():
                submitter.cancel(job)
                done.set_exception(caller.directory.timeout_error(definition, options))

        timers = []
        if options.start_timeout < options.timeout:
            timers.append(guest.loop.call_later(options.start_timeout, shed))
        if options.timeout < math.inf:
            timers.append(guest.loop.call_later(options.timeout, time_out))

        try:
            submitter.add(job)
            return await done
        except asyncio.CancelledError:
            submitter.cancel(job)
            raise
        finally:
            for timer in timers:
                timer.cancel()
