"""Lets an asyncio task wait for a call, without a Trio task in between."""

import asyncio
from contextlib import suppress

from barnacle_trio._base.task_context import held_locks
from barnacle_trio._calls.jobs.job import Job
from barnacle_trio._calls.jobs.slots import FunctionCall, enclosing_job
from barnacle_trio._calls.remote.call import CallJob
from barnacle_trio._execution.running import thread_released
from ._guest import GuestRun


async def wait_for_job(guest: GuestRun, job: CallJob) -> Job:
    """Start a remote call's job, and wait for it in this asyncio task.

    Return the finished `Job`. If the task is cancelled, the job is cancelled too.
    """
    if (caller := enclosing_job()) is not None:
        with thread_released():
            return await _wait_without_slot(caller, job)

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


async def _wait_without_slot(caller: FunctionCall, job: CallJob) -> Job:
    """Wait for a nested job, while ``caller`` gives up its slot, as in `slot_released`."""
    locks = held_locks.get()
    results: list[Job] = []
    has_slot = asyncio.Event()

    def request_slot() -> None:
        caller.turn.request_slot(caller, bool(locks), has_slot.set)

    def on_done(result: Job) -> None:
        # If the task asked for the slot itself, it would have to wake up twice.
        results.append(result)
        request_slot()

    caller.turn.release_slot(bool(locks))
    try:
        job.start(on_done)
        await has_slot.wait()
    except BaseException as error:
        job.cancel()
        if not results:
            request_slot()
        results.clear()
        # A function can catch a timeout around its nested call and go on, so it needs its slot.
        while isinstance(error, asyncio.CancelledError) and not has_slot.is_set():
            with suppress(asyncio.CancelledError):
                await has_slot.wait()
        raise
    return results.pop()
