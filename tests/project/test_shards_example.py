"""The rate limiter in ``examples/shards`` keeps its counts, whichever worker answers."""

import re
import shlex
import shutil

import pytest
import trio

from examples.shards import limiter
from examples.shards.limiter import LIMIT, hit
from tests.calls.stored.stores import create_store, open_cluster
from tests.support.cli_lab import environ, run_python, running, serving
from tests.support.postgres_server import open_pooler, postgres_cluster
from tests.support.process import ROOT

pytestmark = pytest.mark.real_time

EXAMPLE = ROOT / "examples/shards"


@pytest.mark.slow
async def test_walkthrough(tmp_path):
    readme = (EXAMPLE / "README.md").read_text(encoding="utf-8")
    store = re.search(r"BARNACLE_STORE=(\S+)", readme)[1]
    commands = re.findall(r"^barnacle (.*)", readme.replace("$BARNACLE_STORE", store), re.MULTILINE)
    create, (_serve, *arguments) = map(shlex.split, commands)
    script = re.search(r"```py\n(.*?)```", readme, re.DOTALL)[1]
    shutil.copytree(EXAMPLE, tmp_path / "examples/shards")
    options = {"cwd": tmp_path, "env": environ(BARNACLE_STORE=store)}

    async with running(*create, **options) as program:
        assert (await program.end(None)).code == 0, program.err
    for remaining in (99, 98):  # The end of the block kills the worker.
        async with serving(*arguments, **options), run_python("-c", script, **options) as caller:
            assert f"Decision(allowed=True, remaining={remaining}," in (await caller.end(None)).out


@pytest.mark.slow
async def test_two_owners_behind_pgbouncer_share_one_limit(monkeypatch):
    monkeypatch.setattr(limiter, "WINDOW", 3600)  # The machine may be busy.
    decisions = []

    async def use_up(node):
        while (decision := await node.run(hit.options(retries=2), "acme")).allowed:
            decisions.append(decision)

    with postgres_cluster() as server:
        await server.start()
        async with open_pooler(server, "transaction") as url, open_cluster() as cluster:
            await create_store(url)
            nodes = [await cluster.worker(name, hit, peers=(), store=url) for name in "ab"]
            for node in nodes * 2:
                decisions.append(await node.run(hit.options(retries=2), "acme"))
            async with trio.open_nursery() as nursery:
                for node in nodes:
                    nursery.start_soon(use_up, node)

    assert sorted(decision.remaining for decision in decisions) == [*range(LIMIT)]


async def test_new_window_restores_the_limit(monkeypatch):
    monkeypatch.setattr(limiter, "WINDOW", -60)
    async with open_cluster() as cluster:
        node = await cluster.worker("worker", hit)
        assert [(await node.run(hit, "acme")).remaining for _ in range(2)] == [LIMIT - 1] * 2
