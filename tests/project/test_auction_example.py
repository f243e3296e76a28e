"""``examples/auction`` does what its README says, and its money adds up on each event loop."""

import asyncio
import json
import random
import re
import shlex
import shutil
import sys
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from runpy import run_path
from types import SimpleNamespace

import anyio
import pytest
import trio

from barnacle_trio.testing import MemoryNetwork
from tests.blocking.programs import require_modules
from tests.support.auction_lab import EXAMPLE, TIMEOUT, edit_example
from tests.support.cli_lab import environ, run_python, running, serving
from tests.support.few_shards import few_shards
from tests.support.page_client import ask
from tests.support.postgres_server import postgres_cluster
from tests.support.process import ROOT, run_program
from tests.support.scale import scaled

pytestmark = pytest.mark.real_time

README = (EXAMPLE / "README.md").read_text(encoding="utf-8")


@pytest.fixture
def folder(tmp_path):
    shutil.copytree(EXAMPLE, tmp_path / "auction", ignore=shutil.ignore_patterns("__pycache__"))
    return tmp_path


@pytest.mark.slow
async def test_own_tests(folder):
    words = re.search(r"`(pytest .*?)`", README)[1].split()
    env = environ(PYTHONPATH=str(ROOT), PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", PYTEST_ADDOPTS=None)
    async with run_program(
        sys.executable, "-m", *words, "-p", "trio", cwd=folder, env=env
    ) as program:
        result = await program.end(None, TIMEOUT)
    assert (result.code, "4 passed" in result.out) == (0, True), result


# -- the README's commands ------------------------------------------------------------------------


@pytest.fixture(params=scaled(["sqlite"], ["sqlite", "postgres"]))
async def store(request):
    if request.param == "sqlite":
        yield re.search(r"^STORE=(.*)", README, re.MULTILINE)[1]
        return
    with postgres_cluster() as server:
        await server.start()
        yield server.dsn()


async def read_events(port, path, events):
    """Send each server-sent event to the channel ``events``, and close that at the end."""
    async with events, await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        rest = b""
        async for data in stream:
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                if line.startswith(b"data: "):
                    await events.send(json.loads(line.removeprefix(b"data: ")))


@pytest.mark.slow
async def test_walkthrough(folder, store, port, nursery):
    require_modules("fastapi", "uvicorn")
    # The machine may be busy, so the lamp's auction lasts longer.
    text = README.replace('"$STORE"', shlex.quote(store)).replace("seconds=30", "seconds=3600")
    options = {"cwd": folder, "env": environ(PYTHONPATH=str(ROOT))}
    workers, replies = [], []

    async def request(method, path):
        while (response := await ask(port, path, method=method)).status == 503:
            pass
        return response.status, json.loads(response.text or "null")

    def watch(path):
        send, receive = trio.open_memory_channel(10)
        nursery.start_soon(read_events, port, path, send)
        return receive

    async with AsyncExitStack() as stack:
        for line in re.findall(r"^(?:barnacle|uvicorn|curl|kill) .*", text, re.MULTILINE):
            match shlex.split(line):
                case ["barnacle", "serve", *words, "&"]:
                    workers.append(await stack.enter_async_context(serving(*words, **options)))
                case ["barnacle", *words]:
                    async with running(*words, **options) as program:
                        assert (await program.end(None)).code == 0, program.err
                case ["uvicorn", *words, "&"]:
                    server = run_python("-m", "uvicorn", *words, "--port", port, **options)
                    web = await stack.enter_async_context(server)
                    await web.wait(lambda web=web: "Uvicorn running" in web.err, TIMEOUT)
                case ["curl", "-X", method, url]:
                    replies.append(await request(method, url.removeprefix("127.0.0.1:8000")))
                case ["curl", "-N", url]:
                    lamp = watch(url.removeprefix("127.0.0.1:8000"))
                case ["kill", "-9", "%1"]:
                    await workers[0].kill()

        assert [status for status, _ in replies] == [204, 204, 200, 200, 200]
        assert [body for _, body in replies[-2:]] == [{"leads": True}] * 2
        assert (await lamp.receive())["best"]["user"] == "bob"
        assert await request("GET", "/wallets/bob") == (200, {"cents": 200})

        await request("PUT", "/wallets/cy/deposits/3?cents=500")
        for path, status in {
            "/auctions/lamp/bids/3?user=cy&cents=501": 402,
            "/auctions/lamp/bids/4?user=cy&cents=-1": 422,
            "/auctions/vase/bids/5?user=cy&cents=1": 404,
            "/auctions/lamp/bids/6?user=cy&cents=400": 200,
        }.items():
            assert (await request("PUT", path))[0] == status
        assert (await lamp.receive())["best"]["user"] == "cy"
        assert (await request("GET", "/auctions/vase/bids"))[0] == 404

        await request("PUT", "/auctions/fig?seller=sue&seconds=1")
        states = [state async for state in watch("/auctions/fig/bids")]
        assert not states[-1]["is_open"]
        assert await request("GET", "/auctions") == (200, ["lamp"])
        assert "Traceback" not in web.err


# -- in memory ------------------------------------------------------------------------------------


async def trade(example):
    """Let users bid concurrently on two workers, end the auctions, and check the wallets."""
    users, lots = ["ann", "bob", "cy"], ["lamp", "vase", "fig"]
    names = ("balance", "credit", "bid", "create", "offer", "close", "delete")
    network, prices = MemoryNetwork(), random.Random(0).sample(range(1, 100), 18)
    bids = [(lots[n // 6], example.Bid(str(n), users[n % 3], prices[n])) for n in range(18)]

    async with (
        network.open_node("one@memory") as one,
        network.open_node("two@memory") as two,
        anyio.create_task_group() as servers,
    ):
        await one.connect(two.name)
        for node in (one, two):
            await servers.start(node.serve, *(getattr(example, name) for name in names))
        for user, lot in zip(users, lots, strict=True):
            await one.run(example.credit, user, 1000)
            await one.run(example.create, lot, "sue", datetime.now(UTC) + timedelta(days=1))

        async with anyio.create_task_group() as bidders:
            for lot, bid in bids:
                for node in (one, two):  # Each bid is sent twice.
                    bidders.start_soon(example.place, node, lot, bid)
        await network.wait_for_planned_calls()
        await two.run(example.delete, "fig")
        expected = {**dict.fromkeys(users, 1000), "sue": 0}
        for sold in ("lamp", "vase"):
            await two.run(example.close, sold)
            best = max((bid for lot, bid in bids if lot == sold), key=lambda bid: bid.cents)
            expected[best.user] -= best.cents
            expected["sue"] += best.cents

        await network.wait_for_planned_calls()
        assert {user: await one.run(example.balance, user) for user in expected} == expected
        servers.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["trio", "asyncio"])
@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_money_adds_up(tmp_path, loop, keyword):
    path = tmp_path / "auction.py"
    path.write_text(edit_example({")\ndef ": f")\n{keyword} "}), encoding="utf-8")
    example = SimpleNamespace(**run_path(str(path)))
    with few_shards():
        if loop == "trio":
            trio.run(trade, example)
        else:
            asyncio.run(trade(example))
