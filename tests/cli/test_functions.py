"""The command ``functions``."""

import json
from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio import blocking, epmd, open_node, remote
from barnacle_trio._node.monitoring.status_service import StatusService
from tests.calls.remote.shop import nap, tokens
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.cli_lab import assert_fails, barnacle, environ, output
from tests.support.process import until


@asynccontextmanager
async def open_workers(*functions):
    """Yield two workers that are not connected to each other, and a nursery."""
    async with (
        open_node(unique("a"), cookie=COOKIE) as first,
        open_node(unique("b"), cookie=COOKIE) as second,
        trio.open_nursery() as nursery,
    ):
        for worker in (first, second):
            await nursery.start(worker.serve, *functions)
        yield first, second, nursery
        nursery.cancel_scope.cancel()


def workers_by_function(text):
    return {row["name"]: row["workers"] for row in json.loads(text)["functions"]}


async def test_table_from_discovery_or_from_one_node():
    async with open_workers(nap, tokens) as (first, second, _):
        both = [first.name, second.name]
        found = workers_by_function(await output("functions", "--json"))
        assert found == {"nap": both, "tokens": both}

        async with open_node(unique("c"), cookie="another") as refusing:
            env = environ(BARNACLE_STRATEGY=f"epmd:{second.name},{refusing.name}")
            listed = await barnacle("functions", "--json", env=env)
        assert json.loads(listed.out)["unreachable"] == [refusing.name]
        assert workers_by_function(listed.out)["nap"] == [second.name]

        await first.connect(second.name)
        await first.run(nap, 0)
        _titles, row, _stream = (await output("functions", first.name)).splitlines()
        assert row.split()[:4] == ["nap", "2", "0/200", "0"]
        assert row.endswith("  (seconds: float) -> float")


async def test_node_without_functions_and_missing_node():
    async with open_node(unique("idle"), cookie=COOKIE) as node:
        assert await output("functions", node.name) == "no functions are served\n"
        assert_fails(await barnacle("functions", "nobody@127.0.0.1"), 1, "nobody")


@pytest.mark.slow
async def test_queue_of_blocking_client_is_marked():
    running = []
    release = trio.Event()

    @remote(name="\x1b[2Jhold", max_concurrent=1)
    async def hold() -> None:
        running.append(True)
        await release.wait()

    async with open_workers(hold) as (first, second, _):
        with blocking.Client(epmd([first.name, second.name]), cookie=COOKIE) as client:
            async with trio.open_nursery() as calls:
                for _ in range(8):
                    calls.start_soon(trio.to_thread.run_sync, client.run, hold)
                try:
                    await until(lambda: len(running) == 2)
                    with trio.fail_after(60):
                        await trio.sleep(3)
                        while (result := await barnacle("functions")).code == 0:
                            pass
                finally:
                    release.set()

    assert result.code == 3, result
    assert result.out.splitlines()[1].split()[:5] == ["!", r"\x1b[2Jhold", "2", "2/2", "6"]
    assert "6 calls are waiting" in result.out
    assert "\x1b" not in result.out


@pytest.mark.slow
async def test_command_fails_if_all_nodes_fake_silence(monkeypatch):
    # A real event loop would have to block between the handshake and the request.
    monkeypatch.setattr(StatusService, "_handle_call", lambda *_args: None)
    async with open_workers(nap) as (first, second, _):
        assert_fails(await barnacle("functions"), 1, f"responded: {first.name}, {second.name}")


@pytest.mark.slow
async def test_beam_node_beside_fake_silence_has_responded(erlang, monkeypatch):
    monkeypatch.setattr(StatusService, "_handle_call", lambda *_args: None)
    async with (
        open_workers(nap) as (first, _second, _),
        open_beam(erlang, unique("beam"), cookie=COOKIE) as beam,
    ):
        env = environ(BARNACLE_STRATEGY=f"epmd:{first.name},{beam.name}")
        result = await barnacle("functions", env=env)
    assert result.code == 3, result
    assert "! nap: no worker responds" in result.out
    assert f"No numbers from {first.name}:" in result.out
