"""A barnacle whose discovery has never worked keeps the peers that connect to it."""

import logging
from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio import (
    DiscoveryError,
    NodeDown,
    NodeName,
    NodeUp,
    custom_transport,
    open_barnacle,
    run_once,
)
from barnacle_trio._base.errors import WrongNode
from barnacle_trio._core.loop import assumed_peers
from barnacle_trio._core.strategy import DiscoveryWarmingUp
from barnacle_trio._status.conditions import MISSING
from barnacle_trio.testing import HANG, FakeTransport, ScriptedStrategy
from tests.support.barnacles import open_world

LOCAL, PEER, OTHER_PEER, SHELL = "app@10.0.0.1", "app@10.0.0.2", "app@10.0.0.3", "shell@10.0.0.9"
DOWN = DiscoveryError("DNS is down")
PARTIAL = DiscoveryError("one of two sources is down", partial=[LOCAL])
OUTAGES = {"fails": DOWN, "hangs": HANG, "crashes": KeyError("a bug"), "is partial": PARTIAL}


def make_transport(**options):
    return FakeTransport(LOCAL, [PEER, OTHER_PEER, SHELL], **options)


@asynccontextmanager
async def open_in_outage(*visitors, answer=DOWN, transport=None, **options):
    """Open a barnacle, let the visitors connect, and wait until its first rounds have ended."""
    strategy, transport = ScriptedStrategy(answer), transport or make_transport()
    async with open_world(strategy=strategy, transport=transport, **options) as world:
        for name in visitors:
            transport.dial_in(name)
        await trio.sleep(11)
        yield world


async def is_redialled(transport, name, reason="lost"):
    transport.lose(name, reason)
    await trio.sleep(2)
    return name in transport.connected


async def dials_within(transport, seconds):
    transport.dials.clear()
    await trio.sleep(seconds)
    return {name for _time, name in transport.dials}


def changes(world):
    events = [event for event in world.recorder.events if isinstance(event, NodeUp | NodeDown)]
    return [(event.node, getattr(event, "reason", "up")) for event in events]


# -- What is kept ----------------------------------------------------------------------------------


@pytest.mark.parametrize("crashes", [False, True], ids=["drains", "crashes"])
@pytest.mark.parametrize(
    ("outage", "basenames"),
    [*((outage, "aaa") for outage in OUTAGES), ("fails", "abc"), ("hangs", "abc")],
)
async def test_rolling_restart_keeps_the_mesh(outage, basenames, crashes, network, autojump_clock):
    names = [f"{basename}@10.0.1.{number}" for number, basename in enumerate(basenames, start=1)]
    strategy = ScriptedStrategy(names)
    nodes, stops = {}, {}

    async def run(name, task_status):
        stops[name] = trio.Event()
        try:
            async with (
                network.open_node(name) as nodes[name],
                open_barnacle(strategy, nodes[name]) as barnacle,
            ):
                task_status.started()
                await stops[name].wait()
                if crashes:
                    raise ZeroDivisionError
                await barnacle.drain()
        except ZeroDivisionError:
            pass

    async def wait_for_mesh():
        with trio.fail_after(30):
            for name, node in nodes.items():
                await node.nodes.wait_value(frozenset(names) - {name})

    async with trio.open_nursery() as nursery:
        for name in names:
            await nursery.start(run, name)
        await wait_for_mesh()

        strategy.answer = OUTAGES[outage]
        for name in names * 2:
            stops[name].set()
            await trio.sleep(1)
            await nursery.start(run, name)
            await wait_for_mesh()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("reason", ["lost", "silent", "left"])
@pytest.mark.parametrize("outage", OUTAGES)
async def test_peer_is_reported_and_redialled(outage, reason, autojump_clock):
    async with open_in_outage(PEER, answer=OUTAGES[outage]) as world:
        assert await world.barnacle.wait_for_nodes(1) == {PEER}
        assert await is_redialled(world.transport, PEER, reason)
        assert changes(world) == [(PEER, "up"), (PEER, reason), (PEER, "up")]


@pytest.mark.parametrize("abilities", [["subscribe", "list_visible"], ["list_visible"], []])
async def test_connection_that_is_older_than_the_barnacle_is_kept(abilities, autojump_clock):
    transport = make_transport(abilities=abilities)
    transport.dial_in(PEER)
    async with open_world(strategy=ScriptedStrategy(HANG), transport=transport) as world:
        await trio.sleep(0.5)
        transport.lose(PEER, "left")  # The first round has not timed out yet.
        await trio.sleep(10)
        assert world.barnacle.nodes.value == {PEER}


async def test_other_base_name_is_redialled_without_reports(autojump_clock, caplog):
    async with open_in_outage(SHELL) as world:
        caplog.clear()
        world.transport.lose(SHELL, gone=True)
        await trio.sleep(100)
        assert not world.barnacle.status().peers
        world.transport.come_back(SHELL)
        await trio.sleep(6)
        assert SHELL in world.transport.connected
        assert changes(world) == []
        assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


# -- What is not kept ------------------------------------------------------------------------------


@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.parametrize("is_wrapped", [False, True])
async def test_hidden_peer_is_not_kept(is_older, is_wrapped, autojump_clock):
    base = make_transport()
    transport = custom_transport(base, list_nodes=base.list_nodes) if is_wrapped else base
    if is_older:
        base.dial_in(PEER, hidden=True)
    async with open_in_outage(transport=transport) as world:
        if not is_older:
            base.dial_in(PEER, hidden=True)
        await trio.sleep(2)
        assert not await is_redialled(base, PEER)
        assert changes(world) == []


@pytest.mark.parametrize("answer", [HANG, DiscoveryWarmingUp("just started", partial=[])])
async def test_nothing_is_assumed_at_a_normal_start(answer, autojump_clock):
    async with open_in_outage(PEER, answer=answer, discovery_timeout=60) as world:
        assert not await is_redialled(world.transport, PEER)
        assert changes(world) == []


async def test_nothing_is_assumed_after_a_complete_result(autojump_clock):
    async with open_in_outage(answer=[LOCAL]) as world:
        world.strategy.answer = DOWN
        world.transport.dial_in(PEER)
        await trio.sleep(20)
        assert not await is_redialled(world.transport, PEER)
        assert changes(world) == []


async def test_run_once_assumes_nothing(autojump_clock):
    transport = make_transport()
    transport.dial_in(PEER)
    assert not (await run_once(ScriptedStrategy(PARTIAL), transport)).nodes


async def test_other_base_name_is_kept_only_if_discovery_fails_completely(autojump_clock):
    async with open_in_outage(SHELL, answer=PARTIAL) as world:
        assert not await is_redialled(world.transport, SHELL)
        world.transport.dial_in(SHELL)
        world.strategy.answer = DOWN
        await trio.sleep(6)
        assert await is_redialled(world.transport, SHELL)


async def test_peer_that_the_program_disconnects_stays_out(autojump_clock):
    async with open_in_outage(PEER) as world:
        await world.transport.disconnect(PEER)
        assert not await dials_within(world.transport, 60)
        assert changes(world) == [(PEER, "up"), (PEER, "closed_by_us")]


@pytest.mark.parametrize("successor", ["db@localhost", "app@localhost"])
async def test_peer_is_forgotten_if_another_node_has_its_address(successor, autojump_clock):
    name = "app@LOCALHOST"
    async with open_in_outage(name) as world:
        world.transport.peer(name).on_connect = WrongNode(NodeName(name), NodeName(successor))
        world.transport.dial_in(successor, hidden=True)
        world.transport.lose(name)
        await trio.sleep(60)
        assert [dialled for _time, dialled in world.transport.dials] == [name]
        assert changes(world) == [(name, "up"), (name, "lost")]
        assert not world.barnacle.status().peers


async def test_absent_peer_is_forgotten_after_an_hour(autojump_clock):
    async with open_in_outage(PEER, OTHER_PEER, poll_interval=30) as world:
        world.transport.lose(PEER, gone=True)
        await trio.sleep(3500)
        assert await dials_within(world.transport, 150) == {PEER}
        assert not await dials_within(world.transport, 150)
        assert await is_redialled(world.transport, OTHER_PEER)


async def test_number_of_absent_peers_is_limited(autojump_clock, monkeypatch):
    monkeypatch.setattr(assumed_peers, "MAX_ABSENT_PEERS", 2)
    scripts = [f"script{number}@10.0.0.9" for number in range(5)]
    async with open_in_outage(*scripts) as world:
        for name in scripts:
            world.transport.lose(name, "left", gone=True)
        assert await dials_within(world.transport, 10) == {*scripts[-2:]}


async def test_failing_list_visible_does_not_fail_a_round(autojump_clock):
    async def list_visible():
        raise NotImplementedError

    transport = make_transport()
    transport.list_visible = list_visible
    transport.dial_in(SHELL)
    async with open_in_outage(answer=[PEER], transport=transport) as world:
        assert world.barnacle.nodes.value == {PEER}


# -- The status ------------------------------------------------------------------------------------


@pytest.mark.parametrize("crashes", [False, True], ids=["drains", "crashes"])
async def test_visitor_is_missed_for_five_minutes_at_most(crashes, network, autojump_clock):
    async with network.open_node(LOCAL) as node, open_barnacle(ScriptedStrategy(PARTIAL), node):
        try:
            async with network.open_node("app@laptop") as visitor:
                await visitor.connect(LOCAL)
                await trio.sleep(30)
                if crashes:
                    raise ZeroDivisionError
        except ZeroDivisionError:
            pass

        await trio.sleep(290)
        assert node.status().peers[visitor.name].condition == ("away" if crashes else "left")
        await trio.sleep(30)
        status = node.status()
        assert not any(peer.condition in MISSING for peer in status.peers.values())
        assert status.headline.text == "Discovery is failing"

        async with network.open_node("app@laptop"):
            await trio.sleep(6)
            assert node.nodes.value == {visitor.name}


# -- When discovery works again --------------------------------------------------------------------


async def test_listed_peer_stays_without_an_event(autojump_clock):
    async with open_in_outage(PEER, SHELL) as world:
        world.strategy.answer = []  # The nodes have to register with the source again.
        await trio.sleep(30)
        world.strategy.answer = [PEER, SHELL]
        await trio.sleep(200)
        assert changes(world) == [(PEER, "up"), (SHELL, "up")]


async def test_unlisted_peers_are_treated_as_never_listed(autojump_clock):
    async with open_in_outage(PEER, SHELL) as world:
        world.strategy.answer = [LOCAL]
        await trio.sleep(200)
        assert changes(world) == [(PEER, "up"), (PEER, "pruned")]
        assert world.transport.connected == {PEER, SHELL}
        assert not world.barnacle.status().peers
        assert not await is_redialled(world.transport, PEER)
        assert not await is_redialled(world.transport, SHELL)


async def test_first_complete_result_ends_the_dials_of_unlisted_peers(autojump_clock):
    async with open_in_outage(PEER, SHELL) as world:
        for name in PEER, SHELL:
            world.transport.lose(name, gone=True)
        world.strategy.answer = [LOCAL]
        assert not (await world.barnacle.refresh()).failed
        assert not await dials_within(world.transport, 60)
        assert not world.barnacle.status().peers


async def test_refresh_does_not_wait_for_a_forgotten_peer(autojump_clock):
    async with open_in_outage(PEER, answer=PARTIAL, max_dials=1, dial_timeout=30) as world:
        world.transport.dial_in(OTHER_PEER)
        for name in PEER, OTHER_PEER:  # One dial hangs, and the other waits for its slot.
            world.transport.peer(name).on_connect = HANG
            world.transport.lose(name)
        await trio.sleep(1)
        with trio.fail_after(31):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(world.barnacle.refresh)
                await trio.sleep(1)
                world.strategy.answer = [LOCAL]


# -- Several barnacles -----------------------------------------------------------------------------


@asynccontextmanager
async def open_beside_working_barnacle(*names, **options):
    transport, strategy = make_transport(), ScriptedStrategy([LOCAL, *names])
    async with (
        open_barnacle(strategy, transport, name="working", **options),
        open_in_outage(transport=transport) as world,
    ):
        world.working_strategy = strategy
        yield world


async def test_peer_is_redialled_but_not_reported_beside_another_barnacle(autojump_clock):
    async with open_beside_working_barnacle() as world:
        world.transport.dial_in(PEER)
        assert await is_redialled(world.transport, PEER)
        assert changes(world) == []


async def test_peer_of_another_barnacle_is_left_to_that_one(autojump_clock):
    async with open_beside_working_barnacle(PEER) as world:
        world.working_strategy.answer = [LOCAL]
        await trio.sleep(10)
        assert not await is_redialled(world.transport, PEER, "left")


@pytest.mark.parametrize("prune", ["discovered", "all"])
async def test_another_barnacle_can_still_prune(prune, autojump_clock):
    async with open_beside_working_barnacle(PEER, prune=prune) as world:
        world.transport.dial_in(SHELL)
        world.working_strategy.answer = [LOCAL]
        await trio.sleep(300)
        assert world.transport.connected == ({SHELL} if prune == "discovered" else set())
        assert changes(world) == []
