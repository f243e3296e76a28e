"""A status with singletons, beside the last release whose status has none."""

import json
import pickle  # noqa: TID251 - only the test's own pickles are loaded

import pytest
import trio

from barnacle_trio import Atom, open_node
from tests.compatibility.releases import MARKS
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import output

pytestmark = MARKS

RELEASE = "70f52b9c"

READER = """
import pickle, subprocess, sys, os

print("pickle of", pickle.loads(bytes.fromhex(sys.argv[3])).node.name)
command = [sys.executable, "-m", "barnacle_trio", "status", sys.argv[1]]
result = subprocess.run(command, env={**os.environ, "BARNACLE_COOKIE": sys.argv[2]})
print("exit code", result.returncode)
"""

OWNER = """
import pickle, sys
import trio
from barnacle_trio import Atom, open_node

async def main():
    async with open_node(sys.argv[1], cookie=sys.argv[2], member=True) as node:
        async def job():
            print("running", pickle.dumps(node.status()).hex())
            await trio.sleep_forever()

        await node.run_singleton(Atom("boss"), job)

trio.run(main)
"""


@pytest.fixture
async def new():
    async with open_node(unique("new"), cookie=COOKIE, member=True) as node:
        yield node


async def test_release_reads_status_with_singletons(run_version, new):
    async def job():
        pickled = pickle.dumps(new.status()).hex()
        async with run_version(RELEASE, READER, new.name, COOKIE, pickled) as reader:
            assert await reader.line("pickle of") == f"pickle of {new.name}"
            await reader.line(f"{new.name}: No other nodes found yet")
            return await reader.line("exit code")

    assert await new.run_singleton(Atom("boss"), job) == "exit code 0"


async def test_status_of_release_has_no_singletons(run_version):
    old = unique("old")
    async with run_version(RELEASE, OWNER, old, COOKIE) as owner:
        pickled = bytes.fromhex((await owner.line("running")).split()[1])
        status = pickle.loads(pickled)  # noqa: S301
        assert status.singletons is None
        assert json.loads(await output("status", old, "--json")).keys() == status.as_json().keys()
        assert "singleton" not in await output("status", old)


async def test_standby_shows_released_owner(run_version, new):
    old = unique("old")
    async with run_version(RELEASE, OWNER, old, COOKIE) as owner, trio.open_nursery() as nursery:
        await owner.line("running")
        await new.connect(old)
        await new.members.wait_value(bool)
        nursery.start_soon(new.run_singleton, Atom("boss"), trio.sleep_forever)
        assert f"singleton boss: standing by; the owner is {old}\n" in await output(
            "status", new.name
        )
        nursery.cancel_scope.cancel()
