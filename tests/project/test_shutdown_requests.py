"""Stop the shop, which the manual gives as a model, while its web server has a request in flight.

The test runs the shop's `main` on an in-memory node. Its requests also use the cluster.
"""

import signal
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from barnacle_trio import epmd, open_pubsub
from examples.shop import __main__ as shop
from examples.shop import web
from tests.calls.remote.shop import nap
from tests.support.page_client import ask
from tests.support.process import WAIT_TIMEOUT, until

pytestmark = pytest.mark.real_time

PEER = "shop_peer@127.0.0.1"


@pytest.fixture
def run_shop(network, monkeypatch, port, tmp_path, capsys):
    """Return a function that runs the shop for one request, during which it gets SIGTERM."""

    async def run_shop(handle):
        """Handle the request with ``await handle(node, pubsub)``, and return its HTTP status."""

        @asynccontextmanager
        async def open_node(name, **_options):
            async with (
                network.open_node(name) as node,
                open_pubsub(node, "Cache") as pubsub,
            ):
                await node.connect(PEER)
                monkeypatch.setattr(web, "respond", partial(respond, node, pubsub))
                yield node

        async def respond(node, pubsub, *_request):
            signal.raise_signal(signal.SIGTERM)
            await handle(node, pubsub)
            return 200, b"done"

        monkeypatch.setattr(shop, "open_node", open_node)
        monkeypatch.setattr(shop, "local_epmd", lambda **_options: epmd([PEER]))
        monkeypatch.setattr(web, "SHUTDOWN_GRACE", 0)

        with trio.fail_after(WAIT_TIMEOUT):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(shop.main, "shop_1", port, tmp_path / "orders.db")
                await until(lambda: "is open" in capsys.readouterr().out)
                try:
                    return (await ask(port)).status
                except ConnectionError:
                    return None

    return run_shop


async def test_request_in_flight_can_still_call_and_broadcast(run_shop, network, nursery):
    async def handle(node, pubsub):
        await node.run(nap, 0.5)  # A drain that had started would end during this call.
        await pubsub.broadcast("changed", "user:1")

    async with (
        network.open_node(PEER) as peer,
        open_pubsub(peer, "Cache") as pubsub,
        pubsub.subscribe("changed") as messages,
    ):
        await nursery.start(peer.serve, nap)
        assert await run_shop(handle) == 200
        assert messages.receive_nowait() == b"user:1"


async def test_request_that_hangs_does_not_prevent_the_drain(
    steady_clock, run_shop, network, monkeypatch
):
    async def handle(_node, _pubsub):
        await trio.sleep_forever()

    monkeypatch.setattr(web, "REQUEST_TIMEOUT", 0.5)
    changes = []
    async with network.open_node(PEER) as peer:
        peer.subscribe(changes.append)
        assert await run_shop(handle) is None
        await until(lambda: not peer.nodes.value)

    assert changes[-1].reason == "left"
