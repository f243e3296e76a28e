"""A released node and today's nodes share locks and singletons."""

import pytest
import trio

from barnacle_trio import open_node
from tests.compatibility.releases import BOTH_DIRECTIONS, MARKS, RELEASES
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


@pytest.mark.parametrize("versions", BOTH_DIRECTIONS, ids="-".join)
async def test_lock_excludes_the_other_version(open_owner, versions):
    holder, rival = [await open_owner(version) for version in versions]
    await holder.run("connect", rival.name)

    # A name of more than 64 bytes travels as its digest.
    for name in ("short", "long" * 20, ["nested", 1, {"key": 2.5}]):
        await holder.run("lock", name)
        assert not await rival.run("is_free", name)
        assert await rival.run("is_free", [name])
        await holder.run("unlock", name)
        await rival.wait_for(True, "is_free", name)


@pytest.mark.parametrize("versions", BOTH_DIRECTIONS, ids="-".join)
async def test_new_connection_settles_the_locks(open_owner, versions):
    # The peer asks no hidden node, so only the holder's messages can reveal the conflict.
    holder, peer = await open_owner(versions[0], "hidden"), await open_owner(versions[1])
    await holder.run("connect", peer.name)
    for name in ("kept", "released"):
        await holder.run("lock", name)

    await holder.run("disconnect", peer.name)
    await peer.wait_for([], "peers")
    await holder.run("unlock", "released")
    await holder.run("lock", "new")
    for node in (holder, peer):
        await node.run("lock", "both")
    assert not await peer.run("is_free", "released")

    await holder.run("connect", peer.name)
    for node in (holder, peer):
        await node.wait_for(["both"], "lost_locks")
    await peer.wait_for(True, "is_free", "released")

    # Without a connection, only the peer's own grants can refuse these.
    await holder.run("disconnect", peer.name)
    await peer.wait_for([], "peers")
    for name in ("kept", "new"):
        assert not await peer.run("is_free", name)


@pytest.mark.parametrize("versions", BOTH_DIRECTIONS, ids="-".join)
async def test_singleton_moves_to_the_other_version(open_owner, versions):
    first, second = [await open_owner(version) for version in versions]
    await first.run("connect", second.name)
    await first.run("run_singleton")
    await first.wait_for(1, "singleton_starts")
    assert not await second.run("is_singleton_lock_free")

    await second.run("run_singleton")
    await second.wait_for(first.name, "singleton_owner")
    assert await second.run("singleton_starts") == 0

    await first.program.kill()
    await second.wait_for(1, "singleton_starts")
