"""What type checkers must infer of stored keys. Each line with "error" must be reported."""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import assert_type
from uuid import UUID

from barnacle_trio import Node, Stored, call_at, call_later, call_soon, cancel_timer, remote
from barnacle_trio.testing import open_client


@dataclass
class Auction:
    bids: list[int]


wallets = Stored("wallets", str, int)
auctions = Stored("auctions", tuple[str, int], Auction)
assert_type(wallets, Stored[str, int])
assert_type(auctions, Stored[tuple[str, int], Auction])


@remote(shards=wallets)
def deposit(owner: str, cents: int) -> int:
    assert_type(wallets[owner], int)
    assert_type(wallets.get(owner), int | None)
    assert_type(wallets.get(owner, 0), int)
    assert_type(owner in wallets, bool)
    wallets[owner] = cents
    del wallets[owner]

    wallets[owner] = "many"  # error
    wallets[7] = cents  # error
    del wallets[7]  # error
    wallets.get(7)  # error
    wallets.setdefault(owner, "many")  # error
    _ = 7 in wallets  # error
    return wallets.get(owner)  # error


@remote(shards=wallets)  # error
def by_number(owner: int) -> None:
    raise NotImplementedError


@remote(shards=auctions)
async def close(lot: tuple[str, int]) -> None:
    assert_type(auctions.setdefault(lot, Auction([])).bids, list[int])
    auctions[lot].bids.append("many")  # error

    call_soon(deposit, "acme", cents=5)
    call_soon(deposit, "acme", "many")  # error
    call_soon(deposit, "acme")  # error
    call_soon(len, "acme")  # error

    timer = call_at(datetime.now(UTC), close, lot)
    assert_type(timer, UUID)
    assert_type(call_later(60, close, lot), UUID)
    cancel_timer(timer)
    call_at(60, close, lot)  # error
    call_at(datetime.now(UTC), close, "lamp")  # error
    call_later(datetime.now(UTC), close, lot)  # error
    cancel_timer("lamp")  # error


async def main(node: Node) -> None:
    assert_type(await node.run(deposit.options(idempotency_key="once"), "acme", 5), int)
    deposit.options(idempotency_key=7)  # error
    async with node.stream(auctions.watch, ("lamp", 1)) as states:
        assert_type(await anext(states), Auction | None)
    async with node.stream(wallets.scan) as rows:
        assert_type(await anext(rows), tuple[str, int])
    node.stream(wallets.watch, 7)  # error
    node.stream(wallets.scan, "acme")  # error


def blocking_main() -> None:
    with open_client(deposit) as client:
        client.wait_for_planned_calls(timeout=10)
        with client.stream(wallets.watch, "acme") as states:
            assert_type(next(states), int | None)
        with client.stream(wallets.scan) as rows:
            assert_type(dict(rows), dict[str, int])
