"""A node that discovery does not list meets its peers' peers before it relies on being alone."""

from contextlib import suppress

import trio

from barnacle_trio import PeerUnreachable, epmd
from tests.lab.simulation import open_simulation


async def hold_lock(process):
    with suppress(PeerUnreachable):
        async with process.node.lock("job"):
            with process.cluster.witness.owning(process.name, "job"):
                await trio.sleep_forever()


async def test_hub_that_exits_during_the_dials_leaves_one_owner(autojump_clock):
    """This ends each fast rollout under a cached list, which names only the last old node."""

    def discovery(_cluster, _process):
        return epmd(["old@memory"])

    async with open_simulation(hosts=["old", "x"], discovery=discovery) as cluster:
        cluster["x"].start_soon(hold_lock, cluster["x"])
        await trio.sleep(5)
        cluster.network.split(["x"], ["y"])  # It delays the dial by one retransmission.
        await cluster.start("y", program=hold_lock)
        await trio.sleep(0.3)
        await cluster["old"].drain(0)
        cluster.network.heal_all()
        await trio.sleep(10)
        assert [tenure.ending for tenure in cluster.witness.tenures] == [""], cluster.witness
