"""The upgrade step for the cookie keeps a cluster whole during a rolling upgrade.

A named node of 1.2.7 ignores ``-setcookie``, and today's node obeys it.
"""

import sys

import pytest

from tests.compatibility.releases import MARKS, RELEASE_1_2_7, TODAY, environment
from tests.support.beam import unique
from tests.support.process import run_program

pytestmark = MARKS

FILE_COOKIE = "the_cookie_of_the_cluster"

OWNER = """
import sys, trio
from barnacle_trio import open_node

async def main():
    async with open_node(sys.argv[1]) as node, node.lock("billing"):
        print("locked")
        await trio.to_thread.run_sync(sys.stdin.readline)
        print("releasing")

trio.run(main)
"""

RIVAL = """
import sys, trio
from barnacle_trio import CookieRejected, open_node

async def main():
    async with open_node(sys.argv[1]) as node:
        try:
            await node.connect(sys.argv[2])
        except CookieRejected:
            print("refused")
            return

        with trio.move_on_after(1):
            async with node.lock("billing"):
                print("second owner")
        print("connected")
        async with node.lock("billing"):
            print("locked")

trio.run(main)
"""


@pytest.fixture
def run_node(package_root, tmp_path, mapper):
    """A function that runs a program whose flags have another cookie than its cookie file."""
    cookie_file = tmp_path / ".erlang.cookie"
    cookie_file.write_text(FILE_COOKIE)
    cookie_file.chmod(0o400)

    def run(version, source, *arguments, **variables):
        root = package_root(version)
        env = environment(root) | {"HOME": str(tmp_path), "ERL_FLAGS": "-setcookie another_one"}
        return run_program(sys.executable, "-c", source, *arguments, cwd=root, env=env | variables)

    return run


@pytest.mark.parametrize("owner_is_upgraded", [False, True])
async def test_variable_keeps_one_owner_of_a_lock(run_node, owner_is_upgraded):
    def run(is_upgraded, *program):
        # The old node has not been restarted since the variable was added.
        if is_upgraded:
            return run_node(TODAY, *program, BARNACLE_COOKIE=FILE_COOKIE)
        return run_node(RELEASE_1_2_7, *program)

    name = unique("owner")
    async with run(owner_is_upgraded, OWNER, name) as owner:
        assert await owner.line() == "locked"
        async with run(not owner_is_upgraded, RIVAL, unique("rival"), name) as rival:
            assert await rival.line() == "connected"
            await owner.write("\n")
            assert await owner.line() == "releasing"
            assert await rival.line() == "locked"


async def test_cluster_splits_without_the_step(run_node):
    name = unique("owner")
    async with run_node(RELEASE_1_2_7, OWNER, name) as owner:
        assert await owner.line() == "locked"
        async with run_node(TODAY, RIVAL, unique("rival"), name) as rival:
            assert await rival.line() == "refused"
