"""Each call for a stored key is a transaction."""

from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import pytest
import trio

from barnacle_trio import (
    ConversionError,
    ProcessDown,
    RemoteError,
    Shards,
    Stored,
    current_node,
    remote,
)
from tests.calls.stored.bank import (
    BANK,
    TooPoor,
    balance,
    close,
    credit,
    deposit,
    wallets,
    withdraw,
)


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)
    tags: set[str] = field(default_factory=set)


carts = Stored("carts", str, Cart)


@remote(shards=carts)
def add(cart: str, item: str) -> Cart:
    carts.setdefault(cart, Cart()).items.append(item)
    return carts[cart]


@remote(shards=carts)
def add_tags(cart: str, tags: set[str]) -> int:
    carts.setdefault(cart, Cart()).tags |= tags
    return len(carts[cart].tags)


async def versions(store):
    return await store.execute("SELECT key, version FROM barnacle_states ORDER BY key")


async def test_changes_outlive_all_workers(cluster):
    first = await cluster.worker("first", *BANK, add)
    assert await first.run(deposit, "acme", 500) == 500
    await first.run(add, "acme", "lamp")
    await first.run(add, "acme", "bulb")
    await cluster.stop(first)

    second = await cluster.worker("second", *BANK, add)
    assert await second.run(withdraw, "acme", 100) == 400
    assert await second.run(add, "acme", "shade") == Cart(["lamp", "bulb", "shade"])
    await second.run(close, "acme")
    assert await second.run(balance, "acme") is None


async def test_function_that_raises_changes_nothing(cluster):
    node = await cluster.worker("worker", *BANK)
    await node.run(deposit, "acme", 5)
    with pytest.raises(TooPoor):
        await node.run(withdraw, "acme", 6)
    with pytest.raises(RemoteError, match="KeyError"):
        await node.run(close, "nobody")
    assert await node.run(balance, "acme") == 5


async def test_result_that_cannot_be_converted_changes_nothing(cluster):
    @remote(shards=wallets)
    def wrong(owner: str) -> int:
        wallets[owner] = 1
        return "one"

    node = await cluster.worker("worker", wrong, balance)
    with pytest.raises(RemoteError, match="result: expected int"):
        await node.run(wrong, "acme")
    assert await node.run(balance, "acme") is None


async def test_concurrent_calls_add_up(cluster):
    @remote(shards=wallets)
    def count(owner: str) -> int:
        return deposit(owner, 1)

    await cluster.worker("a", count, balance)
    await cluster.worker("b", count, balance)
    caller = await cluster.caller()
    owners = [f"owner {number % 10}" for number in range(200)]
    async with caller.run_many(count, owners) as jobs:
        results = sorted([(job.argument, job.result) async for job in jobs])
    assert results == sorted((owner, n) for owner in set(owners) for n in range(1, 21))


@pytest.mark.parametrize(
    "call", [(balance, "acme"), (deposit, "acme", 1), (withdraw, "acme", 50), (close, "acme")]
)
async def test_second_owner_gives_no_answer_from_an_old_state(cluster, call):
    one = await cluster.worker("one", *BANK)
    other = await cluster.worker("other", *BANK, peers=())
    await one.run(deposit, "acme", 10)
    assert await other.run(deposit, "acme", 100) == 110

    with pytest.raises(ProcessDown, match="another owner has changed the key"):
        await one.run(*call)
    assert await one.run(balance, "acme") == 110


async def test_two_owners_lose_and_double_nothing_with_retries(cluster):
    nodes = [await cluster.worker(name, *BANK, peers=()) for name in ("one", "other")]
    results = []

    async def pay(node):
        for _ in range(25):
            results.append(await node.run(deposit.options(retries=1), "acme", 1))

    async with trio.open_nursery() as nursery:
        for node in nodes * 2:
            nursery.start_soon(pay, node)
    assert sorted(results) == list(range(1, 101))


async def test_read_writes_nothing_even_with_retries_or_a_set(cluster, store):
    tags = [f"tag {number}" for number in range(50)]
    node = await cluster.worker("worker", add_tags)
    await node.run(add_tags, "acme", set(tags))
    before = await versions(store)

    @remote(shards=carts)
    def reorder(cart: str) -> None:
        grown = {*range(1000), *reversed(tags)}  # A larger table has another order.
        grown.difference_update(range(1000))
        assert list(grown) != list(carts[cart].tags)
        carts[cart].tags = grown

    await cluster.nursery.start(node.serve, reorder)
    await node.run(reorder.options(retries=3), "acme")
    assert await versions(store) == before
    assert await store.execute("SELECT count(*) FROM barnacle_receipts") == [(0,)]


# -- idempotency keys ------------------------------------------------------------------------------


async def test_repeat_gets_the_first_result_even_after_del(cluster):
    node = await cluster.worker("worker", *BANK)
    once = deposit.options(idempotency_key="request 1")
    assert await node.run(once, "acme", 5) == 5
    assert await node.run(once, "acme", cents=5) == 5
    await node.run(close, "acme")
    assert await node.run(once, owner="acme", cents=5) == 5
    assert await node.run(balance, "acme") is None
    assert await node.run(once, "another", 7) == 7


async def test_repeat_gets_the_listed_exception(cluster):
    node = await cluster.worker("worker", *BANK)
    once = withdraw.options(idempotency_key="request 1")
    with pytest.raises(TooPoor):
        await node.run(once, "acme", 5)
    await node.run(deposit, "acme", 100)
    with pytest.raises(TooPoor, match="acme"):
        await node.run(once, "acme", 5)
    assert await node.run(balance, "acme") == 100


async def test_repeat_runs_after_an_exception_that_is_not_listed(cluster):
    node = await cluster.worker("worker", *BANK)
    once = close.options(idempotency_key="request 1")
    with pytest.raises(RemoteError, match="KeyError"):
        await node.run(once, "acme")
    await node.run(deposit, "acme", 100)
    await node.run(once, "acme")
    assert await node.run(balance, "acme") is None


async def test_repeat_with_a_reordered_set_is_the_same_call(cluster):
    node = await cluster.worker("worker", add_tags)
    once = add_tags.options(idempotency_key="request 1")
    tags = {f"tag {number}" for number in range(50)}
    reordered = {*range(1000), *tags}
    reordered.difference_update(range(1000))
    await node.run(once, "acme", tags)
    await node.run(add_tags, "acme", {"more"})
    assert await node.run(once, "acme", reordered) == 50


async def test_idempotency_key_of_another_call_is_refused(cluster):
    node = await cluster.worker("worker", *BANK)
    await node.run(deposit.options(idempotency_key="request 1"), "acme", 5)
    for function, cents in ((deposit, 6), (credit, 5)):
        with pytest.raises(RemoteError, match="another function or other arguments"):
            await node.run(function.options(idempotency_key="request 1"), "acme", cents)
    assert await node.run(balance, "acme") == 5


async def test_awkward_input_fails_no_other_call(cluster):
    node = await cluster.worker("worker", *BANK, add)
    owners = ["a\0b", "'; DROP TABLE barnacle_states; --", "?1 $1 %s", "ü" * 500, ""]

    async def pay(owner):
        assert await node.run(deposit.options(idempotency_key=owner + "k" * 4096), owner, 1) == 1

    async def overfill():
        with pytest.raises(RemoteError, match=r"carts\['big'\]: .* 256 KiB: split it among"):
            await node.run(add, "big", "x" * 256 * 1024)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(overfill)
        for owner in owners:
            nursery.start_soon(pay, owner)
    async with node.stream(wallets.scan) as rows:
        assert {owner: cents async for owner, cents in rows} == dict.fromkeys(owners, 1)
    assert await node.run(add, "big", "small") == Cart(["small"])


async def test_result_too_large_for_a_receipt_changes_nothing(cluster):
    @remote(shards=wallets)
    def verbose(owner: str) -> bytes:
        wallets[owner] = 1
        return bytes(300_000)

    node = await cluster.worker("worker", verbose, balance)
    with pytest.raises(RemoteError, match="nothing has changed"):
        await node.run(verbose.options(idempotency_key="request 1"), "acme")
    assert await node.run(balance, "acme") is None


# -- what a function may do ------------------------------------------------------------------------


@pytest.mark.parametrize("is_direct", [True, False])
async def test_nested_write_fails_and_changes_neither_key(cluster, is_direct):
    @remote
    async def ordinary(owner: str) -> None:
        await current_node().run(deposit, owner, 1)

    @remote(shards=wallets)
    async def pay(owner: str, to: str) -> None:
        wallets[owner] -= 1
        assert await current_node().run(balance, to) == 20
        await current_node().run(*((deposit, to, 1) if is_direct else (ordinary, to)))

    node = await cluster.worker("worker", *BANK, ordinary, pay)
    await node.run(deposit, "acme", 10)
    await node.run(deposit, "other", 20)
    with pytest.raises(RemoteError, match="call_soon"):
        await node.run(pay, "acme", "other")
    assert [await node.run(balance, owner) for owner in ("acme", "other")] == [10, 20]


async def test_nested_write_through_a_batch_fails(memory_cluster, autojump_clock):
    @remote
    async def reward(owner: str) -> None: ...

    async def reward_all(owners):
        await trio.sleep(1)
        if len(owners) > 1:
            await current_node().run(credit, "bonus", 1)
        return [None] * len(owners)

    @remote(shards=wallets)
    async def pay(owner: str) -> str:
        try:
            await current_node().run(reward, owner)
        except RemoteError as error:
            return error.message
        return ""

    node = await memory_cluster.worker("worker", *BANK, pay, reward.implement(reward_all, batch=8))
    async with node.run_many(pay, "abcdef") as jobs:
        assert any(["call_soon" in job.result async for job in jobs])
    assert await node.run(balance, "bonus") is None


@pytest.mark.parametrize("is_direct", [True, False])
async def test_task_that_outlives_a_transaction_can_change_nothing(
    memory_cluster, autojump_clock, is_direct
):
    done = trio.Event()

    async def later(node):
        await trio.sleep(1)
        with pytest.raises(RuntimeError, match="only during a call"):
            wallets["acme"] = 99
        with pytest.raises(RemoteError, match="call_soon"):
            await node.run(credit, "other", 1)
        done.set()

    @remote
    async def start() -> None:
        memory_cluster.nursery.start_soon(later, current_node())

    @remote(shards=wallets)
    async def spawn(owner: str) -> None:
        await (start() if is_direct else current_node().run(start))

    node = await memory_cluster.worker("worker", *BANK, start, spawn)
    await node.run(spawn, "acme")
    await done.wait()
    assert [await node.run(balance, owner) for owner in ("acme", "other")] == [None, None]


async def test_task_of_a_key_that_a_transaction_has_opened_may_write(
    memory_cluster, autojump_clock
):
    meters, flushed = Shards("meters", str), trio.Event()

    async def flush(node):
        await trio.sleep(1)
        await node.run(credit, "other", 1)
        flushed.set()

    @asynccontextmanager
    async def open_meter(meter):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(flush, current_node())
            yield

    @remote(shards=meters)
    async def tick(meter: str) -> None:
        pass

    @remote(shards=wallets)
    async def pay(owner: str) -> None:
        await current_node().run(tick, "meter")

    node = await memory_cluster.worker("worker", *BANK, pay, tick, meters.implement(open_meter))
    await node.run(pay, "acme")
    await flushed.wait()
    assert await node.run(balance, "other") == 1


async def test_other_key_is_refused(memory_cluster, autojump_clock):
    @remote(shards=wallets)
    async def peek(owner: str, how: str) -> bool:
        return "other" in wallets if how == "key" else owner in carts

    node = await memory_cluster.worker("worker", peek)
    for how in ("key", "stored"):
        with pytest.raises(RemoteError, match="a transaction has only one"):
            await node.run(peek, "acme", how)


async def test_cancelled_function_changes_nothing(memory_cluster, autojump_clock):
    @remote(shards=wallets)
    async def hang(owner: str) -> None:
        wallets[owner] = 99
        with trio.CancelScope(shield=True):  # It returns despite its cancellation.
            await trio.sleep(100)

    node = await memory_cluster.worker("worker", hang, balance)
    with pytest.raises(TimeoutError):
        await node.run(hang.options(timeout=1), "acme")
    assert await node.run(balance, "acme") is None


async def test_key_that_is_too_large_is_refused_at_the_caller(memory_cluster, autojump_clock):
    node = await memory_cluster.worker("worker", balance)
    with pytest.raises(ConversionError, match="at most 1024 bytes"):
        await node.run(balance, "x" * 2000)
