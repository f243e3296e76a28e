"""How calls by key reach their owners, wait for their turns, and follow keys that move."""

from tests.calls.shards.keyed_cluster import key_of, open_cluster, where


async def test_call_runs_at_the_owner_of_its_key(autojump_clock):
    async with open_cluster() as cluster:
        a = await cluster.worker("a", where)
        b = await cluster.worker("b", where)
        for caller in (a, b, await cluster.caller()):
            assert await caller.run(where, key_of(a, b)) == a.name
            assert await caller.run(where, tenant=key_of(b, a)) == b.name
