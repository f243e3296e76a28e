"""A function that raises changes nothing, even if a transaction calls it and catches that."""

from contextlib import suppress
from functools import wraps

import pytest
import trio

from barnacle_trio import RemoteError, Stored, call_later, call_soon, cancel_timer, remote
from tests.calls.stored.bank import BANK, TooPoor, balance, credit, withdraw

# It equals the bank's, but does not claim the names of these tests' functions in that one.
wallets = Stored("wallets", str, int)
carts = Stored("carts", str, list[str])


class Full(Exception): ...


@remote(shards=carts)
def add(cart: str, item: str, capacity: int = 2) -> None:
    carts.setdefault(cart, []).append(item)
    if len(carts[cart]) > capacity:
        raise Full(cart)


@remote(shards=carts)
async def items(cart: str) -> list[str] | None:
    return carts.get(cart)


@pytest.mark.parametrize("fee", [0, 1])
async def test_caught_exception_undoes_only_the_inner_function(memory_cluster, fee):
    @remote(shards=wallets)
    async def pay(owner: str) -> int:
        if fee:
            await withdraw(owner, fee)
        with suppress(TooPoor):
            await withdraw(owner, 100)
        return await withdraw(owner, 2)

    node = await memory_cluster.worker("worker", *BANK, pay)
    await node.run(credit, "acme", 10)
    assert await node.run(pay, "acme") == await node.run(balance, "acme") == 8 - fee


async def test_plans_and_deletion_are_undone_too(memory_cluster, autojump_clock):
    @remote(shards=wallets)
    async def wreck(owner: str, timer: object) -> None:
        cancel_timer(timer)
        call_soon(credit, "other", 100)
        del wallets[owner]
        await trio.sleep_forever()

    @remote(shards=wallets)
    async def start(owner: str) -> None:
        timers.append(call_later(60, credit, owner, 1))
        with trio.move_on_after(1):
            await wreck(owner, timers[0])

    timers = []
    node = await memory_cluster.worker("worker", *BANK, start)
    await node.run(credit, "acme", 10)
    await node.run(start, "acme")
    await node.run(start, "acme")  # The first timer is saved by now.
    await trio.sleep(100)
    assert [await node.run(balance, owner) for owner in ("acme", "other")] == [12, None]


async def test_plain_wrapper_of_an_async_function_is_undone(memory_cluster):
    def logged(function):
        return wraps(function)(lambda *args: function(*args))

    @remote(shards=wallets)
    @logged
    async def rob(owner: str) -> None:
        wallets[owner] = 0
        raise TooPoor(owner)

    @remote(shards=wallets)
    async def attempt(owner: str) -> None:
        with suppress(TooPoor):
            await rob(owner)

    node = await memory_cluster.worker("worker", balance, attempt)
    await node.run(attempt, "acme")
    assert await node.run(balance, "acme") is None


async def test_change_in_place_is_undone_if_the_caller_cannot_have_the_state(memory_cluster):
    @remote(shards=carts)
    def try_to_add(cart: str, capacity: int) -> None:
        with suppress(Full):
            add(cart, "lamp", capacity)

    node = await memory_cluster.worker("worker", items, try_to_add)
    await node.run(try_to_add, "acme", 0)
    assert await node.run(items, "acme") is None
    for _ in range(2):
        await node.run(try_to_add, "acme", 1)
    assert await node.run(items, "acme") == ["lamp"]


async def test_change_in_place_that_cannot_be_undone_fails_the_call(memory_cluster):
    @remote(shards=carts)
    def fill(cart: str) -> None:
        carts[cart].append("bulb")
        with suppress(Full):
            add(cart, "shade")

    @remote(shards=carts)
    def fill_and_fail(cart: str) -> None:
        fill(cart)
        raise Full(cart)

    @remote(shards=carts)
    def recover(cart: str) -> None:
        with suppress(Full):
            fill_and_fail(cart)
        add(cart, "cord")

    node = await memory_cluster.worker("worker", add, items, fill, recover)
    await node.run(add, "acme", "lamp")
    with pytest.raises(RemoteError, match=r"add\(\) has raised .* check before it changes"):
        await node.run(fill, "acme")
    assert await node.run(items, "acme") == ["lamp"]

    await node.run(recover, "acme")  # An outer call can still be undone.
    assert await node.run(items, "acme") == ["lamp", "cord"]


async def test_caller_keeps_its_state_if_the_inner_function_has_not_changed_that(memory_cluster):
    @remote(shards=carts)
    async def replace(cart: str) -> None:
        carts[cart] = ["nothing"]
        raise Full(cart)

    @remote(shards=carts)
    async def fill(cart: str) -> None:
        mine = carts.setdefault(cart, ["lamp"])
        with suppress(Full):
            await replace(cart)
        mine.append("bulb")

    node = await memory_cluster.worker("worker", items, fill)
    await node.run(fill, "acme")
    assert await node.run(items, "acme") == ["lamp", "bulb"]


@pytest.mark.parametrize("cents", [0, 5])
async def test_change_of_another_task_is_never_undone(memory_cluster, autojump_clock, cents):
    @remote(shards=wallets)
    async def hang(owner: str) -> None:
        await trio.sleep_forever()

    @remote(shards=wallets)
    async def race(owner: str) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(hang, owner)
            await trio.sleep(1)
            wallets[owner] += cents
            nursery.cancel_scope.cancel()

    node = await memory_cluster.worker("worker", *BANK, race)
    await node.run(credit, "acme", 10)
    if cents:
        with pytest.raises(RemoteError, match=r"hang\(\) has raised .* one at a time"):
            await node.run(race, "acme")
    else:
        await node.run(race, "acme")
    assert await node.run(balance, "acme") == 10
