"""Lets an asyncio task wait for a call, without a Trio task in between."""

import asyncio

from barnacle_trio._calls.jobs.job import Job
from barnacle_trio._calls.jobs.protocol import Level
from barnacle_trio._calls.jobs.slots import submission_level
from barnacle_trio._calls.remote.call import CallJob
from ._guest import GuestRun


async def wait_for_job(guest: GuestRun, job: CallJob) -> Job:
    """Start a remote call's job, and wait for it in this asyncio task.

    Return the finished `Job`. If the task is cancelled, the job is cancelled too.
    """
    if submission_level() is not Level.TOP:
        return await guest.call(job.wait)  # Only a Trio task can wait for the caller's slot.

    done: asyncio.Future[Job] = guest.loop.create_future()

    def on_done(result: Job) -> None:
        if not done.done():  # It is done if the caller was cancelled.
            done.set_result(result)

    try:
        job.start(on_done)
        return await done
    except BaseException:
        job.cancel()
        raise
