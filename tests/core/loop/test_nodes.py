"""Tests of which nodes a barnacle reports, and which it disconnects."""

from functools import partial

import pytest
import trio

from barnacle_trio import (
    ConfigurationError,
    CookieRejected,
    NodeDown,
    NodeName,
    NodeUp,
    PeerUp,
    custom_transport,
    open_barnacle,
    serve_barnacle,
)
from barnacle_trio._base.errors import BarnaclePaused, DisconnectError
from barnacle_trio.testing import HANG, FakeTransport, ScriptedStrategy
from tests.support.barnacles import A, B, C, open_connected, open_world, settle


async def test_status_is_a_snapshot(autojump_clock):
    async with open_world(A, B, prune_after=1000) as world:
        error = OSError("down")
        world.transport.peer(B).on_connect = error
        await world.barnacle.refresh()
        status = world.barnacle.status()
        assert (status.state, status.nodes) == ("running", {A})
        assert status.refreshes >= 1
        assert status.restarts == status.missed == 0
        assert status.last_refresh == 0.0
        assert status.last_error is None
        assert status.peers[A].state == "connected"
        peer = status.peers[B]
        assert (peer.state, peer.last_error) == ("backing_off", error)
        assert peer.failures >= 1
        assert peer.next_attempt is not None
        world.strategy.answer = [B]
        await trio.sleep(10)
        assert world.barnacle.status().peers[A].state == "missing"
        assert status.peers[A].state == "connected"


@pytest.mark.parametrize(
    ("error", "state"), [(OSError("down"), "backing_off"), (CookieRejected("no"), "quarantined")]
)
async def test_peer_is_connecting_during_a_repeated_dial(error, state, autojump_clock):
    async with open_world(A, dial_timeout=1000) as world:
        world.transport.peer(A).on_connect = error
        await world.barnacle.refresh()
        assert world.barnacle.status().peers[A].state == state

        world.transport.peer(A).on_connect = HANG
        await trio.sleep(100)
        assert world.barnacle.status().peers[A].state == "connecting"


async def test_status_says_since_when_a_peer_has_its_state(autojump_clock):
    async def refresh(*names):
        await trio.sleep(1)
        world.strategy.answer = names
        await world.barnacle.refresh()
        peer = world.barnacle.status().peers[B]
        return peer.state, peer.since

    async with open_connected(A) as world:
        await trio.sleep(1)
        world.transport.dial_in(B)
        assert await refresh(A, B) == ("connected", 1)
        assert await refresh(A) == ("missing", 3)
        assert await refresh(A) == ("missing", 3)
        assert await refresh(A, B) == ("connected", 5)


async def test_connected_peer_that_is_listed_again_is_left_alone(autojump_clock):
    async with open_connected(A, B, strategy=ScriptedStrategy([A, B], [A], [A, B])) as world:
        await trio.sleep(20)
    assert len(world.recorder.of(NodeUp)) == len(world.transport.dials) == 2


async def test_peer_that_waits_for_its_first_dial_is_connecting(autojump_clock):
    await trio.sleep(10)
    async with open_world(silent=[A, B], max_dials=1) as world:
        await trio.sleep(1)
        peers = world.barnacle.status().peers.values()
        assert [(peer.state, peer.since) for peer in peers] == [("connecting", 10)] * 2


async def test_peer_that_dials_in_has_no_error_and_is_not_dialled(autojump_clock):
    async with open_world(strategy=ScriptedStrategy([A])) as world:
        await trio.sleep(10)
        world.transport.dial_in(A)
        world.transport.dials.clear()
        peer = world.barnacle.status().peers[A]
        assert (peer.last_error, peer.next_attempt) == (None, None)
        assert (await world.barnacle.refresh()).failed == {}
        await trio.sleep(10)
    assert world.transport.dials == []


async def test_refresh_updates_conditions_that_depend_on_time(autojump_clock):
    async with open_connected(A, poll_interval=900) as world:
        await trio.sleep(1)
        world.transport.lose(A, "left", gone=True)
        world.transport.peer(A).on_connect = HANG
        await trio.sleep(200)
        assert world.barnacle.status().peers[A].condition == "left"
        await world.barnacle.pause()
        await trio.sleep(200)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.barnacle.refresh)
            await trio.sleep(1)
            assert world.barnacle.status().peers[A].condition == "away"


async def test_wait_for_nodes_held_for(autojump_clock):
    async with open_connected(A, B) as world, trio.open_nursery() as nursery:

        @nursery.start_soon
        async def change():
            await trio.sleep(3)
            world.transport.lose(B)  # It reconnects immediately.
            await trio.sleep(3)
            world.strategy.answer = [A, B, C]
            world.transport.dial_in(C)
            await trio.sleep(1)
            world.transport.lose(A, gone=True)

        assert await world.barnacle.wait_for_nodes(2, held_for=5) == {B, C}
        assert 8.0 <= trio.current_time() <= 8.5
        assert await world.barnacle.wait_for_nodes(0) == {B, C}


async def test_held_for_must_be_a_number(autojump_clock):
    async with open_world() as world:
        with pytest.raises(ConfigurationError, match="held_for"):
            await world.barnacle.wait_for_nodes(0, held_for="5")


async def test_wait_for_nodes_skips_brief_peer(autojump_clock):
    strategy = ScriptedStrategy([A, B])
    async with open_connected(A, strategy=strategy) as world:

        async def wait():
            assert await world.barnacle.wait_for_nodes(2) == world.barnacle.nodes.value == {A, B}

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await settle()
            world.transport.dial_in(B)
            world.transport.lose(B)
            await trio.sleep(2)
            world.transport.dial_in(B)


async def test_connected_peer_is_adopted(autojump_clock):
    async with open_world(poll_interval=60) as world:
        await trio.sleep(1)
        world.transport.dial_in(A)  # The peer discovered this node first.
        world.transport.dial_in(B, hidden=True)
        await trio.sleep(0.5)
        assert world.barnacle.nodes.value == frozenset()
        world.strategy.answer = [A, B]
        await world.barnacle.wait_for_nodes(2)
        assert trio.current_time() < 3
        assert {event.node for event in world.recorder.of(NodeUp)} == {A, B}
        assert world.barnacle.nodes.value == {A, B}, "hidden nodes are included"
        assert world.transport.dials == []


async def test_peer_that_was_never_listed_is_neither_dialled_nor_reported(autojump_clock):
    async with open_connected(A) as world:
        for _ in range(2):
            world.transport.dial_in(B)
            await trio.sleep(10)
            world.transport.lose(B)
            await trio.sleep(10)
    assert world.transport.dials_of(B) == []
    assert [event.node for event in world.recorder.of(NodeUp)] == [A]
    assert world.recorder.of(NodeDown) == []


async def test_formerly_listed_peer_is_reported_when_it_dials_in(autojump_clock):
    async with open_connected(A, strategy=ScriptedStrategy([A, B], [A])) as world:
        await trio.sleep(10)
        assert B not in world.barnacle.status().peers
        world.transport.dial_in(B)
        assert world.barnacle.nodes.value == {A, B}


async def test_transport_without_subscribe(autojump_clock):
    transport = FakeTransport(reachable=[A], abilities=())
    async with open_connected(A, transport=transport, poll_interval=30) as world:
        assert trio.current_time() == 0.0
        await trio.sleep(5)
        await world.barnacle.pause()  # Losses are still noticed during a pause.
        transport.lose(A)
        await world.barnacle.nodes.wait_value(frozenset())
        assert trio.current_time() <= 6.0
        await world.barnacle.resume()
        await world.barnacle.wait_for_nodes(1)
        assert trio.current_time() <= 7.0


async def test_transport_with_subscribe_is_listed_once_per_round(autojump_clock):
    async with open_connected(A, B, strategy=ScriptedStrategy([A, B], [A])) as world:
        await trio.sleep(100)
        await world.barnacle.refresh()
        assert world.barnacle.nodes.value == {A}
        assert world.transport.listings <= world.strategy.count + 1, "and once at the start"


async def test_failed_listing_between_rounds_is_harmless(autojump_clock, caplog):
    transport = FakeTransport(reachable=[A], abilities=())
    async with open_connected(A, transport=transport) as world:
        transport.on_list = OSError("busy")
        await trio.sleep(1.5)
        assert world.barnacle.nodes.value == {A}

        transport.on_list = None
        transport.lose(A, "left", gone=True)
        await trio.sleep(1)
        assert world.barnacle.nodes.value == set()
    assert "busy" not in caplog.text


async def test_stale_listing_is_ignored(autojump_clock):
    class SlowToList(FakeTransport):
        async def list_nodes(self):
            listed = list(self.connected)
            await trio.sleep(1)
            return listed

    async with open_world(A, transport=SlowToList(), poll_interval=3) as world:
        await trio.sleep(1.5)
        for number in range(20):
            await trio.sleep(1.05)
            world.transport.lose(A) if number % 2 else world.transport.dial_in(A)
            await settle()
            assert world.barnacle.nodes.value == world.transport.connected
            await trio.sleep(1)  # A listing that began before the change has now ended.
            assert world.barnacle.nodes.value == world.transport.connected


async def test_connection_that_is_reported_twice_stays_up(autojump_clock):
    async with open_connected(A) as world:
        [notify] = world.transport._callbacks
        notify(world.transport._connected[A])
        await trio.sleep(1)
    assert world.strategy.count == 1
    assert len(world.recorder.of(NodeUp)) == 1
    assert not world.recorder.of(NodeDown)


async def test_new_creation_replaces_a_connection_without_a_reported_loss(autojump_clock):
    class Reporting(FakeTransport):
        def _subscribe(self, callback):
            self.report = callback
            return super()._subscribe(callback)

    async with open_world(silent=[A], transport=Reporting()) as world:
        await settle()
        for creation in (1, 2):
            world.recorder.clear()
            world.transport.report(PeerUp(node=NodeName(A), creation=creation, hidden=False))
        down, up = world.recorder.events
        assert (down.reason, up.node) == ("replaced", A)


@pytest.mark.parametrize(
    ("prune", "listed", "remaining"),
    [
        ("discovered", [A], {A, "friend@h", "hidden@h"}),
        ("all", [A], {A, "hidden@h"}),
        ("never", [A], {A, B, "friend@h", "hidden@h"}),
        ("all", [], {A, B, "friend@h", "hidden@h"}),
    ],
    ids=["discovered", "all", "never", "an_empty_answer"],
)
async def test_prune_modes(prune, listed, remaining, autojump_clock):
    transport = FakeTransport(reachable=[A, B])
    transport.peer(B).hidden = True  # A listed node is pruned even if it is hidden.
    async with open_connected(
        A, B, transport=transport, prune=prune, prune_after=20, max_prune=1.0
    ) as world:
        world.transport.dial_in("friend@h")  # by hand, for another barnacle, or for `global`
        world.transport.dial_in("hidden@h", hidden=True)
        world.strategy.answer = listed
        await trio.sleep(500)
        assert world.transport.connected == remaining
        assert world.barnacle.nodes.value == remaining & {A, B}


async def test_prune_all_without_list_visible(autojump_clock):
    transport = FakeTransport(reachable=[A], abilities=())
    async with open_connected(A, transport=transport, prune="all", prune_after=1):
        transport.dial_in(B)
        await trio.sleep(20)
        assert transport.connected == {A}


async def test_only_prune_all_needs_list_visible(autojump_clock):
    class Broken(FakeTransport):
        async def _list_visible(self):
            raise OSError("not implemented")

    async with open_world(A, transport=Broken(reachable=[A])) as world:
        assert (await world.barnacle.refresh()).nodes == {A}


async def test_barnacles_share_a_transport(autojump_clock):
    node = FakeTransport(reachable=[A, B, C])
    wrapper = custom_transport(node, connect=node.connect)
    first = ScriptedStrategy([A, B])
    second = ScriptedStrategy([B, C])
    async with (
        open_barnacle(first, node, prune="all", prune_after=10) as one,
        open_barnacle(second, wrapper, prune="all", prune_after=50) as two,
    ):
        await trio.sleep(100)
        assert node.connected == {A, B, C}
        assert node.disconnects == []
        assert (one.nodes.value, two.nodes.value) == ({A, B}, {B, C})
        first.answer = [A]
        await trio.sleep(100)
        assert node.connected == {A, B, C}, "the other barnacle still lists B"
        second.answer = [C]
        await trio.sleep(100)
        assert node.connected == {A, C}
        assert (one.nodes.value, two.nodes.value) == ({A}, {C})
        assert len(node.dials_of(B)) <= 2, "B is not dialled again"
    assert one._overview.sources == []


@pytest.mark.parametrize(
    ("others", "has_ended"), [([A], False), ([A, B], True)], ids=["never listed", "ended"]
)
async def test_other_barnacle_does_not_keep_a_peer_it_does_not_want(
    others, has_ended, autojump_clock
):
    async with open_connected(A, B, prune_after=10) as world, trio.open_nursery() as nursery:
        serve = partial(serve_barnacle, ScriptedStrategy(others), world.transport, prune_after=1000)
        other = await nursery.start(serve)
        await other.wait_for_nodes(len(others))
        if has_ended:
            await other.shutdown()
        world.strategy.answer = [A]
        await trio.sleep(30)
        assert world.transport.connected == {A}
        await other.shutdown()


async def test_failed_disconnect_is_retried(autojump_clock):
    async with open_connected(A, B, C, prune_after=0, max_prune=1.0, poll_interval=60) as world:
        error = OSError("stuck")
        world.transport.peer(B).on_disconnect = error
        world.transport.peer(C).on_disconnect = HANG
        world.strategy.answer = [A]
        await world.barnacle.refresh()
        result = await world.barnacle.refresh()
        assert result.failed[B] is error
        assert isinstance(result.failed[C], DisconnectError)
        assert world.barnacle.nodes.value == {A, B, C}
        world.transport.peer(B).on_disconnect = None
        world.transport.peer(C).on_disconnect = None
        assert (await world.barnacle.refresh()).disconnected == {B, C}
        assert {event.reason for event in world.recorder.of(NodeDown)} == {"pruned"}


class AlreadyDisconnected(FakeTransport):
    async def disconnect(self, name):
        self.lose(name)
        await trio.lowlevel.checkpoint()
        raise DisconnectError("no such connection")


class IgnoresDisconnect(FakeTransport):
    async def disconnect(self, name):
        await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("abilities", [(), ("subscribe",)], ids=["polled", "subscribed"])
@pytest.mark.parametrize(
    ("transport_class", "nodes"),
    [(FakeTransport, {A}), (AlreadyDisconnected, {A}), (IgnoresDisconnect, {A, B})],
)
async def test_disconnect_is_verified(transport_class, nodes, abilities, autojump_clock):
    transport = transport_class(reachable=[A, B], abilities=abilities)
    async with open_connected(A, B, transport=transport, prune_after=0) as world:
        world.strategy.answer = [A]
        await world.barnacle.refresh()
        result = await world.barnacle.refresh()
        assert world.barnacle.nodes.value == nodes
        assert result.disconnected == {A, B} - nodes
        assert set(result.failed) == nodes - {A}
        assert all(isinstance(error, DisconnectError) for error in result.failed.values())
        assert {event.reason for event in world.recorder.of(NodeDown)} <= {"pruned"}


async def test_pause_cancels_pruning(autojump_clock):
    async with open_connected(A, B, prune_after=0) as world:
        world.transport.peer(B).on_disconnect = HANG
        world.strategy.answer = [A]
        await world.barnacle.refresh()
        async with trio.open_nursery() as nursery:

            @nursery.start_soon
            async def pause():
                await trio.sleep(1)
                await world.barnacle.pause()
                world.transport.lose(B)

            with pytest.raises(BarnaclePaused):
                await world.barnacle.refresh()
        assert [event.reason for event in world.recorder.of(NodeDown)] == ["lost"]
