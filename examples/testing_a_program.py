"""Test your own program without a network or Erlang, on a virtual clock.

    pytest -o addopts= examples/testing_a_program.py

It needs pytest-trio, and ``trio_mode = true`` in pytest's configuration. ``-o addopts=`` drops
the options of this repository's own tests, which need pytest-xdist.
"""

# ruff: noqa: S101 - tests use assert

import pytest
import trio
from trio.testing import MockClock

from barnacle_trio import Barnacle, NodeDown, NodeUp, epmd, open_barnacle
from barnacle_trio.testing import EventRecorder, FakeTransport, MemoryNetwork, ScriptedStrategy


async def has_quorum(barnacle: Barnacle, size: int) -> bool:
    """The code under test: wait up to ten seconds for a majority of ``size`` nodes."""
    with trio.move_on_after(10):
        await barnacle.wait_for_nodes(size // 2, held_for=1)
        return True
    return False


async def test_two_of_three_are_a_quorum(autojump_clock: MockClock) -> None:
    transport = FakeTransport("me@127.0.0.1", reachable=["you@127.0.0.1"])
    strategy = ScriptedStrategy(["you@127.0.0.1", "absent@127.0.0.1"])
    async with open_barnacle(strategy, transport) as barnacle:
        assert await has_quorum(barnacle, 3)


async def test_failed_discovery_keeps_nodes(autojump_clock: MockClock) -> None:
    transport = FakeTransport("me@127.0.0.1", reachable=["you@127.0.0.1"])
    strategy = ScriptedStrategy(["you@127.0.0.1"], OSError("no route to the name server"))
    async with open_barnacle(strategy, transport) as barnacle:
        await barnacle.wait_for_nodes(1)
        await trio.sleep(3600)
        assert strategy.count > 100
        assert barnacle.nodes.value == {"you@127.0.0.1"}


async def test_reconnects_after_partition(autojump_clock: MockClock) -> None:
    # These are real nodes with the real protocol, on an in-memory network.
    network = MemoryNetwork()
    recorder = EventRecorder()
    async with (
        network.open_node("me@127.0.0.1", failure_timeout=10) as me,
        network.open_node("you@127.0.0.1") as you,
        open_barnacle(epmd([you.name]), me, listener=recorder.send) as barnacle,
    ):
        await barnacle.wait_for_nodes(1, held_for=1)

        cut_at = trio.current_time()
        network.cut(me.name, you.name)
        down = await recorder.wait_for(NodeDown)
        assert down.reason == "silent"
        assert down.at - cut_at == pytest.approx(10, abs=3)

        recorder.clear()
        network.heal(me.name, you.name)
        await recorder.wait_for(NodeUp)
        await barnacle.wait_for_nodes(1, held_for=60)
