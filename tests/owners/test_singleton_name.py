"""The server of `serve_singleton` gets its name back after another process has removed it."""

from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio import Atom, GlobalName
from barnacle_trio.testing import MemoryNetwork
from tests.support.memory_pairs import A, B

NAME = Atom("counter")


async def echo(request):
    return request


@asynccontextmanager
async def open_singleton(*, member):
    """Yield the node that runs the server, and a member that stands by."""
    network = MemoryNetwork()
    async with (
        network.open_node(A, member=member) as owner,
        network.open_node(B, member=True) as other,
        trio.open_nursery() as nursery,
    ):
        await owner.connect(B)
        await trio.sleep(5)
        await nursery.start(owner.serve_singleton, NAME, echo)
        await nursery.start(other.serve_singleton, NAME, echo)
        yield owner, other
        nursery.cancel_scope.cancel()


def state_of(node):
    [singleton] = node.status().singletons.listed
    return singleton.state


@pytest.mark.parametrize("member", [True, False])
async def test_unregistered_name_returns_to_the_same_process(autojump_clock, member):
    async with open_singleton(member=member) as (_owner, other):
        pid = await other.whereis_name(NAME)
        await other.unregister_name(NAME)
        await trio.sleep(5)
        assert await other.whereis_name(NAME) == pid
        assert await other.call(GlobalName(NAME), 1) == 1


@pytest.mark.parametrize("member", [True, False])
async def test_server_waits_while_another_process_has_its_name(autojump_clock, member):
    async with open_singleton(member=member) as (owner, other):
        pid = await other.whereis_name(NAME)
        async with other.open_mailbox() as mailbox:
            await trio.sleep(0.5)  # between two checks of the name
            await other.unregister_name(NAME)
            assert await other.register_name(NAME, mailbox)
            await trio.sleep(5)
            assert await other.whereis_name(NAME) == mailbox.pid
            assert state_of(owner) == "standby"

        await trio.sleep(5)
        assert await other.whereis_name(NAME) == pid
        assert state_of(owner) == "running"
