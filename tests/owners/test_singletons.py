"""Tests of singletons, with names stored on Python members or on BEAM nodes."""

import itertools
import random
import re
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from barnacle_trio import Atom, ConfigurationError, GlobalName, ProcessDown
from barnacle_trio.testing import MemoryNetwork, open_memory_nodes
from tests.support.beam import open_beam
from tests.support.cluster_lab import open_all, open_nodes
from tests.support.process import until
from tests.support.scale import scaled

NIGHTLY = Atom("nightly")
FAILURE_TIMEOUT = 10.0


class JobTracker:
    """Records which nodes run the job, and for how long two of them overlapped."""

    def __init__(self):
        self.running = set()
        self.overlaps = []
        self._since = 0.0

    def _change(self, node, *, runs):
        if len(self.running) > 1:
            self.overlaps.append(trio.current_time() - self._since)
        if runs:
            self.running.add(node)
        else:
            self.running.discard(node)
        self._since = trio.current_time()

    async def run(self, node, at_least=1):
        async def job():
            self._change(node.name, runs=True)
            try:
                await trio.sleep_forever()
            finally:
                self._change(node.name, runs=False)

        await node.run_singleton(NIGHTLY, job, at_least=at_least)


# -- members, on a virtual clock ----------------------------------------------------------------

NAMES = [f"{name}@memory" for name in "abcde"]


@asynccontextmanager
async def open_members(network, count):
    options = {"member": True, "failure_timeout": FAILURE_TIMEOUT}
    async with open_all(network.open_node(name, **options) for name in NAMES[:count]) as nodes:
        for node in nodes[1:]:
            await node.connect(NAMES[0])
        yield nodes


async def test_failover_from_frozen_node(autojump_clock):
    network = MemoryNetwork()
    jobs = JobTracker()
    async with open_members(network, 3) as nodes, trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(jobs.run, node, 2)
        await trio.sleep(2)
        (first,) = jobs.running
        for name in set(NAMES[:3]) - {first}:
            network.cut(first, name)
        await trio.sleep(FAILURE_TIMEOUT + 2)
        assert not jobs.running
        await trio.sleep(FAILURE_TIMEOUT + 2)
        assert len(jobs.running - {first}) == len(jobs.running) == 1
        nursery.cancel_scope.cancel()


async def test_server_moves_with_its_name(autojump_clock):
    network = MemoryNetwork()
    counter = GlobalName(Atom("counter"))
    async with open_members(network, 3) as nodes, trio.open_nursery() as nursery:
        scopes = {}

        async def serve(node):
            async def reply_node_name(request):
                return 1 / request and node.name

            with trio.CancelScope() as scopes[node.name]:
                await node.serve_singleton(counter.name, reply_node_name)

        for node in nodes:
            nursery.start_soon(serve, node)

        async def ask(node):
            with suppress(ProcessDown):
                return (await node.call(counter, 1)).decode()

        found = []
        for _ in nodes:
            await until(lambda: ask(nodes[0]))
            found.append(await ask(nodes[0]))
            with pytest.raises(ProcessDown, match="ZeroDivisionError"):
                await nodes[0].call(counter, 0)
            await until(lambda: ask(nodes[1]))
            assert await ask(nodes[1]) == found[-1]  # It restarted on the same node.
            scopes[found[-1]].cancel()
            await trio.sleep(1)
        assert sorted(found) == NAMES[:3]


async def test_guests_run_singletons(autojump_clock):
    network = MemoryNetwork()
    jobs = JobTracker()
    async with (
        network.open_node(NAMES[0], member=True) as member,
        network.open_node(NAMES[1]) as one,
        network.open_node(NAMES[2]) as two,
        trio.open_nursery() as nursery,
    ):
        for node in (one, two):
            nursery.start_soon(jobs.run, node, 2)
        await trio.sleep(2)
        assert not jobs.running
        for node in (one, two):
            await node.connect(member.name)
        await trio.sleep(5)
        (first,) = jobs.running
        await member.disconnect(first)
        await trio.sleep(15)
        assert jobs.running == {one.name, two.name} - {first}
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("name", "warning"),
    [
        (
            "member@memory",
            "4 members (visible BEAM nodes, or Python nodes with member=True), and has 1",
        ),
        ("guest@memory", "4 visible nodes, and has 3"),
    ],
    ids=["member", "guest"],
)
async def test_quorum_warning_says_what_counts(network, autojump_clock, caplog, name, warning):
    async with (
        network.open_node("member@memory", member=True) as member,
        network.open_node("guest@memory") as guest,
        network.open_node("other@memory") as other,
    ):
        for one, peer in itertools.combinations([member, guest, other], 2):
            await one.connect(peer.name)
        with trio.move_on_after(30):
            await JobTracker().run(member if name == member.name else guest, at_least=4)
    assert f"it needs {warning} including this one" in caplog.text


async def test_only_the_owner_logs_start_and_cancellation(network, autojump_clock, caplog):
    caplog.set_level("INFO")
    starts = []

    async def job():
        starts.append(trio.current_time())
        await trio.sleep_forever()

    async def compete(node):
        await node.run_singleton(NIGHTLY, job, at_least=3)

    async with open_members(network, 4) as nodes, trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(compete, node)
        await trio.sleep(5)
        for one, other in itertools.product(NAMES[:2], NAMES[2:4]):
            network.cut(one, other)
        await trio.sleep(30)
        nursery.cancel_scope.cancel()
    assert caplog.text.count("started here") == caplog.text.count("cancelled here") == len(starts)


async def test_log_withdraws_its_warnings(network, autojump_clock, caplog):
    caplog.set_level("INFO")
    async with open_members(network, 2) as (node, peer), trio.open_nursery() as nursery:
        nursery.start_soon(JobTracker().run, node, 2)
        await trio.sleep(5)
        network.cut(node.name, peer.name)
        await trio.sleep(30)
        network.heal(node.name, peer.name)
        await node.connect(peer.name)
        await trio.sleep(5)
        nursery.cancel_scope.cancel()

    assert re.findall(r"the singleton \S+ ([a-z ]+)", caplog.text) == [
        "started here",
        "was cancelled here",
        "is waiting",
        "is no longer waiting for nodes",
        "started here again",
    ]


async def test_restarted_job_does_not_flood_the_log(network, autojump_clock, caplog):
    caplog.set_level("INFO")
    async with open_members(network, 1) as [node]:
        for _ in range(20):
            await node.run_singleton(NIGHTLY, trio.lowlevel.checkpoint)
    assert caplog.text.count("started here") == 1


async def test_healed_partition_keeps_one_job(autojump_clock):
    network = MemoryNetwork()
    jobs = JobTracker()
    async with open_members(network, 4) as nodes, trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(jobs.run, node)
        await trio.sleep(2)
        assert len(jobs.running) == 1
        cross_links = list(itertools.product(NAMES[:2], NAMES[2:4]))
        for change, seconds, count in ((network.cut, 25, 1), (network.heal, 60, 1)):
            for pair in cross_links:
                change(*pair)
            await trio.sleep(seconds)
            assert len(jobs.running) == count
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(5, 25)))
async def test_quorum_prevents_overlap(autojump_clock, seed):
    """Repeatedly split five nodes into random partitions."""
    network = MemoryNetwork()
    jobs = JobTracker()
    rng = random.Random(seed)
    async with open_members(network, 5) as nodes, trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(jobs.run, node, 3)
        await trio.sleep(2)
        for last in (False, False, False, False, True):
            groups = {name: 0 if last else rng.randrange(3) for name in NAMES}
            for one, other in itertools.combinations(NAMES, 2):
                together = groups[one] == groups[other]
                (network.heal if together else network.cut)(one, other)
            await trio.sleep(100 if last else rng.choice([1, 12, 30]))
        assert len(jobs.running) == 1
        assert all(seconds <= FAILURE_TIMEOUT for seconds in jobs.overlaps)
        nursery.cancel_scope.cancel()


async def test_returns_job_result():
    async with open_memory_nodes("a@memory", "b@memory", member=True) as (node, other):
        await node.connect(other.name)

        async def done():
            assert await node.whereis_name(NIGHTLY) is not None
            return 42

        async def fail():
            raise KeyError("x")

        assert await node.run_singleton(NIGHTLY, done, at_least=2) == 42
        with pytest.raises(KeyError):
            await node.run_singleton(NIGHTLY, fail)
        assert await node.run_singleton(NIGHTLY, done) == 42


async def test_invalid_arguments():
    async with open_memory_nodes("a@memory") as (node,):
        with pytest.raises(ConfigurationError, match="job must be an async function"):
            await node.run_singleton("x", print)
        with pytest.raises(ConfigurationError, match="at_least must be an integer >= 1, got 0"):
            await node.run_singleton("x", trio.sleep_forever, at_least=0)


# -- names stored on BEAM nodes -----------------------------------------------------------------


async def test_failover_with_beam_member(erlang):
    jobs = JobTracker()
    async with open_nodes(2) as (a, b), open_beam(erlang) as one, trio.open_nursery() as nursery:
        nodes = {a.name: a, b.name: b}
        scopes = {}

        async def run(node):
            with trio.CancelScope() as scopes[node.name]:
                await jobs.run(node)

        nursery.start_soon(run, a)  # This waits for a BEAM node.
        await trio.sleep(0.1)
        assert not jobs.running
        for node in (a, b):
            await node.connect(one.name)
        nursery.start_soon(run, b)
        await until(lambda: jobs.running)
        await trio.sleep(0.3)
        (first,) = jobs.running
        (second,) = nodes.keys() - {first}
        scopes[first].cancel()
        await until(lambda: jobs.running == {second})
        # Without a BEAM node, the holder of the name is unknown, so the job stops.
        await nodes[second].disconnect(one.name)
        await until(lambda: not jobs.running)
        nursery.cancel_scope.cancel()
