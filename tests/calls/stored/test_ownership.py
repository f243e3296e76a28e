"""Who serves a stored key. Two owners do no harm, so nothing waits for the rule for partitions."""

import logging
from itertools import product

import pytest
import trio

from barnacle_trio import ProcessDown, Shards, current_node, remote
from barnacle_trio._calls.stored.databases.interface import StoreError
from barnacle_trio._node.node import runtime_of
from tests.calls.stored.bank import BANK, balance, credit, wallets
from tests.calls.stored.stores import create_store

OWNERS = [f"owner {number}" for number in range(40)]


@remote(shards=wallets)
async def slow_credit(owner: str, seconds: float) -> int:
    cents = wallets.get(owner, 0)
    await trio.sleep(seconds)
    wallets[owner] = cents + 1
    return cents + 1


@remote(shards=wallets)
async def where(owner: str) -> str:
    return str(current_node().name)


SERVED = (*BANK, slow_credit, where)


async def call_all(node, function, *args):
    results = {}

    async def call(owner):
        results[owner] = await node.run(function, owner, *args)

    async with trio.open_nursery() as nursery:
        for owner in OWNERS:
            nursery.start_soon(call, owner)
    return set(results.values())


async def test_deployment_causes_no_conflict(memory_cluster, autojump_clock):
    cluster = memory_cluster
    old = [await cluster.worker(name, *SERVED) for name in ("old1", "old2")]
    callers = [await cluster.caller(name) for name in ("caller1", "caller2")]
    results, is_done = [], False

    async def keep_calling(caller, owner):
        while not is_done:
            results.append((owner, await caller.run(slow_credit, owner, 0.3)))

    async with trio.open_nursery() as nursery:
        for caller, owner in product(callers, OWNERS[:8]):
            nursery.start_soon(keep_calling, caller, owner)
        for number, leaving in enumerate(old):
            await trio.sleep(1.1)
            new = await cluster.worker(f"new{number}", *SERVED)
            for caller in callers:
                await caller.connect(new.name)
            await trio.sleep(1.1)
            await leaving.drain(5)
            cluster.workers.remove(leaving)
        is_done = True

    for owner in OWNERS[:8]:
        counts = sorted(count for name, count in results if name == owner)
        assert counts == list(range(1, len(counts) + 1))


async def test_key_that_returns_is_not_answered_from_the_cache(memory_cluster, autojump_clock):
    first = await memory_cluster.worker("first", *SERVED)
    await call_all(first, credit, 1)
    second = await memory_cluster.worker("second", *SERVED)
    await memory_cluster.settle(wallets)
    await call_all(first, credit, 1)
    await memory_cluster.stop(second)
    assert await call_all(first, credit, 1) == {3}


@pytest.mark.parametrize(("count", "survivor"), [(2, 0), (2, 1), (5, 4)])
async def test_keys_answer_within_11_seconds_of_a_silent_loss(
    memory_cluster, autojump_clock, count, survivor
):
    workers = [await memory_cluster.worker(f"worker{n}", *SERVED) for n in range(count)]
    await memory_cluster.settle(wallets)
    node = workers.pop(survivor)
    await call_all(node, credit, 1)
    for lost in workers:
        memory_cluster.network.cut(node.name, lost.name)
    with trio.fail_after(11):
        assert await call_all(node, credit.options(retries=1), 1) == {2}


async def test_owners_that_meet_cancel_nothing_and_forget_their_caches(
    memory_cluster, autojump_clock
):
    one = await memory_cluster.worker("one", *SERVED)
    await call_all(one, credit, 1)
    other = await memory_cluster.worker("other", *SERVED, peers=())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call_all, other, slow_credit, 5)
        await trio.sleep(1)
        await one.connect(other.name)
    await memory_cluster.settle(wallets)
    assert await call_all(one, credit, 1) == {3}
    assert await call_all(one, where) == {one.name, other.name}


async def test_retry_after_a_lost_reply_is_applied_once(memory_cluster, autojump_clock):
    one = await memory_cluster.worker("one", *SERVED)
    other = await memory_cluster.worker("other", *SERVED)
    caller = await memory_cluster.caller()
    await memory_cluster.settle(wallets)

    async def cut_soon():
        await trio.sleep(0.5)
        for node in (caller, other):
            memory_cluster.network.cut(one.name, node.name)

    memory_cluster.nursery.start_soon(cut_soon)
    assert await call_all(caller, slow_credit.options(retries=1), 1) == {1}
    assert await call_all(caller, balance) == {1}


async def test_first_attempt_that_a_retry_has_overtaken_is_refused(memory_cluster, autojump_clock):
    one = await memory_cluster.worker("one", *SERVED)
    caller = await memory_cluster.caller()
    await caller.run(credit, "acme", 10)
    other = await memory_cluster.worker("other", *SERVED, peers=())

    memory_cluster.network.cut(caller.name, one.name)  # The first attempt stays on its way.

    async def reach_other():
        await trio.sleep(20)
        await caller.connect(other.name)

    memory_cluster.nursery.start_soon(reach_other)
    assert await caller.run(credit.options(retries=1), "acme", 1) == 11
    assert await one.run(balance.options(retries=1), "acme") == 11  # It has the new version now.
    memory_cluster.network.heal(caller.name, one.name)
    await trio.sleep(5)
    assert await other.run(balance.options(retries=1), "acme") == 11


async def test_drain_cancels_a_call_after_its_grace(memory_cluster, autojump_clock):
    one = await memory_cluster.worker("one", *SERVED)
    caller = await memory_cluster.caller()

    async def drain_soon():
        await trio.sleep(1)
        await one.drain(2)

    memory_cluster.nursery.start_soon(drain_soon)
    with pytest.raises(ProcessDown):
        await caller.run(slow_credit, "acme", 100)
    other = await memory_cluster.worker("other", *SERVED, peers=())
    assert await other.run(balance, "acme") is None


async def until_refused(node):
    grants = runtime_of(node).stored.served["wallets"].grants
    while grants.refusal is None:
        await grants.changed.wait()


@pytest.mark.parametrize("is_connected_first", [True, False])
async def test_worker_with_another_store_takes_nothing(
    cluster, tmp_path, caplog, is_connected_first
):
    right = await cluster.worker("right", *SERVED)
    await right.run(credit, "acme", 1)
    url = await create_store(f"sqlite:{tmp_path / 'other.db'}")
    wrong = await cluster.worker("a", *SERVED, store=url, peers=[right] * is_connected_first)
    if not is_connected_first:
        await cluster.settle(wallets, wrong)
        await wrong.connect(right.name)
    await until_refused(wrong)
    await cluster.settle(wallets, right)

    assert await call_all(wrong, where) == {right.name}
    for _ in range(5):
        async with wrong.stream(wallets.scan) as rows:
            assert [row async for row in rows] == [("acme", 1)]
    (error,) = [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]
    assert "a@memory takes no keys of 'wallets', because right@memory has another store" in error


@pytest.mark.parametrize(("host", "is_refused"), [("elsewhere", True), ("127.0.0.1", False)])
async def test_file_serves_one_host(memory_cluster, sqlite_store, caplog, host, is_refused):
    await memory_cluster.worker("one@localhost", *SERVED, store=sqlite_store.url)
    await memory_cluster.settle(wallets)
    other = await memory_cluster.worker(f"other@{host}", *SERVED, store=sqlite_store.url)
    if is_refused:
        await until_refused(other)
        assert "SQLite serves one machine" in caplog.text
    else:
        await memory_cluster.settle(wallets)
        assert len(await call_all(other, where)) == 2


async def test_worker_waits_for_plain_shards_of_the_same_name(
    memory_cluster, autojump_clock, caplog
):
    @remote(shards=Shards("wallets", str), name="where")
    async def old_where(owner: str) -> str:
        return "old"

    old = await memory_cluster.worker("old", old_where)
    assert await call_all(old, old_where) == {"old"}
    new = await memory_cluster.worker("new", *SERVED)
    await until_refused(new)
    assert "serves them as Shards" in caplog.text
    assert await call_all(new, where) == {"old"}

    await old.drain(5)
    assert await call_all(new, where) == {new.name}


async def test_worker_that_alone_has_lost_the_database_steps_back(
    memory_cluster, autojump_clock, monkeypatch
):
    good = await memory_cluster.worker("good", *SERVED)
    cut_off = await memory_cluster.worker("cut_off", *SERVED)
    await memory_cluster.settle(wallets)

    async def refuse():
        raise StoreError("connection refused")

    with monkeypatch.context() as patch:
        for link in runtime_of(cut_off).stored.store._links:
            link.close()
            patch.setattr(link, "_connect", refuse)
        with trio.fail_after(30):
            assert await call_all(good, credit.options(retries=1), 1) == {1}

    await call_all(good, credit, 1)
    await memory_cluster.settle(wallets)
    assert await call_all(good, where) == {good.name, cut_off.name}
