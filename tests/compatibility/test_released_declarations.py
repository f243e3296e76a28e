"""A release's function with ``name=`` matches today's function of that name in any module."""

import pytest

from tests.compatibility.releases import MARKS, RELEASES, TODAY
from tests.support.beam import COOKIE, unique

pytestmark = MARKS

TIMEOUT_SECONDS = 150

PROGRAM = """
import sys, trio
from dataclasses import dataclass
from barnacle_trio import open_node, remote

NAME, COOKIE, __name__, GIVEN_NAME, *WORKERS = sys.argv[1:]

@dataclass
class User:
    name: str

@remote(name=GIVEN_NAME or None)
async def greet(user: User) -> User:
    return User(f"{user.name} at {__name__}")

async def main():
    async with open_node(NAME, cookie=COOKIE) as node, trio.open_nursery() as nursery:
        for worker in WORKERS:
            print((await node.run(greet.options(node=worker), User("Ann"))).name)
        if not WORKERS:
            await nursery.start(node.serve, greet)
            print("ready")

trio.run(main)
"""


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("released_side", ["worker", "caller"])
async def test_released_name_matches_any_module(mapper, run_version, release, released_side):
    def start(side, name, *workers):
        version, given_name = (release, "greet") if side == released_side else (TODAY, "")
        return run_version(version, PROGRAM, name, COOKIE, side, given_name, *workers)

    name = unique("worker")
    async with start("worker", name) as worker:
        await worker.line("ready", seconds=TIMEOUT_SECONDS)
        async with start("caller", unique("caller"), name) as caller:
            await caller.line("Ann at worker", seconds=TIMEOUT_SECONDS)
