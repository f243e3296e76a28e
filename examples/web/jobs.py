"""Periodic jobs. One instance owns a job, and claims each period in the database."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable

from barnacle_trio import Atom, Node, aio
from .database import Database, DatabaseUnavailable

logger = logging.getLogger(__name__)
type Job = Callable[[], Awaitable[None]]


async def run_job(node: Node, database: Database, name: str, period: int, job: Job) -> None:
    """Run `job` at most once in each period of `period` seconds, until cancelled."""
    job_task = asyncio.current_task()

    async def run_each_period() -> None:
        while True:
            start = int(time.time()) // period * period
            # No instance repeats a claimed period. So the run has a task of its own, which
            # continues if this instance loses the singleton to a second owner.
            run = runs.create_task(run_once(database, name, start, period, job))
            try:
                if not await asyncio.shield(run):
                    return  # Release the singleton, so that a healthy instance can take over.
            finally:
                # If `run_job` itself is cancelled, end the run before another instance takes over.
                if job_task and job_task.cancelling():
                    run.cancel()
                    await asyncio.wait([run])  # noqa: ASYNC102 - a rule for Trio
            await asyncio.sleep(start + period - time.time())

    async with asyncio.TaskGroup() as runs:
        while True:
            try:
                await node.run_singleton(Atom(name), aio.in_asyncio(run_each_period))
            except Exception:  # For example, the run has cancelled itself.
                logger.exception("job %s failed", name)
            await asyncio.sleep(1)


async def run_once(database: Database, name: str, start: int, period: int, job: Job) -> bool:
    """Claim the period and run `job`, unless it is already claimed. Return False after an error."""
    try:
        if await claim(database, name, start):
            logger.info("job %s runs for the period %d", name, start)
            async with asyncio.timeout(period):
                await job()
        return True
    except asyncio.CancelledError:
        logger.warning("job %s was interrupted, and may leave period %d unfinished", name, start)
        raise
    except DatabaseUnavailable as error:
        logger.warning("job %s failed: %r", name, error)
    except BaseException:  # noqa: ASYNC103 - a rule for Trio
        # Catch even `sys.exit()`. Otherwise, one bad row could stop each instance in turn.
        logger.exception("job %s failed, or took longer than %d s", name, period)
    return False


async def claim(database: Database, name: str, start: int) -> bool:
    async with database.transaction() as connection:
        insert = "INSERT INTO job_runs VALUES (%s, %s) ON CONFLICT DO NOTHING"
        return (await connection.execute(insert, [name, start])).rowcount == 1
