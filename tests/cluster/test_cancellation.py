"""Cancel real nodes at every checkpoint in turn. Nothing may leak, and a retry must work."""

import pytest
import trio

from barnacle_trio import NodeName, PeerUnreachable, epmd, local_epmd, open_barnacle, open_node
from barnacle_trio.epmd import names
from tests.support.beam import COOKIE, NO_AUTO_CONNECT, open_beam, unique
from tests.support.checkpoints import cancel_at_every_checkpoint
from tests.support.cluster_lab import has, open_nodes, sees
from tests.support.process import until
from tests.support.scale import count_open_sockets

pytestmark = pytest.mark.real_time


class LeakCheck:
    """Detects sockets and tasks that were created after this object."""

    def __init__(self):
        self._before = self._now()

    @staticmethod
    def _now():
        return count_open_sockets(), trio.lowlevel.current_statistics().tasks_living

    async def assert_clean(self):
        """Wait for the counts to return to normal. The other end closes its socket a bit later."""

        async def is_unchanged():
            await trio.testing.wait_all_tasks_blocked()
            return self._now() == self._before

        try:
            await until(is_unchanged, 5)
        except trio.TooSlowError:
            raise AssertionError(
                f"(sockets, tasks) were {self._before}, and are now {self._now()}"
            ) from None


async def test_cancel_single_node():
    name = unique("py")
    leak_check = LeakCheck()

    async def open_and_leave():
        async with open_node(name, cookie=COOKIE):
            await trio.lowlevel.checkpoint()

    async def check():
        await leak_check.assert_clean()
        with pytest.raises(PeerUnreachable):  # The embedded port mapper has stopped.
            await names("127.0.0.1")

    assert await cancel_at_every_checkpoint(open_and_leave, check) >= 3


async def test_cancel_node_in_cluster():
    name = unique("py")
    async with open_nodes(2) as others:
        leak_check = LeakCheck()

        async def join_and_leave():
            async with (
                open_node(name, cookie=COOKIE) as node,
                open_barnacle(local_epmd(), node) as barnacle,
            ):
                assert await barnacle.wait_for_nodes(2) == {other.name for other in others}
                await node.connect(others[0].name)
                await barnacle.refresh()

        async def check():
            for other in others:
                await has(other)
            await leak_check.assert_clean()
            assert NodeName(name).basename not in await names("127.0.0.1")

        assert await cancel_at_every_checkpoint(join_and_leave, check) >= 6


async def check_connecting(node, peer, peer_has):
    """Cancel a connect in the caller or in the dialling task, and check that a retry works."""
    leak_check = LeakCheck()

    async def check():
        await node.disconnect(peer)
        await peer_has()
        await leak_check.assert_clean()

    async def connect():
        await node.connect(peer)

    worker = f"connection to {peer}"
    assert await cancel_at_every_checkpoint(connect, check, worker=worker) >= 5
    await node.connect(peer)
    await peer_has(node.name)
    assert node.nodes.value == {peer}


@pytest.mark.slow
async def test_cancel_connect():
    async with open_nodes(2) as (node, peer):
        await check_connecting(node, peer.name, lambda *nodes: has(peer, *nodes))


async def test_cancel_connect_to_beam(erlang):
    async with open_nodes(1) as [node], open_beam(erlang, flags=NO_AUTO_CONNECT) as beam:
        await check_connecting(node, beam.name, lambda *nodes: sees(beam, *nodes))


async def test_cancel_refresh():
    async with (
        open_nodes(3) as (node, *peers),
        open_barnacle(epmd([peer.name for peer in peers]), node, poll_interval=3600) as barnacle,
    ):

        async def disconnect_all():
            for peer in peers:
                await node.disconnect(peer.name)
                await has(peer)

        await barnacle.refresh()
        await disconnect_all()
        await trio.testing.wait_all_tasks_blocked(0.1)
        leak_check = LeakCheck()

        async def check():
            # A cancelled refresh continues in the background. This one starts after it.
            assert (await barnacle.refresh()).nodes == {peer.name for peer in peers}
            await disconnect_all()
            await leak_check.assert_clean()

        assert await cancel_at_every_checkpoint(barnacle.refresh, check) >= 1
