"""Calls for one stored key that travel together are still one transaction each."""

import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import ProcessDown, remote
from tests.calls.shards.test_convoys import Burst
from tests.calls.stored.bank import BANK, TooPoor, balance, credit, wallets, withdraw


async def start_bank(cluster, *functions):
    worker = await cluster.worker("a", *BANK, *functions)
    caller = await cluster.caller()
    for function in (credit, withdraw, *functions):  # The worker sees that these calls are short.
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(caller.run, function, "other", 0)
    await trio.sleep(1)
    return caller, Burst(cluster, caller, worker)


async def test_each_call_sees_the_save_before_it(memory_cluster, autojump_clock):
    caller, burst = await start_bank(memory_cluster)
    await burst.start("acme", [credit, credit, credit, withdraw, withdraw, credit])
    await burst.hop(4)
    assert burst.failed() == burst.failed(TooPoor) == [4]
    assert [burst.outcomes[number] for number in (0, 1, 2, 3, 5)] == [0, 1, 3, 0, 5]

    await burst.finish()
    await memory_cluster.stop(memory_cluster.workers[0])
    await memory_cluster.worker("b", *BANK, peers=[caller])
    assert await caller.run(balance, "acme") == 5


async def test_conflict_fails_only_its_own_call(memory_cluster, autojump_clock):
    is_waiting, may_return = trio.Event(), trio.Event()

    @remote(shards=wallets, name="credit_slowly")
    async def credit_slowly(owner: str, cents: int) -> int:
        if cents:
            is_waiting.set()
            await may_return.wait()
        return await credit(owner, cents)

    second_owner = await memory_cluster.node("b", served=BANK)
    caller, burst = await start_bank(memory_cluster, credit_slowly)
    await burst.start("acme", [credit, credit, credit_slowly, credit, credit])
    await burst.hop(3)
    await is_waiting.wait()
    await second_owner.run(credit, "acme", 100)
    may_return.set()
    await wait_all_tasks_blocked()

    await burst.finish()
    assert burst.failed() == burst.failed(ProcessDown) == [2]
    assert (burst.outcomes[3], burst.outcomes[4]) == (104, 108)
    assert await caller.run(balance, "acme") == 108
