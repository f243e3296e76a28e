"""When a node stops announcing itself through `gossip` or `postgres`, and what its peers do."""

from functools import partial

import pytest
import trio

from barnacle_trio import NodeDown, open_barnacle, postgres
from barnacle_trio.testing import EventRecorder
from tests.support.gossip_lab import fast_gossip
from tests.support.process import until
from tests.support.programs import skip_reason
from tests.support.strategies import serving

pytestmark = pytest.mark.slow

A, B, C = "a@127.0.0.1", "b@127.0.0.1", "c@127.0.0.1"


@pytest.fixture(params=["gossip", "postgres"])
async def make_strategy(request, port):
    if request.param == "gossip":
        return partial(fast_gossip, port)

    pytest.importorskip("psycopg", reason=skip_reason("libpq"), exc_type=ImportError)
    database = request.getfixturevalue("database_of_worker")
    await database.ensure_running()
    return partial(postgres, database.dsn(), interval=0.3)


async def test_peer_prunes_a_node_after_a_shutdown(make_strategy, network, steady_clock):
    strategy = make_strategy(expire_after=1)
    recorder = EventRecorder()
    async with (
        network.open_node(A) as a,
        network.open_node(B) as b,
        network.open_node(C),
        serving(strategy, C),  # Without a third node, the empty result would prune no node.
        open_barnacle(strategy, b) as stopped,
        open_barnacle(
            strategy, a, listener=recorder.send, poll_interval=0.1, prune_after=0.2
        ) as peer,
    ):
        await peer.wait_for_nodes(2)
        await stopped.wait_for_nodes(2)
        await stopped.shutdown()
        assert A in b.nodes.value

        await until(lambda: recorder.of(NodeDown))
        assert [(event.node, event.reason) for event in recorder.of(NodeDown)] == [(B, "pruned")]


async def test_only_the_drain_of_the_barnacle_says_goodbye(make_strategy, network, steady_clock):
    strategy = make_strategy(expire_after=1000)
    async with (
        serving(strategy, A, poll=0.01) as peer,
        network.open_node(B) as node,
        open_barnacle(strategy, node) as barnacle,
    ):
        await peer.names(B)
        await node.drain()
        await trio.sleep(1)  # A goodbye would arrive in this time.
        await peer.names(B)

        await barnacle.drain()
        await peer.names()


async def test_replacement_discovers_the_draining_owner(make_strategy, network, steady_clock):
    async def hold(*, task_status):
        async with old.lock("x"):
            task_status.started()
            await trio.sleep_forever()

    started, finish = trio.Event(), trio.Event()

    async def slow():
        started.set()
        await finish.wait()

    async with (
        network.open_node(A) as old,
        network.open_node(B) as new,
        network.open_node(C, hidden=True) as caller,
        open_barnacle(make_strategy(expire_after=1000), old) as barnacle,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(hold)
        with old.expose({("work", "slow"): slow}):
            nursery.start_soon(caller.rpc, old.name, "work", "slow")
            await started.wait()
            nursery.start_soon(barnacle.drain, 1000)
            await until(lambda: old._runtime.phase.is_draining)

            async with open_barnacle(make_strategy(expire_after=1000), new) as replacement:
                await replacement.wait_for_nodes(1)
                async with new.lock("x", wait=False) as held:
                    assert not held
        nursery.cancel_scope.cancel()
