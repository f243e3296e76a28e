"""Starts the parts of an instance, and stops them in order."""

import asyncio
import logging
import os
import signal
import threading
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from functools import partial

from fastapi import FastAPI

from barnacle_trio import aio, postgres
from . import prices
from .cache import TOPIC, Cache
from .database import Database
from .jobs import run_job
from .settings import CALL_TIMEOUT, FAILURE_TIMEOUT, REPORT_PERIOD

logger = logging.getLogger(__name__)
JOBS = [("report", REPORT_PERIOD, prices.report)]


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    if len({name for name, _, _ in JOBS}) < len(JOBS):
        raise ValueError("two of the JOBS have the same name, so only one would run: rename one")

    url = os.environ["DATABASE_URL"]
    strategy = postgres(url, channel="web")
    database = Database(url)
    stopping = asyncio.Event()
    started: list[asyncio.Task[None]] = []

    async with (
        database.pool,
        aio.open_node(member=True, failure_timeout=FAILURE_TIMEOUT) as node,
        aio.open_barnacle(strategy, node) as barnacle,
        aio.open_pubsub(node, "Cache") as pubsub,
        pubsub.subscribe(TOPIC) as messages,
        asyncio.TaskGroup() as tasks,
    ):
        cache = Cache(pubsub)
        node.subscribe(lambda _change: cache.entries.clear())  # A disconnected node misses changes.
        total = prices.total.implement(partial(prices.compute_total, database))

        def start(work: Awaitable[None]) -> asyncio.Task[None]:
            task = tasks.create_task(run_or_shut_down(work, stopping))
            started.append(task)
            return task

        jobs = [
            start(run_job(node, database, name, period, partial(job, database, cache)))
            for name, period, job in JOBS
        ]
        start(node.serve(total))
        start(cache.follow(messages))

        yield {"node": node, "database": database, "cache": cache}

        stopping.set()  # Uvicorn has finished its requests by now.
        for task in jobs:  # 1. Stop the tasks that may call other instances.
            task.cancel()
        # The drain waits for a run's cleanup, unless a second owner has taken over during the run.
        # So give that cleanup a moment to use the node. A long wait would delay the drain.
        if jobs:
            await asyncio.wait(jobs, timeout=1)
        await barnacle.drain(grace=CALL_TIMEOUT)  # 2. Answer their calls, and leave.
        for task in set(started) - set(jobs):  # 3. Stop everything else.
            task.cancel()


async def run_or_shut_down(work: Awaitable[None], stopping: asyncio.Event) -> None:
    """Run a background task. If it ends early, ask the server to shut down in order."""
    if threading.current_thread() is not threading.main_thread():
        await work  # Under TestClient, an exception fails the test. A signal would end pytest.
        return

    try:
        await work
    except Exception:  # If it escaped, the node would close while uvicorn keeps listening.
        logger.exception("a background task failed")
    finally:
        if not stopping.is_set():
            logger.error("shutting down, because %r has ended", work)
            signal.raise_signal(signal.SIGTERM)
