"""The status, the table of functions, a restart and a drain, with a release on either side."""

import json
from contextlib import asynccontextmanager

import pytest

from tests.compatibility.releases import BOTH_DIRECTIONS, COMMAND, MARKS
from tests.support.beam import COOKIE, unique

pytestmark = [*MARKS, pytest.mark.parametrize(("worker_version", "version"), BOTH_DIRECTIONS)]

TIMEOUT_SECONDS = 150

FUNCTIONS = """
import signal, sys, trio
from collections.abc import AsyncIterator
from barnacle_trio import Atom, NodeDown, open_barnacle, open_node, remote

@remote
async def nap(seconds: float) -> float:
    print("napping")
    await trio.sleep(seconds)
    return seconds

@remote(max_concurrent=1)
async def count(to: int) -> AsyncIterator[int]:
    for number in range(to):
        yield number
"""

WORKER = f"""{FUNCTIONS}
async def lead():
    print("ready")
    await trio.sleep_forever()

async def main(name, cookie):
    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        async with (
            open_node(name, cookie=cookie, member=True) as node,
            open_barnacle(lambda local: [], node),
            trio.open_nursery() as nursery,
        ):
            await nursery.start(node.serve, nap, count)
            nursery.start_soon(node.run_singleton, Atom("boss"), lead)
            await anext(signals)
            await node.drain(100)
            nursery.cancel_scope.cancel()

trio.run(main, *sys.argv[1:])
"""

# Lists the worker until it drains. From then on, only its announcement keeps it from being pruned.
CALLER = f"""{FUNCTIONS}
async def main(name, cookie, worker):
    async def unlist_when_draining():
        while await node.workers(nap):
            await trio.sleep(0.01)
        listed[:] = ["other@127.0.0.1"]
        print("unlisted")

    listed = [worker]
    async with (
        open_node(name, cookie=cookie) as node,
        open_barnacle(lambda local: listed, node, poll_interval=0.1, prune_after=0.2) as barnacle,
        trio.open_nursery() as nursery,
    ):
        await node.run(nap, 0.0)
        with barnacle.open_listener() as events:
            nursery.start_soon(unlist_when_draining)
            print("result", await node.run(nap, 3.0))
            async for event in events:
                if isinstance(event, NodeDown):
                    print("reason", event.reason)
                    break

trio.run(main, *sys.argv[1:])
"""

READER = f"""{FUNCTIONS}
async def main(name, cookie, worker):
    group = (Atom("barnacle_jobs"), 1, Atom("remote-stream:count"))
    async with open_node(name, cookie=cookie) as node:
        await node.connect(worker)
        [pid] = await node.wait_for_members("pg", group)
        await node.send(pid, (Atom("system"), (pid, 1), (Atom("terminate"), Atom("shutdown"))))
        while pid in await node.group_members("pg", group):
            await trio.sleep(0.001)

        async with node.stream(count, 3) as items:
            print("items", [item async for item in items])

trio.run(main, *sys.argv[1:])
"""


@pytest.fixture
def open_worker(mapper, run_version, worker_version):
    @asynccontextmanager
    async def open_():
        name = unique("worker")
        async with run_version(worker_version, WORKER, name, COOKIE) as program:
            await program.line("ready", seconds=TIMEOUT_SECONDS)
            yield name, program

    return open_


@pytest.fixture
def command(run_version, version):
    """Returns the output of a successful `barnacle` command."""

    async def run(*arguments):
        async with run_version(version, COMMAND, *arguments) as program:
            result = await program.end(None, TIMEOUT_SECONDS)
        assert (result.code, result.err) == (0, ""), result
        return result.out

    return run


async def test_status(open_worker, command):
    async with open_worker() as (name, _):
        text = await command("status", name)
        assert "singleton boss: running here" in text
        assert "found no peers" in text
        assert json.loads(await command("status", name, "--json"))["node"]["name"] == name


async def test_table_of_functions(open_worker, command):
    async with open_worker() as (name, _):
        # With a name, that node merges the table. Without one, the command reads its report.
        for node in ([name], []):
            table = json.loads(await command("functions", "--json", *node))
            rows = [(row["name"], row["workers"], row["slots"]) for row in table["functions"]]
            assert rows == [("count", [name], 1), ("nap", [name], 100)]
        assert "nap" in await command("functions", name)


async def test_draining_worker_finishes_its_call(open_worker, run_version, version):
    async with (
        open_worker() as (name, worker),
        run_version(version, CALLER, unique("caller"), COOKIE, name) as caller,
    ):
        for _ in range(2):
            await worker.line("napping", seconds=TIMEOUT_SECONDS)
        assert (await worker.end(seconds=TIMEOUT_SECONDS)).code == 0
        result = await caller.end(None, TIMEOUT_SECONDS)

    assert result.out.splitlines() == ["unlisted", "result 3.0", "reason left"], result


async def test_stream_waits_for_a_job_worker_that_restarts(open_worker, run_version, version):
    async with (
        open_worker() as (name, _),
        run_version(version, READER, unique("reader"), COOKIE, name) as reader,
    ):
        assert await reader.line("items", seconds=TIMEOUT_SECONDS) == "items [0, 1, 2]"
