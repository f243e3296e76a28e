"""The streams `watch` and `scan`."""

import pytest
import trio

from barnacle_trio import RemoteError, remote
from barnacle_trio._calls.stored import watchers
from barnacle_trio._calls.stored.databases.interface import NO_ROW, Change
from barnacle_trio._calls.stored.databases.sqlite import SqliteConnection
from barnacle_trio._node.node import runtime_of
from barnacle_trio.etf import encode
from tests.calls.stored.bank import BANK, TooPoor, close, credit, wallets, withdraw


async def test_watcher_sees_only_saved_states(cluster):
    await cluster.worker("worker", *BANK)
    caller = await cluster.caller()
    async with caller.stream(wallets.watch, "acme") as states:
        assert await anext(states) is None
        await caller.run(credit, "acme", 5)
        assert await anext(states) == 5
        with pytest.raises(TooPoor):
            await caller.run(withdraw.options(idempotency_key="once"), "acme", 6)
        await caller.run(close, "acme")
        assert await anext(states) is None


async def test_watcher_sees_the_saves_of_another_owner(cluster):
    one = await cluster.worker("one", *BANK)
    other = await cluster.worker("other", *BANK, peers=())
    async with one.stream(wallets.watch, "acme") as states:
        assert await anext(states) is None
        await other.run(credit, "acme", 5)
        assert await anext(states) == 5


async def test_slow_watcher_skips_to_the_latest_state(memory_cluster, autojump_clock):
    await memory_cluster.worker("worker", *BANK)
    caller = await memory_cluster.caller()
    async with caller.stream(wallets.watch, "acme") as states:
        assert await anext(states) is None
        for total in (20, 40, 60):
            for _ in range(20):
                await caller.run(credit, "acme", 1)
                await trio.sleep(0.01)
            assert await anext(states) == total


@pytest.mark.parametrize("count", [20, pytest.param(1000, marks=pytest.mark.slow)])
async def test_watchers_follow_a_deployment_and_a_crash(memory_cluster, autojump_clock, count):
    cluster = memory_cluster
    first = await cluster.worker("first", *BANK)
    caller = await cluster.caller()

    async def watch(owner, *, task_status):
        async with caller.stream(wallets.watch, owner) as states:
            seen = [await anext(states) or 0]
            task_status.started()
            while seen[-1] < 4:
                seen.append(await anext(states))
        assert seen == sorted(set(seen))

    async def credit_all():
        for number in range(5):
            await caller.run(credit.options(retries=1), f"owner {number}", 1)

    async with trio.open_nursery() as nursery:
        for number in range(count):
            await nursery.start(watch, f"owner {number % 5}")
        await credit_all()
        second = await cluster.worker("second", *BANK)
        await caller.connect(second.name)
        await credit_all()
        await first.drain(5)
        await credit_all()
        third = await cluster.worker("third", *BANK, peers=[second, caller])
        for node in (third, caller):
            cluster.network.cut(second.name, node.name)
        await credit_all()

    await trio.sleep(1)
    assert runtime_of(third).stored.served["wallets"].watchers.count == 0


async def test_watchers_have_a_limit_and_take_no_slot(memory_cluster, monkeypatch):
    monkeypatch.setattr(watchers, "MAX_WATCHERS", 1)
    node = await memory_cluster.worker("worker", credit.implement(credit, max_concurrent=1))
    async with node.stream(wallets.watch, "acme") as states:
        await anext(states)
        assert await node.run(credit, "acme", 1) == 1
        async with node.stream(wallets.watch, "acme") as refused:
            with pytest.raises(RemoteError, match="which is the limit"):
                await anext(refused)


@pytest.mark.parametrize("limit", ["FIRST_PAGE_ROWS", "MAX_PAGE_BYTES"])
async def test_scan_reads_all_pages_and_no_deleted_key(cluster, monkeypatch, limit):
    monkeypatch.setattr(watchers, limit, 7)

    @remote(shards=wallets)
    async def open_wallet(owner: str) -> None:
        wallets[owner] = int(owner)

    await cluster.worker("worker", open_wallet, close)
    caller = await cluster.caller()
    async with caller.run_many(open_wallet, map(str, range(30))) as jobs:
        assert [job.result async for job in jobs] == [None] * 30
    await caller.run(close, "0")
    async with caller.stream(wallets.scan) as rows:
        assert sorted([row async for row in rows]) == sorted((str(n), n) for n in range(1, 30))


@pytest.mark.parametrize(
    ("key_count", "pages"),
    [(0, [0]), (99, [99]), (100, [100, 0]), (4200, [100, 400, 1600, 2000, 100])],
)
async def test_scan_needs_few_round_trips(memory_cluster, monkeypatch, key_count, pages):
    scan, sizes = SqliteConnection.scan, []

    async def record_size(*arguments):
        rows = await scan(*arguments)
        sizes.append(len(rows))
        return rows

    monkeypatch.setattr(SqliteConnection, "scan", record_size)
    node = await memory_cluster.worker("worker", *BANK)
    connection = await runtime_of(node).stored.store.database.connect()
    keys = [wallets._keys.locate(str(number))[1] for number in range(key_count)]
    await connection.save([Change("wallets", key, NO_ROW, 1, encode(5)) for key in keys])

    async with node.stream(wallets.scan) as rows:
        assert sum([cents async for _owner, cents in rows]) == 5 * key_count
    assert sizes == pages
