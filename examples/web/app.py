"""The routes of a FastAPI service that runs as several identical instances. See README.md."""

import logging
from functools import partial
from typing import Annotated

from fastapi import Body, FastAPI, HTTPException, Path, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from psycopg import DataError, IntegrityError

from barnacle_trio import ProcessDown, RemoteError
from . import prices
from .database import DatabaseUnavailable
from .lifespan import lifespan
from .settings import CALL_TIMEOUT

logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(name)s: %(message)s")
logging.getLogger("psycopg.pool").setLevel("WARNING")
logger = logging.getLogger(__name__)
app = FastAPI(lifespan=lifespan)

Item = Annotated[str, Path(pattern=r"^[\w-]+$", max_length=100)]
Cents = Annotated[int, Body(embed=True, ge=0, le=10**12)]


@app.get("/prices/{item}")
async def get_price(request: Request, item: Item) -> dict[str, int]:
    read = partial(prices.read, request.state.database, item)
    cents = await request.state.cache.get("prices", item, read)
    if cents is None:
        raise HTTPException(404, "no such item")
    return {"cents": cents}


@app.put("/prices/{item}", status_code=204)
async def put_price(request: Request, item: Item, cents: Cents) -> None:
    async with request.state.cache.changing("prices", item):
        await prices.write(request.state.database, item, cents)


@app.get("/total")
async def get_total(request: Request) -> dict[str, int]:
    total = prices.total.options(timeout=CALL_TIMEOUT, retries=1)  # It is safe to repeat.
    return {"cents": await request.state.node.run(total)}


@app.get("/ready", status_code=204)
async def check_readiness(request: Request) -> None:
    async with request.state.database.transaction() as connection:
        await connection.execute("SELECT FROM job_runs LIMIT 0")  # This fails without the schema.


@app.get("/live", status_code=204)
async def check_liveness() -> None:
    """Answer unless the event loop is blocked."""


@app.exception_handler(RequestValidationError)
async def respond_invalid(request: Request, error: RequestValidationError) -> JSONResponse:
    # FastAPI's own handler quotes the input, and so fails with a 500 for NaN or invalid Unicode.
    problems = [{"loc": problem["loc"], "msg": problem["msg"]} for problem in error.errors()]
    return JSONResponse({"detail": problems}, 422)


@app.exception_handler(DataError)
@app.exception_handler(IntegrityError)
async def respond_rejected(request: Request, error: Exception) -> JSONResponse:
    logger.warning("%s %r was rejected: %s", request.method, request.url.path, type(error).__name__)
    return JSONResponse({"detail": "the database rejected a value"}, 422)


@app.exception_handler(DatabaseUnavailable)
@app.exception_handler(ProcessDown)
@app.exception_handler(RemoteError)
@app.exception_handler(TimeoutError)
async def respond_unavailable(request: Request, error: Exception) -> JSONResponse:
    # The repr of a `RemoteError` lacks the instance's name, and can show the arguments of a call.
    reason = f"{type(error).__name__}: {error}"
    logger.warning("%s %r failed: %r", request.method, request.url.path, reason)
    return JSONResponse({"detail": "try again later"}, 503)
