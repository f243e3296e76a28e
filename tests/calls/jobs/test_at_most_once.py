"""A worker that closes says which jobs it holds. The submitter sends all others elsewhere.

So a job that the worker does not list must never have started there, and must never start.
"""

from functools import partial

import pytest
import trio

from barnacle_trio.etf import encode
from barnacle_trio.testing import open_memory_nodes
from tests.calls.jobs.test_protocol import job, open_session
from tests.calls.jobs.workers import BOSS, OK, ONE, open_shared_worker, sleep, warm_up


async def test_job_that_crosses_the_start_of_a_drain_does_not_run(autojump_clock):
    started = []

    async def work(_node, argument):
        started.append(argument)
        await trio.lowlevel.checkpoint()

    async with (
        open_shared_worker(work) as (boss, _, node, pid, nursery),
        open_session(boss, pid) as peer,
    ):
        grant = await peer.get_grant()
        nursery.start_soon(node.drain)
        assert await peer.receive("closing") == [[]]

        await peer.send("run", grant, [job(7, "late")], 0)
        assert await peer.receive("returned") == [[7]]
    assert started == []


@pytest.mark.parametrize("how", ["drain", "stop"])
async def test_finished_jobs_are_reported_before_closing(autojump_clock, how):
    async with open_memory_nodes(BOSS, ONE) as (boss, node), trio.open_nursery() as serving:
        pid = await serving.start(node.serve_jobs, "work", partial(sleep, node))
        await warm_up(node)

        async with open_session(boss, pid) as peer:
            await peer.send("reserve", 2)
            grant, *_limits = await peer.receive("grant")

            # The worker holds back the first result while the second job of the turn runs.
            await peer.send("run", grant, [job(1, 0), job(2, 5)], 0)
            await trio.sleep(0.001)
            if how == "drain":
                serving.start_soon(node.drain)
            else:
                serving.cancel_scope.cancel()

            with trio.CancelScope(shield=True):
                results, _capacity = await peer.receive("results")
                assert results == [(1, OK, encode(0), {})]
                assert await peer.receive("closing") == [[2]]
        serving.cancel_scope.cancel()
