"""The table of functions includes workers of releases that report less, or nothing."""

import json

import pytest
import trio

from barnacle_trio import RemoteError, open_node, remote
from tests.compatibility.releases import MARKS
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import output

pytestmark = MARKS

WORKER = """
import sys
from collections.abc import Iterator
import trio
from barnacle_trio import open_node, remote

@remote
def embed(text: str) -> int: ...

@remote
def tokens() -> Iterator[str]: ...

async def main():
    async with open_node(sys.argv[1], cookie=sys.argv[2]) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve, embed, tokens)
        print("ready", flush=True)

trio.run(main)
"""


@remote
def embed(text: str) -> int: ...


async def test_released_worker_is_listed_without_numbers(run_version):
    old = unique("old")
    async with (
        run_version("c7e70e4e", WORKER, old, COOKIE) as program,
        open_node(unique("new"), cookie=COOKIE) as new,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(new.serve, embed)
        await program.line("ready")
        await new.connect(old)
        assert await new.workers(embed) == [new.name, old]

        for arguments in ([], [new.name], [old]):
            table = json.loads(await output("functions", "--json", *arguments))
            rows = [(row["name"], row["workers"], row["slots"]) for row in table["functions"]]
            assert rows == [("embed", [new.name, old], 1), ("tokens", [old], None)], arguments
            assert table["unreported"] == [old]
        nursery.cancel_scope.cancel()


FAILING_WORKER = WORKER.replace("-> int: ...", "-> int: raise OSError")


@pytest.mark.parametrize(("release", "its_code"), [("c9582fbc", 0), ("95299658", 3)])
async def test_outage_is_marked_beside_release_that_reports_fewer_numbers(
    run_version, release, its_code
):
    def broken(text):
        raise OSError

    old = unique("old")
    async with (
        run_version(release, FAILING_WORKER, old, COOKIE) as program,
        open_node(unique("new"), cookie=COOKIE) as new,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(new.serve, embed.implement(broken))
        await program.line("ready")
        for worker in [old, new.name] * 5:
            with pytest.raises(RemoteError):
                await new.run(embed.options(node=worker), "")

        assert "! embed: 10 of 10 calls" in await output("functions", new.name, code=3)
        table = json.loads(await output("functions", "--json", old, code=its_code))
        assert (table["functions"][0]["errors"], table["unreported"]) == (10, [])
        nursery.cancel_scope.cancel()
