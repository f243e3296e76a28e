"""How a node without a barnacle learns that a real peer has exited, or has not."""

import logging

import pytest
import trio

from barnacle_trio import Atom, FixedPort, NodeName, PeerUnreachable, open_node
from barnacle_trio._beam.connections.dial import proves_exit
from barnacle_trio._owners.rules.inputs import Ending, Peer
from tests.owners.test_locks import RESOURCE, SET_LOCK, is_free, open_mixed_cluster
from tests.owners.test_stopped import quorum_of
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.cluster_lab import open_peer
from tests.support.process import until
from tests.support.tls_lab import Lab, open_tls_pair

pytestmark = pytest.mark.real_time


def stop_node(node):
    """Make a node miss more peers than it has."""
    keeper = quorum_of(node)
    for number in range(10):
        name = f"missing{number}@127.0.0.1"
        with keeper as machine:
            machine.connected(Peer(NodeName(name), creation=1))
            machine.disconnected(NodeName(name), Ending.SILENT)
    keeper.search.look_for_lost = lambda **_options: None
    assert keeper.is_stopped


async def test_killed_peers_are_not_missed():
    async with (
        open_node(unique("survivor"), cookie=COOKIE) as node,
        open_peer(discover=[node.name]) as one,
        open_peer(discover=[node.name]) as other,
    ):
        await node.nodes.wait_value(lambda nodes: len(nodes) == 2)
        async with node.lock("x"):
            await one.kill()
            await other.kill()
            await until(lambda: all(quorum_of(node).has_gone(peer.name) for peer in (one, other)))
        assert await is_free(node)


async def test_peer_that_only_disconnects_is_missed_but_logs_nothing(tmp_path, caplog):
    caplog.set_level(logging.INFO)
    tls = Lab(tmp_path).options()
    async with open_tls_pair(tls, tls) as (one, other):
        await one.connect(other.name)
        await other.disconnect(one.name)
        await until(lambda: not one.nodes.value)
        caplog.clear()

        await one._runtime.dialler.try_port(other.name)
        await trio.sleep(0.1)
        assert not quorum_of(one).has_gone(other.name)
        assert not one.nodes.value
        assert not caplog.messages

        other._runtime.network.stop_listening()
        await one._runtime.dialler.try_port(other.name)
        assert quorum_of(one).has_gone(other.name)


async def test_refusal_of_a_fixed_port_is_an_exit(port):
    name = unique("absent", "127.0.0.2")
    async with open_node(unique("node"), cookie=COOKIE, epmd=FixedPort(port)) as node:
        failures = []
        node._runtime.dialler.on_failure = lambda _name, error: failures.append(error)
        with pytest.raises(PeerUnreachable):
            await node.connect(name)
        assert [*map(proves_exit, failures)] == [True]


async def test_stopped_node_grants_the_locks_and_names_of_beam_nodes(erlang):
    async with (
        open_node(unique("stopped"), cookie=COOKIE, member=True) as node,
        open_beam(erlang) as beam,
    ):
        await node.connect(beam.name)
        await node.members.wait_value(bool)
        stop_node(node)

        assert await beam.eval(SET_LOCK) == "true"
        assert await beam.eval("global:register_name(from_beam, self())") == "yes"
        assert await node.whereis_name(Atom("from_beam")) is not None
        async with node.open_mailbox() as box:
            assert await node.register_name(Atom("from_python"), box)
        with pytest.raises(PeerUnreachable, match="only 2 of 12"):
            await is_free(node)


async def test_lock_of_a_beam_node_outlasts_its_connection_but_not_its_exit(erlang):
    async with open_mixed_cluster(erlang, 1, 1) as (node, beam):
        assert await beam.eval("global:sync()") == "ok"
        assert await beam.eval(SET_LOCK) == "true"
        await node.disconnect(beam.name)
        assert not await is_free(node, RESOURCE)

        await beam.kill()
        await until(lambda: quorum_of(node).has_gone(beam.name))
        assert await is_free(node, RESOURCE)
