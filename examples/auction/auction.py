"""Wallets and auctions as stored keys. Workers serve this module.

A transaction has one key. So a bid starts at the wallet, and the money travels with it in a planned
call. No crash or timeout can leave money on hold.
"""

from dataclasses import dataclass
from datetime import UTC, datetime

from barnacle_trio import Node, Stored, call_at, call_soon, remote


class NoFunds(Exception): ...


class NoSuchAuction(Exception): ...


@dataclass
class Bid:
    id: str
    user: str
    cents: int


@dataclass
class Auction:
    seller: str
    ends_at: datetime
    is_open: bool = True
    best: Bid | None = None

    def takes(self, cents: int) -> bool:
        return self.is_open and (self.best is None or cents > self.best.cents)


wallets = Stored("wallets", str, int)
auctions = Stored("auctions", str, Auction)


@remote(shards=wallets)
def balance(user: str) -> int:
    return wallets.get(user, 0)


@remote(shards=wallets)
def credit(user: str, cents: int) -> None:
    wallets[user] = wallets.get(user, 0) + cents


@remote(shards=wallets, raises=NoFunds)
def bid(user: str, auction: str, bid_id: str, cents: int) -> None:
    if not 0 < cents <= wallets.get(user, 0):
        raise NoFunds(user)
    wallets[user] -= cents
    call_soon(offer, auction, Bid(bid_id, user, cents))


@remote(shards=auctions)
def create(auction: str, seller: str, ends_at: datetime) -> Auction:
    """Create an auction unless its name is taken, and return the one that has this name."""
    if auction not in auctions:
        auctions[auction] = Auction(seller, ends_at)
        call_at(ends_at, close, auction)
    return auctions[auction]


@remote(shards=auctions)
def offer(auction: str, new: Bid) -> None:
    # A planned call that raises is repeated, so this one refuses a bid by refunding it.
    state = auctions.get(auction)
    loser: Bid | None = new
    # A timer can be late, so the time decides, and not only `is_open`.
    if state and state.takes(new.cents) and datetime.now(UTC) < state.ends_at:
        loser, state.best = state.best, new
    if loser:
        call_soon(credit, loser.user, loser.cents)


@remote(shards=auctions)
def close(auction: str) -> None:
    state = auctions[auction]
    if state.is_open and state.best:
        call_soon(credit, state.seller, state.best.cents)
    state.is_open = False


@remote(shards=auctions, raises=NoSuchAuction)
def delete(auction: str) -> None:
    if auction not in auctions:
        raise NoSuchAuction(auction)
    state = auctions[auction]
    del auctions[auction]  # This also cancels its timer.
    if state.is_open and state.best:
        call_soon(credit, state.best.user, state.best.cents)


async def place(node: Node, auction: str, new: Bid) -> bool:
    """Bid from any node, and return whether the bid leads. It is safe to repeat."""
    once = bid.options(idempotency_key=f"bid {new.id}", retries=2)
    await node.run(once, new.user, auction, new.id, new.cents)

    async with node.stream(auctions.watch, auction) as states:
        async for state in states:  # A planned call has no result, so its effect is the answer.
            if state is None:
                raise NoSuchAuction(auction)
            if not state.takes(new.cents):
                return state.best == new
    raise AssertionError("a watch does not end")
