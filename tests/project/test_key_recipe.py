"""Follow the manual's recipe for choosing a worker by key."""

from hashlib import sha256
from textwrap import indent

import pytest

from barnacle_trio import Overloaded, remote
from barnacle_trio.testing import open_memory_nodes
from tests.support.pages import block_with


async def follow_recipe(node, profile, user):
    recipe = indent(block_with("py", "# Rendezvous hashing").text, "    ")
    namespace = {"sha256": sha256, "node": node, "profile": profile, "user": user}
    exec(f"async def call():\n{recipe}", namespace)  # noqa: S102 - the manual's own code
    await namespace["call"]()


async def test_call_without_worker_can_be_retried(autojump_clock, nursery):
    users = []

    @remote
    async def profile(user: int) -> None:
        users.append(user)

    async with open_memory_nodes("caller@host", "worker@host") as (caller, worker):
        await caller.connect(worker.name)
        with pytest.raises(Overloaded):
            await follow_recipe(caller, profile, 7)

        await nursery.start(worker.serve, profile)
        await follow_recipe(caller, profile, 7)

    assert users == [7]
