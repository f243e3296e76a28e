"""A released node and today's nodes share locks and singletons."""

from contextlib import AsyncExitStack

import pytest
import trio

from barnacle_trio import open_node
from tests.beam.owners.test_healthy_network import running
from tests.compatibility.releases import MARKS, RELEASES
from tests.node.leaving.test_drain_name import drain_during_call
from tests.support.beam import COOKIE, unique
from tests.support.process import until

pytestmark = MARKS

REPLACEMENT = """
import sys, trio
from barnacle_trio import open_node

async def main(name, cookie, owner):
    async with open_node(name, cookie=cookie) as node:
        await node.connect(owner)
        async with node.lock("x", wait=False) as held:
            print("first attempt", held, flush=True)
        async with node.lock("x"):
            print("taken", flush=True)

trio.run(main, *sys.argv[1:])
"""


@pytest.mark.parametrize("release", RELEASES)
async def test_released_replacement_waits_for_the_lock(run_version, release):
    async def hold(*, task_status):
        async with owner.lock("x"):
            task_status.started()
            await trio.sleep_forever()

    async with (
        open_node(unique("owner"), cookie=COOKIE) as owner,
        open_node(unique("caller"), cookie=COOKIE, hidden=True) as caller,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(hold)
        async with (
            drain_during_call(owner, lambda: caller.rpc(owner.name, "work", "slow")) as finish,
            run_version(release, REPLACEMENT, unique("new"), COOKIE, owner.name) as replacement,
        ):
            assert await replacement.line("first attempt") == "first attempt False"
            finish.set()
            await replacement.line("taken")
            nursery.cancel_scope.cancel()


SINGLETON = """
import sys, trio
from barnacle_trio import open_node

async def job():
    print("running", flush=True)
    await trio.to_thread.run_sync(sys.stdin.readline)

async def main(name, cookie, peer):
    async with open_node(name, cookie=cookie, member=True) as node:
        await node.connect(peer)
        await node.members.wait_value(bool)
        async with node.lock("x", wait=False) as held:
            print("lock", held, flush=True)
        await node.run_singleton("job", job)

trio.run(main, *sys.argv[1:])
"""


@pytest.mark.parametrize("release", RELEASES)
async def test_singleton_moves_to_a_release_and_back(run_version, release):
    starts = []

    async def job():
        starts.append(trio.current_time())
        await trio.sleep_forever()

    async with (
        open_node(unique("today"), cookie=COOKIE, member=True) as node,
        AsyncExitStack() as stack,
    ):
        async with node.lock("x"), running(node.run_singleton, "job", job):
            await until(lambda: starts)
            program = run_version(release, SINGLETON, unique("old"), COOKIE, node.name)
            released = await stack.enter_async_context(program)
            assert await released.line("lock") == "lock False"
            await trio.sleep(0.5)
            assert "running" not in released.out
        await released.line("running")

        async with running(node.run_singleton, "job", job):
            await trio.sleep(0.5)
            assert len(starts) == 1
            await released.write("\n")
            await until(lambda: len(starts) == 2)
