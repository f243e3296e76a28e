"""Small clusters of job workers.

Tests under the virtual clock use async functions only: the clock would not wait for a thread.
"""

from contextlib import asynccontextmanager
from functools import partial

import trio

from barnacle_trio import Atom
from barnacle_trio.testing import open_memory_nodes

BOSS = "boss@h"
OTHER = "other@h"
ONE = "one@h"
TWO = "two@h"

OK = Atom("ok")
ERROR = Atom("error")
BUSY = (ERROR, Atom("busy"))


@asynccontextmanager
async def open_workers(work, **options):
    """Yield a submitter, and two nodes that serve ``work(node, argument)`` as "work"."""
    async with (
        open_memory_nodes(BOSS, ONE, TWO) as (boss, *workers),
        trio.open_nursery() as nursery,
    ):
        for node in workers:
            await boss.connect(node.name)
            await nursery.start(partial(node.serve_jobs, "work", partial(work, node), **options))
        await boss.wait_for_members("pg", Atom("work"), 2)

        yield boss, workers
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def open_shared_worker(work, **options):
    """Yield two submitters, their only worker's node and pid, and a nursery."""
    async with (
        open_memory_nodes(BOSS, OTHER, ONE) as (boss, other, node),
        trio.open_nursery() as nursery,
    ):
        pid = await nursery.start(partial(node.serve_jobs, "work", partial(work, node), **options))
        for submitter in (boss, other):
            await submitter.connect(node.name)
            await submitter.wait_for_members("pg", Atom("work"), 1)

        yield boss, other, node, pid, nursery
        nursery.cancel_scope.cancel()


async def sleep(_node, seconds):
    await trio.sleep(seconds)
    return seconds


async def echo(_node, argument):
    return argument


async def results(node, arguments, **options):
    """Return the results of "work" for all arguments, in the order in which they finish."""
    async with node.run_jobs("work", arguments, **options) as done:
        return [job.result async for job in done]


async def warm_up(node):
    """Run enough instant jobs that the workers grant turns of the maximum size."""
    await results(node, [0] * 2000)


def counts(node):
    """Return the nonzero job counters of a node."""
    info = node.status().processes.jobs.get("work")
    states = ("running", "done", "failed", "submitted", "waiting")
    return {state: getattr(info, state) for state in states if getattr(info, state, 0)}
