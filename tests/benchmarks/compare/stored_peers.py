"""The peers of `stored`: a counter for each key, in the same database as ours.

Each has a server, and a block that yields its functions to write and to read.
"""

import asyncio
from contextlib import asynccontextmanager
from functools import partial

from tests.benchmarks.compare.programs import HOST, reply, wait_for_port

FASTAPI_PORT = 28004
POOL_SIZE = 10


def fastapi_server(url):
    """Serve with uvloop and httptools, if they are installed. psycopg prepares the statements."""
    import fastapi
    import uvicorn
    from psycopg_pool import AsyncConnectionPool

    pool = AsyncConnectionPool(url, kwargs={"autocommit": True}, min_size=POOL_SIZE, open=False)

    async def fetch(statement, key):
        async with pool.connection() as connection:
            return (await (await connection.execute(statement, [key])).fetchone())[0]

    @asynccontextmanager
    async def lifespan(_app):
        async with pool:
            reply()
            yield

    app = fastapi.FastAPI(lifespan=lifespan)

    @app.post("/{key}")
    async def write(key: str) -> int:
        return await fetch("UPDATE counters SET hits = hits + 1 WHERE key = %s RETURNING hits", key)

    @app.get("/{key}")
    async def read(key: str) -> int:
        return await fetch("SELECT hits FROM counters WHERE key = %s", key)

    uvicorn.run(app, host=HOST, port=FASTAPI_PORT, log_level="error", timeout_keep_alive=600)


@asynccontextmanager
async def open_fastapi():
    import aiohttp

    async def call(method, key):
        async with session.request(method, f"/{key}") as response:
            return await response.json()

    await asyncio.to_thread(wait_for_port, FASTAPI_PORT)
    url, connector = f"http://{HOST}:{FASTAPI_PORT}", aiohttp.TCPConnector(keepalive_timeout=500)
    async with aiohttp.ClientSession(url, connector=connector, raise_for_status=True) as session:
        yield partial(call, "POST"), partial(call, "GET")


def casty_server(url):
    from tests.benchmarks.compare import peer_casty

    asyncio.run(peer_casty.serve_durably(url))


@asynccontextmanager
async def open_casty():
    from tests.benchmarks.compare import peer_casty

    async with peer_casty.open_client([0]) as client:
        yield partial(peer_casty.add, client, 1), partial(peer_casty.add, client, 0)
