"""A cluster in memory whose nodes can be started, stopped and cut off."""

from collections import Counter
from contextlib import asynccontextmanager, contextmanager
from unittest.mock import patch

import trio

from barnacle_trio import Missed, NodeDown, NodeName, NodeUp, ShutDown, open_barnacle
from barnacle_trio._beam.connections import peers
from barnacle_trio._beam.protocol import probes
from barnacle_trio._beam.protocol.probes import Timeouts
from barnacle_trio.testing import EventRecorder, MemoryNetwork, ScriptedStrategy
from tests.support.cluster_history import Fault, History

EVENT_KINDS = {NodeUp: "up", NodeDown: "down", ShutDown: "end"}


@contextmanager
def slow_timers(pace):
    """Multiply the intervals of health checks, ticks and probes by ``pace``."""
    with (
        patch.object(probes, "TICK_AFTER", probes.TICK_AFTER * pace),
        patch.object(probes, "PROBE_AFTER", probes.PROBE_AFTER * pace),
        patch.object(peers, "PROBE_INTERVAL", peers.PROBE_INTERVAL * pace),
        patch.object(Timeouts, "interval", property(lambda _self: 0.5 * pace)),
    ):
        yield


class Member:
    """A node with a barnacle, which can be restarted under the same name."""

    def __init__(self, name, names):
        self.name = name
        self.strategy = ScriptedStrategy(names)
        self.recorder = EventRecorder(20_000)
        self.barnacle = None
        self._stop = trio.Event()
        self._ended = trio.Event()

    async def run(self, network, pace, *, task_status):
        self._stop = trio.Event()
        self._ended = trio.Event()
        timeouts = {"net_ticktime": 60 * pace, "failure_timeout": 10 * pace}

        try:
            async with (
                network.open_node(self.name, **timeouts) as node,
                open_barnacle(
                    self.strategy, node, poll_interval=5 * pace, listener=self.recorder.send
                ) as self.barnacle,
            ):
                task_status.started()
                await self._stop.wait()
        finally:
            self._ended.set()

    async def end(self):
        self._stop.set()
        await self._ended.wait()


class Cluster:
    """Members on one in-memory network. Use `open_cluster` to create one."""

    def __init__(self, size, pace, nursery):
        self.pace = pace
        self.network = MemoryNetwork()
        self.names = [NodeName(f"n{number}@soak") for number in range(size)]
        self.members = {name: Member(name, self.names) for name in self.names}
        self.history = History(trio.current_time)
        self._nursery = nursery
        self._cuts = Counter()

    async def start(self, name):
        await self._nursery.start(self.members[name].run, self.network, self.pace)

    @contextmanager
    def cut(self, pairs):
        """Cut these links for the duration of the block. Blocks may overlap."""
        for pair in pairs:
            self._cuts[pair] += 1
            self.network.cut(*pair)
        yield
        self._cuts -= Counter(pairs)
        for pair in pairs - self._cuts.keys():
            self.network.heal(*pair)

    async def mesh(self, timeout):
        barnacles = {name: member.barnacle for name, member in self.members.items()}
        all_names = frozenset(self.names)

        with trio.move_on_after(timeout) as scope:
            for name, barnacle in barnacles.items():
                await barnacle.nodes.wait_value(all_names - {name})

        missing = {
            name: sorted(all_names - {name} - barnacle.nodes.value)
            for name, barnacle in barnacles.items()
        }
        assert not scope.cancelled_caught, f"no mesh {timeout:g} s after the last fault: {missing}"

    def check(self, fault=None):
        """Check the events since the last call against the fault, and count the ups and downs.

        Every node that had no other fault must report one down and one up per restarted peer.
        """
        history = self.history
        history.events.clear()
        history.faults = [fault or Fault()]

        for name, member in self.members.items():
            for event in member.recorder.events:
                assert not isinstance(event, Missed)
                if what := EVENT_KINDS.get(type(event)):
                    history.record(what, name, getattr(event, "node", ""))

            member.recorder.clear()

        history.check()
        assert history.met == {name: {*self.names} - {name} for name in self.names}, history
        ups = history.counts("up")
        downs = history.counts("down")

        for peer in history.faults[0].whole:
            for name in {*self.names} - history.faults[0].whole:
                if frozenset((name, peer)) not in history.faults[0].pairs:
                    counts = downs[name, peer], ups[name, peer]
                    assert counts == (1, 1), (
                        f"{name} saw (downs, ups) = {counts} for {peer}\n{history}"
                    )

        return Counter(up=ups.total(), down=downs.total())

    @property
    def wires(self):
        """The number of open wires in the network. A connection has two."""
        return sum(map(len, self.network._wires.values()))


@asynccontextmanager
async def open_cluster(size, pace):
    async with trio.open_nursery() as nursery:
        cluster = Cluster(size, pace, nursery)
        for name in cluster.names:
            await cluster.start(name)
        await cluster.mesh(30 + 5 * pace)
        yield cluster
        for member in cluster.members.values():
            await member.end()
            member.recorder.close()
