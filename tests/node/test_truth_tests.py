"""``if node.nodes:`` is always true, so it logs a warning."""

import inspect

import pytest

from barnacle_trio import aio, epmd, open_barnacle, open_client_node
from barnacle_trio.metrics import prometheus_text
from tests.aio.loops import in_loop
from tests.remote.shop import nap
from tests.support.beam import COOKIE, unique

pytestmark = pytest.mark.real_time


def locations(caplog):
    """Return the file and line that each warning of a truth test names."""
    matches = (message.partition(" tests an AsyncValue") for message in caplog.messages)
    return [location for location, found, _ in matches if found]


def assert_true_with_one_warning(owner, caplog):
    caplog.clear()
    assert not owner.nodes.value

    next_line = inspect.currentframe().f_lineno + 1
    assert owner.nodes
    assert owner.nodes

    assert locations(caplog) == [f"{__file__}:{next_line}"]
    assert "add `.value`" in caplog.text


async def test_truth_test_warns_once_on_trio(node, caplog):
    async with open_barnacle(epmd([node.name]), node) as barnacle:
        assert_true_with_one_warning(node, caplog)
        assert_true_with_one_warning(barnacle, caplog)


@in_loop
async def test_truth_test_warns_once_on_asyncio(caplog):
    async with (
        aio.open_node(unique("web"), cookie=COOKIE) as node,
        aio.open_barnacle(epmd([node.name]), node) as barnacle,
    ):
        assert_true_with_one_warning(node, caplog)
        assert_true_with_one_warning(barnacle, caplog)


async def test_library_makes_no_truth_test(node, nursery, caplog):
    await nursery.start(node.serve, nap)
    async with (
        open_barnacle(epmd([node.name]), node) as barnacle,
        open_client_node(epmd([node.name]), cookie=COOKIE) as client,
    ):
        await client.run(nap, 0)
        await barnacle.refresh()
        await barnacle.wait_for_nodes(0)
        node.status()
        prometheus_text(node)
        await node.drain(grace=1)

    assert locations(caplog) == []
