"""The manual's way to test a lost worker: a fake that disconnects its caller."""

import pytest

from barnacle_trio import ProcessDown, current_node, remote
from barnacle_trio.testing import open_client
from tests.calls.remote.shop import CALLER, open_cluster


@remote
async def price(item: str) -> int:
    return 3


def losing_worker(caller):
    async def fake(item):
        if item == "lost":
            await current_node().disconnect(caller)
        return 3

    return price.implement(fake)


async def test_node_loses_the_worker():
    async with open_cluster(losing_worker(CALLER)) as (caller, _):
        with pytest.raises(ProcessDown):
            await caller.run(price, "lost")


def test_client_loses_the_worker_and_reconnects():
    with open_client(losing_worker("client@127.0.0.1")) as client:
        with pytest.raises(ProcessDown):
            client.run(price, "lost")
        assert client.run(price, "fig") == 3
