"""Periodic jobs. One instance owns a job, and claims each period in the database."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable

from barnacle_trio import Atom, Node, aio
from .database import Database, DatabaseUnavailable

logger = logging.getLogger(__name__)
Job = Callable[[Database], Awaitable[None]]


async def run_job(node: Node, database: Database, name: str, period: int, job: Job) -> None:
    """Run `job` at most once in each period of `period` seconds, until cancelled."""

    async def run_each_period() -> None:
        while True:
            start = int(time.time()) // period * period
            if await claim(database, name, start):
                logger.info("job %s runs for the period %d", name, start)
                async with asyncio.timeout(period):
                    await job(database)
            await asyncio.sleep(start + period - time.time())

    while True:
        # An exception releases the name, so an instance that can reach the database takes over.
        try:
            await node.run_singleton(Atom(name), aio.in_asyncio(run_each_period))
        except DatabaseUnavailable as error:
            logger.warning("job %s failed: %r", name, error)
        except Exception:  # If this ended the task, one bad row could stop each instance in turn.
            logger.exception("job %s failed, or took longer than %d s", name, period)
        await asyncio.sleep(1)


async def claim(database: Database, name: str, start: int) -> bool:
    async with database.transaction() as connection:
        insert = "INSERT INTO job_runs VALUES (%s, %s) ON CONFLICT DO NOTHING"
        return (await connection.execute(insert, [name, start])).rowcount == 1
