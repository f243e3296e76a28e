"""Names that come only from `remember` do not hide an outage of discovery."""

import pytest
import trio

from barnacle_trio import (
    DiscoveryError,
    epmd,
    fallback,
    merge,
    only,
    open_barnacle,
    remember,
    rename,
    run_once,
)
from barnacle_trio.testing import FakeTransport, ScriptedStrategy

A, B, C = "a@host", "b@host", "c@host"
DOWN = DiscoveryError("the inventory is down")


def in_nursery(strategy):
    async def find_nodes(local):
        async def ask():
            names.extend(await strategy(local))

        names = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
        return names

    return find_nodes


FAILING = {
    "plain": lambda strategy: strategy,
    "only": lambda strategy: only(strategy, "b"),
    "rename": lambda strategy: rename(strategy, lambda _name: C),
    "merge with no nodes": lambda strategy: merge(strategy, epmd([])),
    "merge with a filtered seed": lambda strategy: only(merge(strategy, epmd([C])), "b"),
    "fallback that is down": lambda strategy: fallback(strategy, ScriptedStrategy(DOWN)),
    "nursery": in_nursery,
}
WORKING = {
    "merge with the same node": lambda strategy: merge(strategy, epmd([B])),
    "fallback to a seed": lambda strategy: fallback(strategy, epmd([C])),
}


@pytest.fixture
async def status_after(network, tmp_path):
    async def status_after(*later_answers, wrap=FAILING["plain"]):
        strategy = wrap(remember(ScriptedStrategy([B], *later_answers), tmp_path / "nodes.json"))
        async with (
            network.open_node(A) as node,
            network.open_node(B),
            network.open_node(C),
            open_barnacle(strategy, node, poll_interval=30) as barnacle,
        ):
            await trio.sleep(400)
            [peer, *_] = node.nodes.value
            await node.disconnect(peer)
            await barnacle.refresh()
            assert peer in node.nodes.value  # Remembered nodes are still dialled.
            return node.status()

    return status_after


@pytest.mark.parametrize("wrapper", FAILING)
async def test_outage_is_reported(autojump_clock, status_after, wrapper):
    status = await status_after(DOWN, wrap=FAILING[wrapper])
    assert status.headline.text == "Discovery is failing"
    assert status.barnacles[0].discovery.answer == "partial"
    assert status.barnacles[0].discovery.last_good_s > 380


async def test_remembered_names_survive_an_exception_group(tmp_path):
    strategy = in_nursery(remember(ScriptedStrategy([B], DOWN), tmp_path / "nodes.json"))
    await run_once(strategy, FakeTransport())
    assert (await run_once(strategy, FakeTransport(reachable=[B]))).nodes == {B}


@pytest.mark.parametrize("wrapper", WORKING)
async def test_node_from_another_source_is_a_success(autojump_clock, status_after, wrapper):
    assert (await status_after(DOWN, wrap=WORKING[wrapper])).headline.level == "whole"


@pytest.mark.parametrize("answer", [[B], DiscoveryError("half", partial=[B])], ids=repr)
async def test_node_from_the_source_ends_the_outage(autojump_clock, status_after, answer):
    assert (await status_after(DOWN, answer)).headline.level == "whole"
