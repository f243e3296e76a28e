"""``if node.nodes:`` is always true, so it logs a warning."""

import inspect

import pytest

from barnacle_trio import aio, epmd, open_barnacle, open_client_node, open_node
from barnacle_trio.metrics import prometheus_text
from tests.aio.loops import in_loop
from tests.remote.shop import nap
from tests.support.beam import COOKIE, unique
from tests.support.process import until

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
    assert "use `await node.workers(function)`" in caplog.text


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


async def test_advised_test_finds_the_worker_of_a_client(node, nursery):
    await nursery.start(node.serve, nap)
    async with open_client_node(epmd([node.name]), cookie=COOKIE) as client:
        await client.hidden_nodes.wait_value(bool)

        assert await client.workers(nap) == [node.name]
        assert not client.nodes.value


async def test_advised_test_does_not_count_the_client_of_a_hidden_node():
    async with (
        open_node(unique("hidden"), cookie=COOKIE, hidden=True) as hidden,
        open_client_node(epmd([hidden.name]), cookie=COOKIE) as client,
    ):
        await until(lambda: client.name in hidden.hidden_nodes.value)

        assert await hidden.workers(nap) == []


async def test_advised_test_finds_the_hidden_worker_of_a_visible_node(node, nursery):
    async with open_node(unique("worker"), cookie=COOKIE, hidden=True) as worker:
        await nursery.start(worker.serve, nap)
        await node.connect(worker.name)

        assert await node.workers(nap) == [worker.name]
        assert not node.nodes.value
        assert not worker.nodes.value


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
