"""A slow listener that catches up from `Missed` keeps a correct table of the nodes."""

import asyncio
import random

import pytest
import trio

from barnacle_trio import Missed, NodeDown, NodeUp, aio, epmd
from barnacle_trio.testing import FakeTransport, ScriptedStrategy
from tests.aio.loops import in_loop
from tests.support.barnacles import A, B, open_connected, open_world

PEERS = [f"app@10.0.0.{number}" for number in range(1, 7)]


class StrictTable:
    """The table of a listener. An event that does not change it is an error."""

    def __init__(self, events):
        self.events = events
        self.nodes = set()
        self.received = []

    def read(self, limit=1000):
        for _ in range(min(limit, self.events.statistics().current_buffer_used)):
            self.apply(self.events.receive_nowait())

    def apply(self, event):
        self.received.append(type(event))
        match event:
            case Missed(_count, nodes):
                self.nodes = set(nodes)
            case NodeUp(node):
                assert node not in self.nodes
                self.nodes.add(node)
            case NodeDown(node):
                self.nodes.remove(node)


@pytest.mark.parametrize("change", [NodeDown, NodeUp])
async def test_event_after_missed_is_applied_once(change, autojump_clock):
    async with open_connected(A, strategy=ScriptedStrategy([A, B])) as world:
        with world.barnacle.open_listener() as events:
            table = StrictTable(events)
            await trio.sleep(400)  # The `Refreshed` events overflow the buffer.
            table.read()

            if change is NodeDown:
                world.transport.lose(A, gone=True)
            else:
                world.transport.dial_in(B)
            table.read()

            assert table.received[-2:] == [Missed, change]
            assert table.nodes == world.barnacle.nodes.value


@in_loop
async def test_event_after_missed_is_applied_once_on_asyncio():
    transport = FakeTransport(reachable=[A, B])
    async with aio.open_barnacle(epmd([A, B]), transport, poll_interval=1000) as barnacle:

        async def lose(name):
            transport.lose(name, gone=True)
            await trio.lowlevel.checkpoint()

        await barnacle.wait_for_nodes(2)
        with barnacle.open_listener(max_buffer_size=4) as events:
            table = StrictTable(events)
            while not barnacle.status().missed:
                await barnacle.refresh()
            table.read()

            await aio.run(lose, A)
            async with asyncio.timeout(30):
                while NodeDown not in table.received:
                    table.apply(await events.receive())

            assert Missed in table.received
            assert table.nodes == barnacle.nodes.value == {B}


def change_a_peer(rng, world):
    name = rng.choice(PEERS)
    match rng.choice(["lose", "kill", "come back", "dial in", "change the list"]):
        case "lose":
            world.transport.lose(name)
        case "kill":
            world.transport.lose(name, gone=True)
        case "come back":
            world.transport.come_back(name)
        case "dial in":
            world.transport.dial_in(name)
        case "change the list":
            world.strategy.answer = rng.sample(PEERS, rng.randint(3, len(PEERS)))


@pytest.mark.parametrize("abilities", [["subscribe"], []], ids=["reported", "polled"])
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 8))]
)
async def test_table_stays_correct_under_random_changes(seed, abilities, autojump_clock):
    rng = random.Random(seed)
    transport = FakeTransport(reachable=PEERS, abilities=abilities)
    async with open_world(*PEERS, transport=transport, prune_after=2) as world:
        with world.barnacle.open_listener(max_buffer_size=1 + seed) as events:
            table = StrictTable(events)
            for _ in range(40):
                for _ in range(rng.choice([1, 1, 12])):
                    change_a_peer(rng, world)
                    await trio.sleep(rng.choice([0, 0, 1.1]))
                table.read(rng.choice([0, 1, 2, 3, 1000]))
            assert Missed in table.received

            await world.barnacle.shutdown()
            table.read()
            assert table.nodes == world.barnacle.nodes.value
