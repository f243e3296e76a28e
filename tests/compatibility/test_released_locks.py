"""A released node that starts during the drain of today's owner waits for the lock."""

import pytest
import trio

from barnacle_trio import open_node
from tests.compatibility.releases import MARKS, RELEASES
from tests.node.leaving.test_drain_name import drain_during_call
from tests.support.beam import COOKIE, unique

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
