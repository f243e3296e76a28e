"""`run_all` finds and calls the workers of another version."""

import pytest

from tests.compatibility.releases import BOTH_DIRECTIONS, MARKS
from tests.support.beam import COOKIE, unique

pytestmark = MARKS

TIMEOUT_SECONDS = 150

FUNCTION = """
import sys, trio
from barnacle_trio import blocking, epmd, open_node, remote

@remote
async def double(number: int) -> int:
    return 2 * number
"""

WORKER = f"""{FUNCTION}
async def main(name, cookie, *peers):
    async with open_node(name, cookie=cookie) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve, double)
        for peer in peers:
            await node.connect(peer)
            await node.run(double.options(node=peer), 1)  # The peer now knows this worker.
        print("ready", flush=True)

trio.run(main, *sys.argv[1:])
"""

CALLER = f"""{FUNCTION}
cookie, *workers = sys.argv[1:]
results = blocking.Client(epmd(workers[:1]), cookie=cookie).run_all(double, 2)
print("is whole:", results == dict.fromkeys(workers, 4))
"""


@pytest.mark.parametrize(("caller_version", "other_version"), BOTH_DIRECTIONS)
async def test_caller_learns_of_a_worker_from_the_other_version(
    mapper, run_version, caller_version, other_version
):
    known, unknown = unique("known"), unique("unknown")
    async with run_version(other_version, WORKER, known, COOKIE) as first:
        await first.line("ready", seconds=TIMEOUT_SECONDS)
        async with run_version(caller_version, WORKER, unknown, COOKIE, known) as second:
            await second.line("ready", seconds=TIMEOUT_SECONDS)
            async with run_version(caller_version, CALLER, COOKIE, known, unknown) as caller:
                assert "True" in await caller.line("is whole:", seconds=TIMEOUT_SECONDS)
