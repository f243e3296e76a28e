"""On a hidden node, `nodes`, `broadcast` and `multicall` cover the peers, but not the clients."""

import pytest

from barnacle_trio import aio, epmd, open_client_node, open_node
from barnacle_trio._base.names import random_basename
from tests.aio.loops import in_loop
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import running
from tests.support.memory_pairs import A

COUNT = {("stats", "count"): lambda: 1}


async def check_client_reaches(client, worker):
    assert await client.nodes.wait_value(bool) == {worker.name}
    assert client.hidden_nodes.value == {worker.name}

    with worker.expose(COUNT):
        assert await client.multicall("stats", "count") == ({worker.name: 1}, {})
    async with worker.open_mailbox("news") as news:
        assert await client.broadcast("news", 7) == {}
        assert await news.receive() == 7

    assert client.name in worker.hidden_nodes.value
    assert worker.nodes.value == set()
    assert await worker.multicall("stats", "count") == ({}, {})


@pytest.mark.real_time
@pytest.mark.parametrize("hidden", [False, True])
async def test_client_reaches_its_worker(hidden):
    async with (
        open_node(unique("worker"), cookie=COOKIE, hidden=hidden) as worker,
        open_client_node(epmd([worker.name]), cookie=COOKIE) as client,
    ):
        await check_client_reaches(client, worker)


@pytest.mark.parametrize("method", ["broadcast", "multicall"])
async def test_new_client_waits_for_its_workers(method):
    async with (
        open_node(unique("worker"), cookie=COOKIE) as worker,
        worker.open_mailbox("inbox") as inbox,
        open_client_node(epmd([worker.name]), cookie=COOKIE) as client,
    ):
        if method == "broadcast":
            await client.broadcast("inbox", 1)
            assert client.nodes.value == {worker.name}
            assert await inbox.receive() == 1
        else:
            with worker.expose({("m", "abs"): abs}):
                assert await client.multicall("m", "abs", -1) == ({worker.name: 1}, {})


@in_loop
async def test_client_reaches_its_worker_on_asyncio():
    async with (
        aio.open_node(unique("worker"), cookie=COOKIE, hidden=True) as worker,
        aio.open_client_node(epmd([worker.name]), cookie=COOKIE) as client,
    ):
        await check_client_reaches(client, worker)


@pytest.mark.real_time
async def test_command_is_not_a_peer():
    async with open_node(unique("worker"), cookie=COOKIE, hidden=True) as worker:
        seen = []
        worker.subscribe(lambda _change: seen.append(worker.nodes.value))
        async with running("watch", worker.name):
            await worker.hidden_nodes.wait_value(bool)

        assert set(seen) == {frozenset()}


@pytest.mark.parametrize(
    ("basename", "is_peer"),
    [
        ("ANONYMOUS12_3fa09c", False),
        ("barnacle_1_3fa09c", False),
        (f"ANONYMOUS{random_basename()}", False),
        (f"barnacle_{random_basename()}", False),
        ("worker1_3fa09c", True),  # `barnacle serve` without a name
        ("barnacle_worker", True),
        ("barnacle_1", True),
        ("ANONYMOUS_VOTES", True),
    ],
    ids=range(8),  # Each worker of pytest-xdist has other random names.
)
async def test_only_generated_names_are_omitted(basename, is_peer, autojump_clock, network):
    async with (
        network.open_node(A, hidden=True) as node,
        network.open_node(f"{basename}@memory", hidden=True) as other,
    ):
        await node.connect(other.name)
        assert node.nodes.value == ({other.name} if is_peer else set())

        await node.disconnect(other.name)
        assert node.nodes.value == set()
