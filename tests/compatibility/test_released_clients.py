"""A hidden node recognizes the clients and commands of a release by their names."""

import pytest

from barnacle_trio import open_node
from tests.compatibility.releases import MARKS, RELEASES
from tests.support.beam import COOKIE, unique

pytestmark = MARKS

CLIENT = """
import sys, trio
from barnacle_trio import epmd, open_client_node

async def main(worker, cookie):
    async with open_client_node(epmd([worker]), cookie=cookie):
        await trio.sleep_forever()

trio.run(main, *sys.argv[1:])
"""

COMMAND = """
import os, runpy, sys
_, worker, os.environ["BARNACLE_COOKIE"] = sys.argv
sys.argv[1:] = ["watch", worker]
runpy.run_module("barnacle_trio", run_name="__main__")
"""


@pytest.mark.parametrize("source", [CLIENT, COMMAND], ids=["client", "command"])
@pytest.mark.parametrize("release", RELEASES)
async def test_released_client_is_not_a_peer(release, source, run_version):
    async with (
        open_node(unique("worker"), cookie=COOKIE, hidden=True) as worker,
        run_version(release, source, worker.name, COOKIE),
    ):
        await worker.hidden_nodes.wait_value(bool)
        assert worker.nodes.value == set()
