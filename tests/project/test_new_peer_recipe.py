"""Follow the manual's recipe for calling a peer that connects before it serves its functions."""

import re

import pytest
import trio

from barnacle_trio import NotServedError
from tests.calls.remote.shop import nap
from tests.support.pages import PAGES

LOADING_SECONDS = 10


def read_recipe():
    """Return the manual's loop as an async function."""
    page = PAGES["docs/reference/events-and-logs.md"]
    [loop] = re.findall(r"`(while peer not in .*?)`", page)
    namespace = {"trio": trio}
    source = f"async def wait(node, peer, function):\n    {loop}"
    exec(source, namespace)  # noqa: S102 - the manual's own code
    return namespace["wait"]


async def test_recipe_waits_until_the_peer_serves(autojump_clock, a, b, nursery):
    async def load_and_serve():
        await trio.sleep(LOADING_SECONDS)
        await b.serve(nap)

    wait_until_served = read_recipe()
    nap_on_peer = nap.options(node=b.name, timeout=60)
    nursery.start_soon(load_and_serve)
    await a.connect(b.name)

    with pytest.raises(NotServedError):
        await a.run(nap_on_peer, 0)

    with trio.fail_after(LOADING_SECONDS):
        await wait_until_served(a, b.name, nap)
    assert await a.run(nap_on_peer, 0) == 0
