"""Run the FastAPI application of docs/guides/asyncio.md, with its worker."""

import math
import re
import signal
import sys

import pytest
import trio

from barnacle_trio import open_node, remote
from tests.blocking.programs import require_modules
from tests.support.cli_lab import environ, serving
from tests.support.page_client import ask
from tests.support.pages import blocks
from tests.support.platforms import needs_posix
from tests.support.process import run_program, send_signal, until

pytestmark = pytest.mark.slow


def programs(language):
    return [block.text for block in blocks(language) if block.page == "docs/guides/asyncio.md"]


async def test_fastapi_route_with_request_ids(tmp_path, port):
    async def is_connected():
        return (await ask(port, "/price/apple")).status == 200

    def request_ids():
        return re.findall(r"^([0-9a-f]{8}) prices: looking up 'fig'$", worker.err, re.MULTILINE)

    require_modules("fastapi", "uvicorn")
    (application, _, logs, middleware), (prices,) = programs("py"), programs("python")
    files = {"web": application + middleware, "logs": logs, "prices": "import logs\n" + prices}
    for name, text in files.items():
        (tmp_path / f"{name}.py").write_text(text, encoding="utf-8")
    command = (sys.executable, "-m", "uvicorn", "web:app", "--port", port, "--workers", 2)
    env = environ(BARNACLE_STRATEGY="local-epmd", BARNACLE_COOKIE="my_cookie")

    async with run_program(*command, cwd=tmp_path, env=env) as web:
        try:
            await web.wait(lambda: web.err.count("startup complete") == 2)
            async with serving("prices", "--loop", "asyncio", cwd=tmp_path, env=env) as worker:
                await until(is_connected)
                assert [(await ask(port, "/price/fig")).text for _ in range(2)] == ["7", "7"]
                assert (await ask(port, "/price/pear")).status == 404
                await worker.wait(lambda: len(set(request_ids())) == 2)
            assert (await ask(port, "/price/fig")).status == 503
        finally:
            with trio.CancelScope(shield=True):
                await web.end()  # Killing uvicorn would leave its workers running.


FULL_NODE_IMPORTS = """
import asyncio, logging, os, signal
from contextlib import asynccontextmanager
from barnacle_trio import Atom, aio, local_epmd
from fastapi import FastAPI
"""

JOB_THAT_FAILS_ONCE = """
app = FastAPI(lifespan=lifespan)
errors = [OSError("the database is down")]

async def send_reports():
    await asyncio.sleep(0.01)
    if errors:
        raise errors.pop()
    print("sending", flush=True)
    await asyncio.Event().wait()
"""


async def test_full_node_survives_an_error_of_its_singleton(tmp_path, port):
    require_modules("fastapi", "uvicorn")
    source = FULL_NODE_IMPORTS + programs("py")[1] + JOB_THAT_FAILS_ONCE
    (tmp_path / "web.py").write_text(source, encoding="utf-8")
    command = (sys.executable, "-m", "uvicorn", "web:app", "--port", port)

    async with run_program(*command, cwd=tmp_path, env=environ(BARNACLE_COOKIE="my_cookie")) as web:
        await web.line("sending")
        result = await web.end()
    assert result.err.count("the reports failed") == 1
    assert "shutdown complete" in result.err


TASK_THAT_FAILS_DURING_A_REQUEST = """
from fastapi import Request

app = FastAPI(lifespan=lifespan)
requested = asyncio.Event()

async def run_reports(node):
    await requested.wait()
    raise RuntimeError("a bug")

@app.get("/")
async def get(request: Request) -> None:
    requested.set()
    await asyncio.sleep(1)
    await request.state.node.whereis_name(Atom("reports"))
"""


@needs_posix("uvicorn's graceful shutdown on SIGTERM")
async def test_failed_task_shuts_the_full_node_down_in_order(tmp_path, port):
    require_modules("fastapi", "uvicorn")
    source = FULL_NODE_IMPORTS + programs("py")[1] + TASK_THAT_FAILS_DURING_A_REQUEST
    (tmp_path / "web.py").write_text(source, encoding="utf-8")
    command = (sys.executable, "-m", "uvicorn", "web:app", "--port", port)

    async with run_program(*command, cwd=tmp_path, env=environ()) as web:
        await web.wait(lambda: "Uvicorn running" in web.err)
        assert (await ask(port)).status == 200
        result = await web.end(None)

    assert "RuntimeError: a bug" in result.err
    assert "shutdown complete" in result.err


ROUTE_THAT_CALLS_A_PEER = """
from barnacle_trio import remote
from fastapi import Request

app = FastAPI(lifespan=lifespan)

async def send_reports():
    await asyncio.Event().wait()

@remote
async def confirm() -> str: ...

@app.get("/")
async def get(request: Request) -> str:
    return await request.state.node.run(confirm.options(timeout=30))
"""


@pytest.mark.parametrize(
    ("seconds", "options", "status"),
    [(1, [], 200), (math.inf, ["--timeout-graceful-shutdown", 1], 500)],
    ids=["finishes", "hangs"],
)
@needs_posix("uvicorn's graceful shutdown on SIGTERM")
async def test_uvicorn_waits_for_a_request_before_the_drain(
    seconds, options, status, tmp_path, port, nursery
):
    @remote(name="confirm")
    async def confirm() -> str:
        send_signal(web.process, signal.SIGTERM)
        await trio.sleep(seconds)
        return "confirmed"

    require_modules("fastapi", "uvicorn")
    source = FULL_NODE_IMPORTS + programs("py")[1] + ROUTE_THAT_CALLS_A_PEER
    (tmp_path / "web.py").write_text(source, encoding="utf-8")
    command = (sys.executable, "-m", "uvicorn", "web:app", "--port", port, *options)

    async with (
        open_node("peer@127.0.0.1", cookie="my_cookie") as peer,
        run_program(*command, cwd=tmp_path, env=environ(BARNACLE_COOKIE="my_cookie")) as web,
    ):
        await nursery.start(peer.serve, confirm)
        await web.wait(lambda: "Uvicorn running" in web.err)
        assert (await ask(port)).status == status
        result = await web.end(None)

    assert "shutdown complete" in result.err
