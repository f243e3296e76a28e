"""The program that has filled the stores in this folder. It stands for a user's, so it stays."""

from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from uuid import UUID

from barnacle_trio import Stored, call_at, call_soon, cancel_timer, remote

LONG_AGO = datetime(2020, 1, 2, 3, 4, 5, 678, tzinfo=UTC)
FAR_AHEAD = datetime(2999, 1, 2, tzinfo=UTC)


class Stage(Enum):
    OPEN = 1
    CLOSED = 2


@dataclass
class Bid:
    bidder: str
    price: Decimal


@dataclass
class Auction:
    ends_at: datetime
    stage: Stage = Stage.OPEN
    bids: list[Bid] = field(default_factory=list)
    bidders: set[str] = field(default_factory=set)
    picture: bytes = b"\x00\xff"
    timer: UUID | None = None


class TooLow(Exception): ...


auctions = Stored("auctions", str, Auction)
ledgers = Stored("ledgers", tuple[str, int], list[str])


@remote(shards=auctions)
async def create(name: str, ends_at: datetime) -> None:
    auctions[name] = Auction(ends_at, timer=call_at(ends_at, close, name))


@remote(shards=auctions, raises=TooLow)
async def bid(name: str, offer: Bid) -> int:
    auction = auctions[name]
    if auction.bids and offer.price <= auction.bids[-1].price:
        raise TooLow(str(auction.bids[-1].price))
    auction.bids.append(offer)
    auction.bidders.add(offer.bidder)
    call_soon(record, (name, 2020), offer, note="bid")
    return len(auction.bids)


@remote(shards=auctions)
async def close(name: str) -> None:
    auctions[name].stage = Stage.CLOSED


@remote(shards=auctions)
async def keep_open(name: str) -> None:
    cancel_timer(auctions[name].timer)


@remote(shards=auctions)
async def delete(name: str) -> str:
    del auctions[name]
    return "deleted"


@remote(shards=ledgers)
async def record(ledger: tuple[str, int], offer: Bid, *, note: str) -> None:
    ledgers.setdefault(ledger, []).append(f"{note} {offer.bidder} {offer.price}")
