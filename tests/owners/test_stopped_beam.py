"""A Python node stops on real sockets too, and does not hold up the BEAM nodes that it reaches."""

import pytest
import trio

from barnacle_trio import Atom, PeerUnreachable, epmd, open_barnacle, open_node
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.cluster_lab import open_stalled, sees

pytestmark = pytest.mark.real_time


@pytest.mark.parametrize("member", [False, True], ids=["guest", "member"])
async def test_beam_nodes_keep_their_names_and_locks(erlang, mapper, member):
    async with (
        open_beam(erlang) as beam,
        open_stalled(3, "mute") as unreachable,
        open_node(unique("py"), cookie=COOKIE, member=member) as node,
        open_barnacle(epmd([beam.name, *unreachable]), node) as barnacle,
    ):
        await barnacle.wait_for_nodes(1)
        await sees(beam, node.name, kind="visible")
        with pytest.raises(PeerUnreachable, match="only 2 of 5 nodes"):
            async with node.lock(Atom("ledger"), wait=False):
                pass

        assert await beam.eval("global:sync()") == "ok"
        assert await beam.eval("global:register_name(leader, self())") == "yes"
        assert (await node.whereis_name(Atom("leader"))).node.name == beam.name
        assert await beam.eval("global:unregister_name(leader)") == "ok"
        lock = "global:trans({ledger, self()}, fun() -> held end, [node() | nodes()], 0)"
        assert await beam.eval(lock) == "held"


async def test_owner_stops_when_it_loses_a_beam_hub(erlang, mapper):
    async def hold_until_hub_is_lost():
        async with owner.lock(Atom("ledger")):
            while not owner._runtime.cluster.driver.machine.quorum._peers_of:  # noqa: ASYNC110
                await trio.sleep(0.05)
            await owner.disconnect(beam.name)
            await trio.sleep_forever()

    async with (
        open_beam(erlang) as beam,
        open_node(unique("owner"), cookie=COOKIE) as owner,
        open_node(unique("standby"), cookie=COOKIE, allow=beam.name) as standby,
    ):
        for node in (owner, standby):
            await node.connect(beam.name)
        await sees(beam, owner.name, standby.name, kind="visible")
        with trio.fail_after(30), pytest.raises(PeerUnreachable, match="only 1 of 3 nodes"):
            await hold_until_hub_is_lost()


async def test_starting_node_waits_for_a_peer_whose_port_accepts(mapper):
    async with (
        open_stalled(1, "mute") as paused,
        open_node(unique("a"), cookie=COOKIE) as node,
        open_barnacle(epmd([node.name, *paused]), node),
    ):
        with pytest.raises(PeerUnreachable, match="may still own something"):
            async with node.lock(Atom("ledger"), wait=False):
                pass
