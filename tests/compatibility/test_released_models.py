"""Pydantic models with unset fields between a release and today's package."""

import json

import pytest

from tests.compatibility.releases import MARKS, RELEASES, TODAY
from tests.support.beam import COOKIE, unique

pytestmark = MARKS

TIMEOUT_SECONDS = 150

FUNCTIONS = """
import json, sys, trio
from collections.abc import Iterator
from pydantic import BaseModel
from barnacle_trio import open_node, remote

class Changes(BaseModel):
    name: str | None = None
    locale: str = "en"

@remote
def echo(changes: Changes) -> Changes:
    return changes

@remote(style="gleam")
def echo_in_gleam(changes: Changes) -> Changes:
    return changes

@remote
def repeat(changes: Changes) -> Iterator[Changes]:
    yield changes
"""

WORKER = f"""{FUNCTIONS}
async def main(name, cookie):
    async with open_node(name, cookie=cookie) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve, echo, echo_in_gleam, repeat)
        print("ready")

trio.run(main, *sys.argv[1:])
"""

CALLER = f"""{FUNCTIONS}
async def main(name, cookie, worker):
    changes = Changes(name="Ann")
    async with open_node(name, cookie=cookie) as node:
        await node.connect(worker)
        results = [await node.run(echo, changes), await node.run(echo_in_gleam, changes)]
        async with node.stream(repeat, changes) as items:
            results += [item async for item in items]
    print("report", json.dumps([result.model_dump(exclude_unset=True) for result in results]))

trio.run(main, *sys.argv[1:])
"""

PAIRS = [(TODAY, TODAY), *((old, TODAY) for old in RELEASES), *((TODAY, old) for old in RELEASES)]


@pytest.mark.parametrize(("caller_version", "worker_version"), PAIRS, ids=str)
async def test_model_with_unset_fields(mapper, run_version, caller_version, worker_version):
    name = unique("worker")
    async with run_version(worker_version, WORKER, name, COOKIE) as worker:
        await worker.line("ready", seconds=TIMEOUT_SECONDS)
        async with run_version(caller_version, CALLER, unique("py"), COOKIE, name) as caller:
            line = await caller.line("report", seconds=TIMEOUT_SECONDS)

    assert json.loads(line.removeprefix("report")) == [{"name": "Ann"}] * 3
