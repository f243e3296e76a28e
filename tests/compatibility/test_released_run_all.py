"""`run_all` calls the workers of a release, which cannot tell it of other workers."""

from contextlib import AsyncExitStack

import pytest

from tests.compatibility.releases import MARKS, RELEASES, TODAY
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
async def main(name, cookie):
    async with open_node(name, cookie=cookie) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve, double)
        print("ready", flush=True)

trio.run(main, *sys.argv[1:])
"""

CALLER = f"""{FUNCTION}
cookie, *workers = sys.argv[1:]
results = blocking.Client(epmd(workers), cookie=cookie).run_all(double, 2)
print("is whole:", results == dict.fromkeys(workers, 4))
"""


@pytest.mark.parametrize("release", RELEASES)
async def test_first_call_of_a_script_reaches_old_and_new_workers(mapper, run_version, release):
    async with AsyncExitStack() as stack:
        names = [unique("worker"), unique("worker")]
        for name, version in zip(names, (release, TODAY), strict=True):
            worker = await stack.enter_async_context(run_version(version, WORKER, name, COOKIE))
            await worker.line("ready", seconds=TIMEOUT_SECONDS)

        async with run_version(TODAY, CALLER, COOKIE, *names) as caller:
            assert "True" in await caller.line("is whole:", seconds=TIMEOUT_SECONDS)
