"""A release's callers reach the owner of a key, and its workers get no call by key."""

import pytest

from barnacle_trio import JobTimeoutError, open_node, remote
from tests.calls.shards.keyed_cluster import TENANTS, key_of, where
from tests.compatibility.releases import MARKS, RELEASES
from tests.support.beam import COOKIE, unique

pytestmark = [*MARKS, pytest.mark.parametrize("release", RELEASES)]

TIMEOUT_SECONDS = 100

PROGRAM = """
import sys, trio
from barnacle_trio import open_node, remote

@remote(name="where")
async def where(tenant: str) -> str:
    return "the release"

async def main(name, cookie, worker=None, key=None):
    async with open_node(name, cookie=cookie) as node, trio.open_nursery() as nursery:
        if worker is None:
            await nursery.start(node.serve, where)
            print("ready")
        else:
            print("ran on", await node.run(where.options(node=worker), key))

trio.run(main, *sys.argv[1:])
"""


async def test_call_of_a_release_is_forwarded(release, run_version, node, nursery):
    async with open_node(unique("owner"), cookie=COOKIE) as owner:
        await node.connect(owner.name)
        for worker in (node, owner):
            await nursery.start(worker.serve, where)
        key = key_of(owner, node)
        while await node.run(where, key) != owner.name:
            pass

        async with run_version(release, PROGRAM, unique("old"), COOKIE, node.name, key) as old:
            assert owner.name in await old.line("ran on", seconds=TIMEOUT_SECONDS)


async def test_worker_of_a_release_gets_no_call_by_key(release, run_version, node):
    @remote(name="where", shards=TENANTS)
    async def keyed(tenant: str) -> str: ...

    name = unique("old")
    async with run_version(release, PROGRAM, name, COOKIE) as old:
        await old.line("ready", seconds=TIMEOUT_SECONDS)
        await node.connect(name)
        assert await node.workers(keyed) == [name]
        with pytest.raises(JobTimeoutError, match="has the shards 'tenants'"):
            await node.run(keyed.options(timeout=1), "acme")
