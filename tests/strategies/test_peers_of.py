"""Tests for `peers_of`, with which a node that knows one peer finds the whole mesh."""

from contextlib import asynccontextmanager
from itertools import combinations, cycle

import pytest
import trio

from barnacle_trio import custom_transport, open_barnacle, open_node, peers_of, run_once
from barnacle_trio._base.errors import ConfigurationError, DiscoveryError
from barnacle_trio.testing import FakeTransport
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.cluster_lab import connects, open_all, open_nodes
from tests.support.strategies import ask

A = "a@10.0.0.1"
B = "b@10.0.0.2"
C = "c@10.0.0.3"
ME = "me@10.0.0.9"


@asynccontextmanager
async def mesh(network, *names, hidden=False):
    """Provide fully connected nodes, and one more node that knows none of them."""
    opening = (network.open_node(name, hidden=hidden and name == ME) for name in (*names, ME))
    async with open_all(opening) as (*nodes, me):
        for one, other in combinations(nodes, 2):
            await one.connect(other.name)
        yield me, *nodes


async def once(node, *seeds):
    with trio.fail_after(60):
        return await run_once(peers_of(seeds), node)


@pytest.mark.parametrize(
    ("nodes", "complaint"),
    [(A, "takes a list"), (None, "takes a list"), ([], "at least one"), (["x"], "'x'")],
)
def test_invalid_arguments(nodes, complaint):
    with pytest.raises(ConfigurationError, match=complaint):
        peers_of(nodes)


async def test_requires_a_node():
    alone = await ask(peers_of([A]))
    assert alone.kind == "failed"
    assert "needs a local node to query other nodes" in alone.error.reason
    with pytest.raises(DiscoveryError, match="needs a local node to query other nodes"):
        await run_once(peers_of([A]), FakeTransport())


async def test_shared_list_forms_mesh(network, autojump_clock):
    """The first node starts with no other seed to query."""
    names = {A, B, C, ME}
    async with (
        open_all(map(network.open_node, sorted(names))) as nodes,
        open_all(open_barnacle(peers_of([A]), node) for node in nodes),
    ):
        with trio.fail_after(60):
            for node in nodes:
                await node.nodes.wait_value(frozenset(names - {node.name}))


async def test_unreachable_seed_is_partial(network, autojump_clock):
    async with mesh(network, A, B) as (me, *_):
        with pytest.raises(DiscoveryError, match=C):
            await once(me, C)
        result = await once(me, A, C)
        assert result.nodes == {A, B}
        assert C in result.discovery_error.reason
        assert C in result.failed


async def test_custom_transport_error(network, autojump_clock):
    async def connect(name):
        if name == C:
            raise KeyError("no such cable")
        await me.connect(name)

    async with mesh(network, A, B) as (me, *_):
        result = await run_once(peers_of([A, C]), custom_transport(me, connect=connect))
        assert result.nodes == {A, B}
        assert "no such cable" in str(result.discovery_error)


async def test_down_host_does_not_delay_answer(network, autojump_clock):
    async with mesh(network, A, B) as (me, *_), network.open_node(C):
        network.cut(ME, C)
        begun = trio.current_time()
        async with open_barnacle(peers_of([A, C]), me) as barnacle:
            await barnacle.wait_for_nodes(2)
            assert trio.current_time() - begun < 3
            network.heal(ME, C)
            await barnacle.nodes.wait_value(frozenset({A, B, C}))


@pytest.mark.parametrize("hidden", [False, True])
async def test_seed_loss_keeps_connections(network, autojump_clock, hidden):
    async with (
        mesh(network, A, B, C, hidden=hidden) as (me, seed, *_),
        open_barnacle(peers_of([A]), me, prune_after=5) as mine,
    ):
        with trio.fail_after(60):
            await mine.wait_for_nodes(3)
        await seed.disconnect(B)
        await trio.sleep(30)
        assert mine.nodes.value == {A, B, C}
        await seed.drain(0)
        await trio.sleep(30)
        assert mine.nodes.value == {B, C}


async def test_refusing_node_is_not_redialled(network, autojump_clock):
    dials = []
    async with network.open_node(A, allow="nobody"), network.open_node(ME) as me:
        connect = me.connect

        async def counted(name):
            dials.append(name)
            await connect(name)

        me.connect = counted
        async with open_barnacle(peers_of([A]), me) as barnacle:
            for _ in range(5):
                with pytest.raises(DiscoveryError, match=A):
                    await barnacle.refresh()
    assert dials == [A]


async def test_refusing_seed_is_retried_later(network, autojump_clock):
    async with network.open_node(ME) as me, open_barnacle(peers_of([A]), me) as barnacle:
        async with network.open_node(A, allow="nobody"):
            await trio.sleep(20)
        async with network.open_node(A):
            with trio.fail_after(100):
                await barnacle.wait_for_nodes(1)


async def test_seed_that_was_not_up_is_queried_in_the_next_round(network, autojump_clock):
    strategy = peers_of([A])
    async with network.open_node(ME) as me:
        with pytest.raises(DiscoveryError, match=A):
            await run_once(strategy, me)

        async with network.open_node(A):
            assert (await run_once(strategy, me)).nodes == {A}


async def test_refusing_seed_is_queried_once_it_has_connected(network, autojump_clock):
    strategy = peers_of([A])
    async with network.open_node(ME) as me, network.open_node(B):
        async with network.open_node(A, allow="nobody"):
            with pytest.raises(DiscoveryError, match=A):
                await run_once(strategy, me)

        async with network.open_node(A) as seed:
            await seed.connect(B)
            await seed.connect(ME)
            assert (await run_once(strategy, me)).nodes == {A, B}


async def test_answer_status_false_hides_peers():
    async with (
        open_node(unique("quiet"), cookie=COOKIE, answer_status=False) as quiet,
        open_node(unique("py"), cookie=COOKIE) as node,
    ):
        with pytest.raises(DiscoveryError, match=f"{quiet.name} did not return its list of peers"):
            await once(node, quiet.name)


async def test_python_and_beam_exchange_peers(erlang):
    async with (
        open_nodes(2) as (node, newcomer),
        open_beam(erlang) as first,
        open_beam(erlang) as second,
    ):
        assert await connects(first, second.name)
        assert (await once(node, first.name)).nodes == {first.name, second.name}
        peers = await second.eval(f"erpc:call('{node.name}', erlang, nodes, [])")
        assert set(peers.strip("[]").split(",")) == {f"'{first.name}'", f"'{second.name}'"}
        found = await once(newcomer, node.name)
        assert found.nodes == {node.name, first.name, second.name}
        assert found.discovery_error is None


@pytest.mark.slow
async def test_dead_seed_does_not_make_discovery_unstable(network, autojump_clock, caplog):
    delays = cycle([5, 0.5])  # The dial outlasts every other round.

    async def connect(name):
        if name == C:
            await trio.sleep(next(delays))
        await me.connect(name)

    async with (
        mesh(network, A) as (me, _),
        open_barnacle(peers_of([A, C]), custom_transport(me, connect=connect)),
    ):
        await trio.sleep(600)

    warnings = [line for line in caplog.messages if "discovery" in line]
    assert 1 <= len(warnings) <= 2
    assert "unstable" not in caplog.text


async def test_error_of_seed_is_forgotten_once_it_connects(network, autojump_clock):
    strategy = peers_of([A, C])
    async with mesh(network, A) as (me, _):
        await run_once(strategy, me)
        async with network.open_node(C):
            await me.connect(C)
            network.cut(ME, C)
            result = await run_once(strategy, me)
    assert result.discovery_error.reason == f"{C} did not respond in time"
