"""More peers than ``max_dials``, with dials that take seconds or go on after the peer is up."""

import math
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from barnacle_trio import NodeDown, custom_transport, open_barnacle
from barnacle_trio._core.loop.peers import MIN_HEALTHY_UPTIME
from barnacle_trio.testing import EventRecorder, MemoryNetwork, ScriptedStrategy
from barnacle_trio.testing._memory import _MemoryPipe
from tests.support.cluster_lab import open_all

LOCAL = "local@memory"
HEALTHY = "healthy@memory"
PEERS = [f"app@host{number}" for number in range(8)]
MAX_DIALS = 4
LOGIN_SECONDS = 3


def reconnect_bound(peer_count):
    """Return the bound in docs/reference/failures.md, for the default timeouts."""
    return 5 + (1 + 3 * math.ceil(peer_count / MAX_DIALS)) * 7


class Pool:
    """The connections of a custom transport, and several ways to open one."""

    def __init__(self):
        self.connected = set()

    async def list_then_log_in(self, name, seconds=LOGIN_SECONDS):
        await trio.sleep(0.2)
        self.connected.add(name)
        try:
            await trio.sleep(seconds)
        except trio.Cancelled:
            self.connected.discard(name)
            raise

    async def list_then_hang(self, name):
        await self.list_then_log_in(name, math.inf)

    async def log_in_then_list(self, name):
        await trio.sleep(LOGIN_SECONDS)
        self.connected.add(name)

    async def hang_while_peer_dials_in(self, name):
        await trio.sleep(0.2)
        self.connected.add(name)
        await trio.sleep_forever()

    async def disconnect(self, name):
        await trio.lowlevel.checkpoint()
        self.connected.discard(name)

    async def list_nodes(self):
        await trio.lowlevel.checkpoint()
        return set(self.connected)

    def transport(self, connect):
        return custom_transport(
            name=LOCAL, connect=connect, disconnect=self.disconnect, list_nodes=self.list_nodes
        )


@asynccontextmanager
async def open_nodes():
    """Yield a local node and its peers, which are not connected yet."""
    network = MemoryNetwork()
    async with (
        open_all(network.open_node(name) for name in PEERS) as peers,
        network.open_node(LOCAL, hidden=True) as node,
    ):
        yield node, peers


async def check_all_connect_without_false_loss(transport, disconnect):
    """Check the first dials, and the dials after ``disconnect`` has dropped every peer."""

    async def discover(_local):
        # On a mock clock, a dial that starts at a whole second would be preempted in the same
        # instant in which the pool is polled. The poll could then list the peer of that dial.
        await trio.sleep(0.5)
        return PEERS

    recorder = EventRecorder()
    async with open_barnacle(
        discover, transport, max_dials=MAX_DIALS, listener=recorder.send
    ) as barnacle:
        await trio.sleep(reconnect_bound(len(PEERS)))
        assert barnacle.nodes.value == set(PEERS)
        assert recorder.of(NodeDown) == []

        async with trio.open_nursery() as nursery:
            for name in PEERS:
                nursery.start_soon(disconnect, name)
        await trio.sleep(reconnect_bound(len(PEERS)))
        assert barnacle.nodes.value == set(PEERS)
        assert sorted(event.node for event in recorder.of(NodeDown)) == PEERS


async def drop_from_other_side(peers, name):
    await peers[PEERS.index(name)].disconnect(LOCAL)


@pytest.mark.parametrize("connect", [Pool.list_then_log_in, Pool.log_in_then_list])
async def test_pool_with_slow_login_connects(connect, autojump_clock):
    pool = Pool()
    transport = pool.transport(partial(connect, pool))
    await check_all_connect_without_false_loss(transport, pool.disconnect)


async def test_nodes_on_slow_link_connect(autojump_clock, monkeypatch):
    async def deliver_late(pipe):
        await trio.sleep(0.6)
        pipe.pump()

    monkeypatch.setattr(_MemoryPipe, "_after_send", deliver_late)
    async with open_nodes() as (node, peers):
        await check_all_connect_without_false_loss(node, partial(drop_from_other_side, peers))


async def test_nodes_with_slow_login_connect(autojump_clock):
    async def connect_then_log_in(name):
        await node.connect(name)
        try:
            await trio.sleep(LOGIN_SECONDS)
        except trio.Cancelled:
            with trio.CancelScope(shield=True):
                await node.disconnect(name)
            raise

    async with open_nodes() as (node, peers):
        transport = custom_transport(node, connect=connect_then_log_in)
        await check_all_connect_without_false_loss(transport, partial(drop_from_other_side, peers))


@pytest.mark.parametrize(
    "connect_other", [Pool.list_then_log_in, Pool.list_then_hang, Pool.hang_while_peer_dials_in]
)
async def test_lost_peer_returns_while_connected_dials_hold_slots(connect_other, autojump_clock):
    async def connect(name):
        if name == HEALTHY:
            pool.connected.add(name)
        else:
            await connect_other(pool, name)

    pool = Pool()
    strategy = ScriptedStrategy([HEALTHY])
    async with open_barnacle(strategy, pool.transport(connect), max_dials=MAX_DIALS) as barnacle:
        await trio.sleep(MIN_HEALTHY_UPTIME)
        strategy.answer = [HEALTHY, *PEERS]
        await barnacle.wait_for_nodes(1 + MAX_DIALS)

        for _ in range(3):
            await pool.disconnect(HEALTHY)
            with trio.fail_after(reconnect_bound(1 + len(PEERS))):
                await barnacle.nodes.wait_value(lambda nodes: HEALTHY not in nodes)
                await barnacle.nodes.wait_value(lambda nodes: HEALTHY in nodes)
            await trio.sleep(MIN_HEALTHY_UPTIME)
