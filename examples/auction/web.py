"""The auction's web front end. It keeps no state, so you can run any number of these."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Annotated

from fastapi import Depends, FastAPI, Path, Query, Request
from fastapi.responses import JSONResponse
from fastapi.sse import EventSourceResponse

from barnacle_trio import Node, ProcessDown, aio, local_epmd
from .auction import Auction, Bid, NoFunds, NoSuchAuction, auctions, balance, create, credit, place

TIMEOUT = 15  # seconds; enough for another worker to take over from a frozen one


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    async with aio.open_client_node(local_epmd()) as node:
        yield {"node": node}


async def get_node(request: Request) -> Node:
    node: Node = request.state.node
    return node


app = FastAPI(lifespan=lifespan)

Client = Annotated[Node, Depends(get_node)]
Name = Annotated[str, Path(max_length=100)]
User = Annotated[str, Query(min_length=1, max_length=100)]
Positive = Annotated[int, Query(gt=0, le=10**9)]


@app.put("/wallets/{user}/deposits/{deposit_id}", status_code=204)
async def put_deposit(node: Client, user: Name, deposit_id: Name, cents: Positive) -> None:
    once = credit.options(idempotency_key=f"deposit {deposit_id}", retries=2, timeout=TIMEOUT)
    await node.run(once, user, cents)


@app.get("/wallets/{user}")
async def get_wallet(node: Client, user: Name) -> dict[str, int]:
    return {"cents": await node.run(balance.options(retries=2, timeout=TIMEOUT), user)}


@app.put("/auctions/{auction}")
async def put_auction(node: Client, auction: Name, seller: User, seconds: Positive) -> Auction:
    ends_at = datetime.now(UTC) + timedelta(seconds=seconds)
    return await node.run(create.options(retries=2, timeout=TIMEOUT), auction, seller, ends_at)


@app.get("/auctions")
async def get_open_auctions(node: Client) -> list[str]:
    async with node.stream(auctions.scan.options(timeout=TIMEOUT)) as rows:
        return [auction async for auction, state in rows if state.is_open]


@app.put("/auctions/{auction}/bids/{bid_id}")
async def put_bid(
    node: Client, auction: Name, bid_id: Name, user: User, cents: Positive
) -> dict[str, bool]:
    async with asyncio.timeout(TIMEOUT):
        return {"leads": await place(node, auction, Bid(f"{auction}/{bid_id}", user, cents))}


type Watch = tuple[Auction | None, AsyncIterator[Auction | None]]


async def open_watch(node: Client, auction: Name) -> AsyncIterator[Watch]:  # noqa: ASYNC900
    """Yield the first state, and the later ones. FastAPI closes this when the reader leaves."""
    async with asyncio.timeout(TIMEOUT) as timeout, node.stream(auctions.watch, auction) as states:
        first = await anext(states)
        timeout.reschedule(None)  # The next bid may take any time.
        if first is None:
            raise NoSuchAuction(auction)
        yield first, states  # noqa: ASYNC101, ASYNC119


@app.get("/auctions/{auction}/bids", response_class=EventSourceResponse)
async def stream_bids(  # noqa: ASYNC900
    watch: Annotated[Watch, Depends(open_watch)],
) -> AsyncIterator[Auction]:
    state, states = watch
    while state is not None:
        yield state
        state = await anext(states) if state.is_open else None


@app.exception_handler(NoFunds)
async def respond_no_funds(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": "not enough money"}, 402)


@app.exception_handler(NoSuchAuction)
async def respond_not_found(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": "no such auction"}, 404)


@app.exception_handler(ProcessDown)
@app.exception_handler(TimeoutError)
async def respond_unavailable(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": "the outcome is unknown: repeat the request"}, 503)
