"""What the table of functions says about calls that wait for keys. It does not ask the callers."""

from contextlib import suppress

import pytest
import trio

from barnacle_trio import remote
from barnacle_trio._node.node import runtime_of
from tests.calls.shards.keyed_cluster import TENANTS, key_of, open_cluster, where

MORE_SLOTS = "add workers, or raise max_concurrent"


@remote(shards=TENANTS, name="work")
async def work(tenant: str, seconds: float) -> None:
    await trio.sleep(seconds)


@remote(shards=TENANTS, name="work")
async def new_work(tenant: str, seconds: float, *, priority: int = 0) -> None:
    await trio.sleep(seconds)


@remote(shards=TENANTS, max_concurrent=1)
async def narrow(tenant: str, seconds: float) -> None:
    await trio.sleep(seconds)


async def start_workers(cluster, first=(work,), second=None):
    workers = await cluster.worker("a", *first), await cluster.worker("b", *(second or first))
    await trio.sleep(2)
    return workers


def start_call(cluster, caller, function, *args, **kwargs):
    async def call():
        with suppress(TimeoutError):
            await caller.run(function, *args, **kwargs)

    cluster.nursery.start_soon(call)


async def problem(node, name="work", kind="queue"):
    table = await runtime_of(node).function_survey.table()
    [row] = (row for row in table["functions"] if row["name"] == name)
    return next((item["text"] for item in row["problems"] if item["kind"] == kind), None)


@pytest.mark.parametrize("callers", [0, 1, 6])
async def test_busy_key_is_named_and_each_call_counts_once(autojump_clock, callers):
    async with open_cluster() as cluster:
        a, b = await start_workers(cluster)
        key = key_of(a, b)
        nodes = [await cluster.caller(f"caller{number}") for number in range(callers)] or [b]
        for number in range(6):
            start_call(cluster, nodes[number % len(nodes)], work, key, 3)

        await trio.sleep(4.5)
        for node in (a, b):
            assert await problem(node) == (
                "4 calls are waiting, for up to 4.5 s: on a@memory, calls wait for the key "
                f"{key!r}, which is busy with a call of work()"
            )
        assert [busy.key for busy in a.status().shards[0].busy] == [repr(key)]

        await trio.sleep(20)
        assert await problem(b) is None
        assert not a.status().shards[0].busy


async def test_busy_key_that_has_the_only_slot_is_named(autojump_clock):
    async with open_cluster() as cluster:
        a, b = await start_workers(cluster, [narrow])
        caller = await cluster.caller()
        for _ in range(6):
            start_call(cluster, caller, narrow, key_of(a, b), 3)

        await trio.sleep(4.5)
        assert (await problem(b, "narrow")).endswith("which is busy with a call of narrow()")


async def test_current_wait_goes_before_one_that_has_ended(autojump_clock):
    async with open_cluster() as cluster:
        a, b = await start_workers(cluster)
        caller = await cluster.caller()
        for key, seconds in 2 * [(key_of(a, b), 2), (key_of(b, a), 20)]:
            start_call(cluster, caller, work, key, seconds)

        await trio.sleep(10)
        assert f"on b@memory, calls wait for the key {key_of(b, a)!r}" in await problem(a)


async def test_hand_over_is_named(autojump_clock):
    async with open_cluster() as cluster:
        a, b = await start_workers(cluster)
        key = key_of(a, b)
        callers = [await cluster.caller(f"caller{number}") for number in range(2)]
        start_call(cluster, b, work, key, 20)
        await trio.sleep(1)
        cluster.nursery.start_soon(lambda: a.cordon(grace=100))
        await trio.sleep(1)
        for caller in 3 * callers:
            start_call(cluster, caller, work, key, 1)

        await trio.sleep(4.5)
        text = await problem(b)
        assert text.startswith("6 calls are waiting")
        assert text.endswith("which has no owner, because a@memory has not handed it over yet")
        assert [blocker.key for blocker in a.status().shards[0].blockers] == [repr(key)]


@pytest.mark.parametrize("count", [1, 6])
@pytest.mark.parametrize(
    ("old", "cause"),
    [
        (work, "their keys to move to a worker whose version can run them"),
        (where, "the keys of a@memory, which does not serve the function"),
    ],
    ids=["version", "function"],
)
async def test_owner_that_cannot_run_the_calls_is_the_cause(autojump_clock, old, cause, count):
    async with open_cluster() as cluster:
        a, b = await start_workers(cluster, [old], [new_work])
        caller = await cluster.caller()
        for _ in range(count):
            start_call(cluster, caller, new_work, key_of(a, b), 3, priority=1)

        await trio.sleep(4.5)
        text = await problem(b)
        assert text.startswith(f"{count} call")
        assert text.endswith(f" waiting, for up to 4.5 s: calls wait for {cause}")


async def test_calls_that_lack_slots_get_that_advice(autojump_clock):
    async with open_cluster() as cluster:
        a, b = await start_workers(cluster, [narrow])
        caller = await cluster.caller()
        for number in range(6):
            start_call(cluster, caller, narrow, key_of(a, b, skip=number // 2), 3)

        await trio.sleep(4.5)
        assert await problem(b, "narrow") == f"4 calls are waiting, for up to 4.5 s: {MORE_SLOTS}"


async def test_busy_key_does_not_hide_that_another_worker_lacks_slots(autojump_clock):
    async with open_cluster() as cluster:
        a, b = await start_workers(cluster, [narrow])
        caller = await cluster.caller()
        for number in range(4):
            start_call(cluster, caller, narrow, key_of(a, b), 3)
            start_call(cluster, caller, narrow, key_of(b, a, skip=number), 3)

        await trio.sleep(4.5)
        text = await problem(b, "narrow")
        assert f"on a@memory, calls wait for the key {key_of(a, b)!r}" in text
        assert text.endswith(f"; on b@memory, calls wait for slots: {MORE_SLOTS}")


async def test_timeouts_behind_a_key_name_it_and_the_line_of_its_call(autojump_clock):
    async with open_cluster() as cluster:
        a, b = await start_workers(cluster)
        caller = await cluster.caller()
        for _ in range(15):
            start_call(cluster, caller, work.options(timeout=1), key_of(a, b), 100)
            await trio.sleep(1)

        await trio.sleep(10)
        text = await problem(b, kind="timeouts")
        assert "which is busy with a call of work(); at a timeout, a call was in work (" in text
        assert MORE_SLOTS not in text
