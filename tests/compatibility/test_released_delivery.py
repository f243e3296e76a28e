"""A released node gets the last messages of today's script, although it is busy."""

import pytest

from barnacle_trio import open_node
from tests.compatibility.releases import MARKS, RELEASES
from tests.node.test_delivery_sockets import LARGE, STORE, thaw_later
from tests.support.beam import COOKIE, unique

pytestmark = MARKS


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize(("count", "size"), [(1, LARGE), (90, 10_000)])
async def test_busy_released_node_gets_everything(run_version, nursery, release, count, size):
    name = unique("store")
    async with run_version(release, STORE, name, COOKIE) as store:
        await store.line("ready")
        async with open_node(unique("script"), cookie=COOKIE) as node:
            await node.connect(name)
            store.freeze()
            nursery.start_soon(thaw_later, store)
            for _ in range(count):
                await node.send(("inbox", name), bytes(size))
            await node.send(("inbox", name), b"last")

        assert await store.line("received") == f"received {count}"
