"""Lets an asyncio task wait for a call, without a Trio task in between."""

from __future__ import annotations

import asyncio
from typing import Any

from barnacle_trio._jobs.job import Job
from barnacle_trio._jobs.protocol import Level
from barnacle_trio._jobs.slots import submission_level
from barnacle_trio._remote.call import Call
from ._guest import GuestRun


async def run_call(guest: GuestRun, call: Call) -> Any:
    """Start a call, and return its result."""
    done: asyncio.Future[Job] = guest.loop.create_future()

    def on_done(job: Job) -> None:
        if not done.done():  # It is done if the caller was cancelled.
            done.set_result(job)

    try:
        if submission_level() is Level.TOP:
            call.start(on_done)
            job = await done
        else:  # Only a Trio task can wait for the slot of the calling function.
            job = await guest.call(call.wait)
    except BaseException:
        call.cancel()
        raise
    return call.result(job)
