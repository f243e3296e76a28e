"""When a client gives up the calls that wait for a connection."""

import pytest
import trio

from barnacle_trio import epmd, open_barnacle
from barnacle_trio._node.node import runtime_of
from barnacle_trio.blocking._reachability import Reachability
from barnacle_trio.testing import MemoryNetwork

pytestmark = pytest.mark.real_time

CLIENT, WORKER = "client@127.0.0.1", "worker@127.0.0.1"


async def test_each_call_waits_from_its_start_or_from_the_loss(autojump_clock):
    network = MemoryNetwork()
    given_up = {}

    def watch(name):
        def give_up():
            given_up[name] = round(trio.current_time() - lost_at)

        reachability.watch(give_up)
        return give_up

    async with (
        network.open_node(CLIENT) as node,
        open_barnacle(epmd([WORKER]), node) as barnacle,
        trio.open_nursery() as nursery,
    ):
        reachability = Reachability(node.name, barnacle, "epmd()", 10)
        nursery.start_soon(reachability.run)
        async with network.open_node(WORKER):
            await reachability.wait_for_connection()
            finish_first = watch("finished")
            watch("early")
            await trio.sleep(30)

        lost_at = trio.current_time()
        await trio.sleep(4)
        reachability.unwatch(finish_first)
        watch("late")
        await trio.sleep(30)
        nursery.cancel_scope.cancel()

    assert given_up == {"early": 10, "late": 14}


async def test_error_describes_the_unfinished_dial_of_a_lost_peer(autojump_clock):
    network = MemoryNetwork()
    async with (
        network.open_node(CLIENT) as node,
        network.open_node(WORKER),
        open_barnacle(epmd([WORKER]), node) as barnacle,
    ):
        explain_wait = runtime_of(node).dialler.explain_wait
        reachability = Reachability(node.name, barnacle, "epmd()", 3, explain_wait=explain_wait)
        await reachability.wait_for_connection()
        network.cut(CLIENT, WORKER)
        await barnacle.nodes.wait_value(frozenset())
        await trio.sleep(3)
        message = str(reachability.unreachable_error())

    assert f"{WORKER}: it stopped responding. The next dial: no answer within " in message
