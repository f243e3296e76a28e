"""Tests of `Barnacle.drain`: the order of its steps, its timeouts and its events."""

import math

import pytest
import trio

from barnacle_trio import ConfigurationError, Draining, NodeDown, PeerDown, ShutDown, open_barnacle
from barnacle_trio._core.loop.strategy_service import DRAIN_MARGIN, LEAVE_TIMEOUT
from barnacle_trio.testing import (
    HANG,
    EventRecorder,
    FakeTransport,
    ScriptedStrategy,
    open_memory_nodes,
)
from barnacle_trio.testing._memory import MemoryNetwork
from tests.support.barnacles import A, B, C, Leaving, clean_up_in, open_connected, open_world
from tests.support.checkpoints import cancel_at_every_checkpoint


@pytest.mark.parametrize("paused", [False, True])
async def test_drain_notifies_and_closes(paused, autojump_clock):
    strategy = Leaving([A, B])
    async with open_connected(A, strategy=strategy) as world:
        world.transport.peer(B).on_connect = HANG
        await trio.sleep(9)
        if paused:
            await world.barnacle.pause(resume_after=0.5)  # The pause expires during the drain.
        await world.barnacle.drain(3.0)
        assert strategy.left == [9.0]
        assert world.transport.drains == [3.0]
        assert trio.current_time() == 10.0
        assert world.transport._dialling == 0
        assert world.transport.connected == frozenset()
        assert world.barnacle.status().state == "closed"
        assert [type(event) for event in world.recorder.events][-3:] == [
            Draining,
            NodeDown,
            ShutDown,
        ]


@pytest.mark.parametrize("strategy_class", [ScriptedStrategy, Leaving])
async def test_ordinary_drain_logs_no_warning(strategy_class, autojump_clock, caplog):
    async with open_connected(A, strategy=strategy_class([A])) as world:
        world.transport.dial_in(C)  # The strategy does not list this peer.
        await world.barnacle.drain()
    assert caplog.messages == []


@pytest.mark.parametrize(("cleanup", "left_at", "ended_at"), [(1, 2, 3), (20, 3, 21)])
async def test_drain_waits_for_a_cancelled_round(cleanup, left_at, ended_at, autojump_clock):
    """The strategy's `leave` waits for at most 2 s, and the end of the drain without a limit."""
    strategy = Leaving(clean_up_in(cleanup))
    async with open_world(strategy=strategy) as world:
        await trio.sleep(1)
        await world.barnacle.drain()
        assert (strategy.left, trio.current_time()) == ([left_at], ended_at)


async def test_drain_before_the_first_round_is_immediate(autojump_clock):
    for _ in range(50):  # Whether the poller has started depends on Trio's order of tasks.
        async with open_world() as world:
            await world.barnacle.drain()
    assert trio.current_time() == 0


async def test_peer_that_is_lost_during_a_drain_is_not_missed(autojump_clock, caplog):
    async with open_connected(A, strategy=Leaving([A])) as world, trio.open_nursery() as nursery:
        nursery.start_soon(world.barnacle.drain)
        await trio.sleep(0.5)
        world.transport.lose(A)
        peer = world.barnacle.status().peers[A]
        assert (peer.condition, peer.named_by) == ("gone", ())
    assert "reconnecting" not in caplog.text


async def test_drain_accepts_a_closed_transport(autojump_clock, caplog):
    class Closed(FakeTransport):
        async def _drain(self, _grace):
            raise trio.ClosedResourceError

    async with open_world(transport=Closed()) as world:
        await world.barnacle.drain()
        assert world.barnacle.status().state == "closed"
    assert caplog.messages == []


async def test_no_dials_or_pause_during_drain(autojump_clock):
    async with open_connected(A, strategy=Leaving([A])) as world:
        with pytest.raises(ConfigurationError, match="grace"):
            await world.barnacle.drain(-1)
        assert (await world.barnacle.refresh()).nodes == {A}, "the invalid call had no effect"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.barnacle.drain)
            await trio.sleep(0.5)
            world.transport.lose(A)
            await world.barnacle.pause(resume_after=0.1)
            await world.barnacle.resume()
            assert world.barnacle.status().state == "draining"
            with pytest.raises(trio.ClosedResourceError):
                await world.barnacle.refresh()
            assert world.barnacle.status().state == "closed", (
                "refresh() raises only after the drain"
            )
        assert len(world.transport.dials) == 1


async def test_drain_survives_failing_leave(autojump_clock, caplog):
    strategy = Leaving([A], error=OSError("no route"))
    transport = FakeTransport(reachable=[A], abilities={"subscribe"})
    async with open_connected(A, strategy=strategy, transport=transport) as world:
        await world.barnacle.drain()
    assert "leave() failed" in caplog.text


async def test_concurrent_drains_share_one(autojump_clock):
    strategy = Leaving([A])
    ends = []
    async with open_connected(A, strategy=strategy) as world:

        async def drain(after=0.0):
            await trio.sleep(after)
            await world.barnacle.drain()
            assert world.barnacle.status().state == "closed"
            ends.append(trio.current_time())

        async with trio.open_nursery() as nursery:
            for after in (0.0, 0.0, 0.5):
                nursery.start_soon(drain, after)
        await drain()
        assert ends == [1.0] * 4
        assert len(strategy.left) == len(world.transport.drains) == 1
        assert len(world.recorder.of(Draining)) == len(world.recorder.of(ShutDown)) == 1


async def test_waiting_caller_fails_a_moment_after_the_drain(autojump_clock):
    """In that moment, the program can cancel its tasks without getting an exception."""
    async with open_world() as world, trio.open_nursery() as nursery:
        nursery.start_soon(world.barnacle.drain)
        with pytest.raises(trio.ClosedResourceError):
            await world.barnacle.wait_for_nodes(1)
        assert trio.current_time() == 0.2


async def test_drain_times_out_stuck_steps(autojump_clock, caplog):
    class Stuck(FakeTransport):
        async def _drain(self, _grace):
            await trio.sleep_forever()

    strategy = Leaving([A], duration=1000)
    async with open_connected(A, strategy=strategy, transport=Stuck(reachable=[A])) as world:
        await world.barnacle.drain(3)
        assert trio.current_time() == LEAVE_TIMEOUT + 3 + DRAIN_MARGIN
        assert world.barnacle.status().state == "closed"
    assert "the strategy's leave() timed out" in caplog.text
    assert "the transport did not drain in time" in caplog.text


async def test_cancelled_drain_ends_closed(autojump_clock):
    states = []

    async def open_and_drain():
        async with open_connected(A, strategy=Leaving([A])) as world:
            try:
                await world.barnacle.drain(1)
            finally:
                states.append(world.barnacle.status().state)

    assert await cancel_at_every_checkpoint(open_and_drain) > 5
    assert set(states) <= {"running", "closed"}, (
        "it keeps running only if the drain had not started"
    )
    assert states.count("running") <= 1


async def test_invalid_or_cancelled_drain_can_be_repeated(autojump_clock):
    async with (
        open_memory_nodes(A, B) as (node, peer),
        open_barnacle(Leaving([B]), node) as barnacle,
    ):
        await barnacle.wait_for_nodes(1)
        with pytest.raises(ConfigurationError, match="finite"):
            await barnacle.drain(math.inf)
        assert barnacle.status().state == "running"

        with trio.move_on_after(0.5):
            await barnacle.drain()
        assert (barnacle.status().state, peer.nodes.value) == ("closed", {A})
        await barnacle.drain()
        await trio.sleep(1)
        assert not peer.nodes.value


async def test_only_the_node_can_drain_after_a_shutdown(autojump_clock):
    seen = []
    async with (
        open_memory_nodes(A, B) as (node, peer),
        open_barnacle(ScriptedStrategy([B]), node) as barnacle,
    ):
        await barnacle.wait_for_nodes(1)
        await barnacle.shutdown()
        with pytest.raises(trio.ClosedResourceError):
            await barnacle.drain()
        await trio.sleep(1)
        assert peer.nodes.value == {A}

        peer.subscribe(seen.append)
        await node.drain()
        await trio.sleep(1)
        assert [(type(change), change.reason) for change in seen] == [(PeerDown, "left")]


async def test_drain_affects_other_barnacles(autojump_clock, caplog):
    network = MemoryNetwork()
    recorder = EventRecorder()
    seen = []
    n = "n@memory"
    p = "p@memory"
    q = "q@memory"
    async with network.open_node(p) as peer:
        async with (
            network.open_node(n) as node,
            open_barnacle(ScriptedStrategy([p]), node) as one,
            open_barnacle(
                ScriptedStrategy([p, q]), node, listener=recorder.send, poll_interval=0.5
            ) as two,
        ):
            await one.wait_for_nodes(1)
            await two.wait_for_nodes(1)
            peer.subscribe(seen.append)
            await one.drain(1)
            caplog.clear()
            async with network.open_node(q) as other:
                other.subscribe(seen.append)
                await trio.sleep(20)
            assert [(type(change), change.reason) for change in seen] == [(PeerDown, "left")]
            assert [event.reason for event in recorder.of(NodeDown)] == ["closed_by_us"]
            assert two.status().state == "running"
            assert "cannot connect" not in caplog.text
            await two.drain(1)
        async with open_barnacle(ScriptedStrategy([p]), node) as late:
            await late.drain(1)
            assert late.status().state == "closed"


async def test_node_drain_ends_waiting_callers(autojump_clock):
    async def wait_in_vain():
        with pytest.raises(trio.ClosedResourceError, match="has left"), trio.fail_after(60):
            await barnacle.wait_for_nodes(2)

    async with (
        open_memory_nodes(A, B) as (node, _peer),
        open_barnacle(ScriptedStrategy([B]), node) as barnacle,
    ):
        await barnacle.wait_for_nodes(1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_in_vain)
            await node.drain(1)
        await wait_in_vain()
        assert await barnacle.wait_for_nodes(0) == set()
        assert node.status().headline.text == "This node has left the cluster"

        await barnacle.drain()  # The block was not cancelled, and the strategy can still leave.
        assert barnacle.status().state == "closed"


@pytest.mark.parametrize("method", ["refresh", "pause"])
async def test_node_drain_ends_a_call_that_waits_for_a_round(method, autojump_clock):
    async def slow_strategy(_local):
        with trio.CancelScope(shield=True):  # `pause` waits for a round that ignores cancellation.
            await trio.sleep(30)
        return []

    async with (
        open_memory_nodes(A) as (node,),
        open_barnacle(slow_strategy, node) as barnacle,
        trio.open_nursery() as nursery,
    ):
        await trio.sleep(1)
        nursery.start_soon(node.drain, 1)
        with pytest.raises(trio.ClosedResourceError, match="has left"):
            await getattr(barnacle, method)()
