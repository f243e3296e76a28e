"""Which absent peers a node dials for its locks and shards, and how often."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import NodeName
from barnacle_trio._core.loop.listings import Listing
from barnacle_trio._owners.locks import peer_search
from tests.owners.test_stopped import A, B, C, count_dials, open_mesh, quorum_of


def meet(node, *names):
    quorum_of(node).search.meet(map(NodeName, names))


def close_connection(node, peer):
    """Close a connection as the network would, so that neither program has asked for it."""
    node._runtime.peers.get(peer).close("lost")


def hang_dials(monkeypatch, node):
    """Make the dials of names that start with ``dead`` hang. Return the list of those names."""
    hanging = []
    dial = node._runtime.network.dial

    async def hang(name):
        if name.startswith("dead"):
            hanging.append(name)
            await trio.sleep_forever()
        return await dial(name)

    monkeypatch.setattr(node._runtime.network, "dial", hang)
    return hanging


async def test_peer_that_discovery_has_dropped_is_not_redialled(network, autojump_clock):
    def discover(*nodes):
        names = frozenset(node.name for node in nodes)
        with quorum_of(a) as machine:
            machine.discovered(Listing(names, has_answered=True, is_conclusive=True))

    async with open_mesh(network, 2) as (a, b):
        discover(a, b)
        close_connection(a, B)
        discover(a)

        await trio.sleep(10)
        assert not a.nodes.value


async def test_dead_addresses_do_not_delay_a_takeover(network, monkeypatch, autojump_clock):
    async with open_mesh(network, 2) as (a, b):
        hanging = hang_dials(monkeypatch, a)
        meet(a, *(f"dead{number}@memory" for number in range(200)))
        await wait_all_tasks_blocked()
        async with b.lock("x"):
            assert len(hanging) == peer_search.MAX_CONCURRENT_DIALS
            b._runtime.network.is_listening = False
            close_connection(b, A)
            with trio.fail_after(1):
                async with a.lock("x"):
                    pass


async def test_introductions_are_bounded(a, monkeypatch, autojump_clock):
    dials = count_dials(monkeypatch, a)
    meet(a, *(f"absent{number}@memory" for number in range(200)))
    await trio.sleep(60)
    assert len(dials) == peer_search.MAX_INTRODUCTIONS


async def test_repeated_introductions_share_their_dials(a, monkeypatch, autojump_clock):
    dials = count_dials(monkeypatch, a)
    for _ in range(100):
        meet(a, a.name, C)
        await trio.sleep(peer_search.REPEAT_DELAY / 200)
    assert dials == [C]

    await trio.sleep(60)
    assert dials == [C, C]


@pytest.mark.parametrize("after", [0, sum(peer_search.FIRST_DELAYS) + 0.1])
async def test_lost_peer_is_connected_only_if_it_is_introduced(network, after, autojump_clock):
    async with open_mesh(network, 2) as (a, _):
        close_connection(a, B)
        await trio.sleep(after)
        quorum_of(a).search.meet_if_unknown(NodeName(B))
        await wait_all_tasks_blocked()
        assert not a.nodes.value

        meet(a, B)
        await trio.sleep(peer_search.REPEAT_DELAY)
        assert a.nodes.value == {B}


async def test_only_the_peers_of_peers_depend_on_auto_connect(a, b, monkeypatch, autojump_clock):
    manager = a._runtime.manager
    monkeypatch.setattr(manager, "settings", manager.settings._replace(auto_connect="never"))
    quorum_of(a).search.meet_if_unknown(b.name)
    await trio.sleep(10)
    assert not a.nodes.value

    meet(a, b.name)
    await trio.sleep(1)
    assert a.nodes.value == {b.name}
