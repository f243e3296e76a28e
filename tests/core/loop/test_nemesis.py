"""Tests that a barnacle converges after random failures, in virtual time."""

from contextlib import suppress
from inspect import isawaitable

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from trio.testing import MockClock

import barnacle_trio
from barnacle_trio.testing import HANG, FakeTransport, ScriptedStrategy
from tests.lab.healing import find_violations
from tests.support.barnacles import open_world
from tests.support.scale import scaled

NAMES = [barnacle_trio.NodeName(f"{letter}@h") for letter in "abcde"]


def set_dial_behaviour(world, name, behaviour):
    world.transport.peer(name).on_connect = behaviour


def come_back(world, name):
    set_dial_behaviour(world, name, None)
    world.transport.come_back(name)


def answer(world, answer):
    world.strategy.answer = answer


def list_nodes(world, behaviour):
    world.transport.on_list = behaviour


async def refresh(world, seconds):
    with trio.move_on_after(seconds), suppress(barnacle_trio.BarnacleError):
        await trio.lowlevel.checkpoint()
        await world.barnacle.refresh()


# Each step takes the world, one random name and a random set of names.
STEPS = {
    "lose": lambda world, name, _: world.transport.lose(name),
    "silent": lambda world, name, _: world.transport.lose(name, "silent", gone=True),
    "left": lambda world, name, _: world.transport.lose(name, "left", gone=True),
    "back": lambda world, name, _: come_back(world, name),
    "dial_in": lambda world, name, _: world.transport.dial_in(name),
    "hang": lambda world, name, _: set_dial_behaviour(world, name, HANG),
    "refuse": lambda world, name, _: set_dial_behaviour(
        world, name, barnacle_trio.CookieRejected("no")
    ),
    "answer": lambda world, _, names: answer(world, names),
    "partial": lambda world, _, names: answer(
        world, barnacle_trio.DiscoveryError("half", partial=names)
    ),
    "fail": lambda world, *_: answer(world, OSError("away")),
    "bug": lambda world, *_: answer(world, KeyError("bug")),
    "hang_strategy": lambda world, *_: answer(world, HANG),
    "break": lambda world, *_: list_nodes(world, OSError("broken")),
    "mend": lambda world, *_: list_nodes(world, None),
    "pause": lambda world, *_: world.barnacle.pause(),
    "resume": lambda world, *_: world.barnacle.resume(),
    "refresh": lambda world, *_: refresh(world, 30),
    "cancelled_refresh": lambda world, *_: refresh(world, 0.5),
}
NAME = st.sampled_from(NAMES)
STEP = st.tuples(st.sampled_from(list(STEPS)), NAME, st.frozensets(NAME), st.floats(0, 20))


def check_events(recorder, nodes):
    """Check that each node's up and down events alternate, and that they end with ``nodes``."""
    up = set()
    assert not recorder.of(barnacle_trio.Missed)
    for event in recorder.events:
        if isinstance(event, barnacle_trio.NodeUp):
            assert event.node not in up
            up.add(event.node)
        elif isinstance(event, barnacle_trio.NodeDown):
            up.remove(event.node)
    assert up == nodes


@pytest.mark.parametrize("examples", [25, pytest.param(150, marks=pytest.mark.slow)])
def test_reconnects_after_random_failures(examples):
    schedules = given(schedule=st.lists(STEP, max_size=25), subscribes=st.booleans())
    settings(max_examples=examples, deadline=None)(schedules(run_schedule))()


def run_schedule(schedule, subscribes):
    async def main():
        abilities = ("subscribe", "list_visible", "locate") if subscribes else ()
        transport = FakeTransport(reachable=NAMES, abilities=abilities)
        async with open_world(*NAMES, transport=transport, prune_after=10) as world:
            for step, name, names, delay in schedule:
                result = STEPS[step](world, name, names)
                if isawaitable(result):
                    await result
                await trio.sleep(delay)
                assert transport._dialling <= len(NAMES)
            answer(world, NAMES)
            list_nodes(world, None)
            for name in NAMES:
                come_back(world, name)
            await trio.sleep(15)  # A hanging dial may have to time out first.
            result = await world.barnacle.refresh()
            assert result.nodes == transport.connected == set(NAMES)
            assert world.barnacle.nodes.value == set(NAMES)
            check_events(world.recorder, set(NAMES))
        assert isinstance(world.recorder.events[-1], barnacle_trio.ShutDown)
        assert transport._callbacks == []
        world.recorder.close()

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize("count", [4, pytest.param(scaled(30, 1000), marks=pytest.mark.slow)])
async def test_simulated_barnacle_keeps_its_promises(count):
    """Run the first seeds of ``python -m tests.lab healing``."""
    assert not await find_violations(0, count)


async def test_restarted_node_reconnects_quickly(autojump_clock, network):
    async with (
        network.open_node("a@h") as node,
        barnacle_trio.open_barnacle(ScriptedStrategy(["b@h"]), node, poll_interval=60) as barnacle,
    ):
        for _ in range(3):
            async with network.open_node("b@h"):
                began = trio.current_time()
                await barnacle.wait_for_nodes(1)
                assert trio.current_time() - began < 1
                await trio.sleep(31)
            await barnacle.nodes.wait_value(frozenset())
            await trio.sleep(2)
