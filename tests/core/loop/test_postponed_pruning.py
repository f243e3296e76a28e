"""When a barnacle postpones pruning, and how the log and the status report it."""

import logging
import random
from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio import ProcessDown, dns, epmd, merge, open_barnacle, remote
from barnacle_trio._status.render import render_text
from barnacle_trio.testing import FakeTransport, ScriptedStrategy, open_memory_nodes

LOCAL, A, B, C = (f"{name}@127.0.0.1" for name in ("local", "a", "b", "c"))


class Cluster:
    """A node whose own strategy returns ``listed``."""

    def __init__(self, node, listed):
        self.node = node
        self.listed = listed

    async def __call__(self, _local):
        return self.listed

    async def list(self, *names, seconds):
        self.listed = names
        await trio.sleep(seconds)

    def warnings(self):
        events = self.node.status().events
        return [event for event in events if event.level == "WARNING"]

    def postponed(self):
        [barnacle] = self.node.status().barnacles
        return barnacle.discovery.pruning_postponed

    def text(self):
        return render_text(self.node.status().as_json())


@asynccontextmanager
async def open_cluster(*listed, may_sample=False, wrap=lambda strategy: strategy, **options):
    async with open_memory_nodes(LOCAL, A, B, C) as (node, *_peers):
        cluster = Cluster(node, listed)
        if may_sample:
            cluster.may_sample = True

        async with open_barnacle(wrap(cluster), node, **options) as barnacle:
            await barnacle.wait_for_nodes(len(listed))
            yield cluster


@pytest.mark.parametrize(
    "wrap", [lambda own: own, lambda own: merge(own, epmd([LOCAL]))], ids=["alone", "merged"]
)
async def test_own_strategy_is_trusted(wrap, autojump_clock):
    async with open_cluster(A, wrap=wrap) as cluster:
        await cluster.list(B, seconds=80)

        assert cluster.node.nodes.value == {B}
        assert cluster.postponed() is None
        assert cluster.warnings() == []


@pytest.mark.slow
async def test_returning_node_postpones_pruning(autojump_clock):
    async with open_cluster(A, B) as cluster:
        await cluster.list(B, seconds=20)
        await cluster.list(A, seconds=600)

        assert cluster.node.nodes.value == {A, B}
        [warning] = cluster.warnings()
        assert warning.event == "discovery_samples"
        assert A in warning.text
        assert cluster.text().count(cluster.postponed()) == 1


@pytest.mark.parametrize("successors", [[], ["d@127.0.0.1"]], ids=["removed", "replaced"])
async def test_removed_node_is_unlisted_while_pruning_is_postponed(successors, autojump_clock):
    async with open_cluster(A, B, C) as cluster:
        await cluster.list(A, C, seconds=100)  # B is out for maintenance.
        await cluster.list(A, B, C, seconds=20)

        await cluster.list(A, B, *successors, seconds=55)
        assert cluster.node.status().peers[C].condition == "up"

        await trio.sleep(20)
        status = cluster.node.status()
        assert status.peers[C].condition == "unlisted"
        assert status.events[-1].text == f"{C} is no longer listed by discovery"

        await cluster.list(A, *successors, seconds=100)  # B is out for maintenance again.
        await cluster.list(A, B, *successors, seconds=20)
        assert cluster.node.status().peers[C].condition == "unlisted"
        assert C in cluster.node.nodes.value


async def test_removed_node_is_unlisted_once_rotation_expires(autojump_clock):
    async with open_cluster(A, B, C, prune_after=10) as cluster:
        await cluster.list(A, C, seconds=7)
        await cluster.list(A, B, seconds=200)  # B displaces C, as in a sample that rotates.
        assert cluster.node.status().peers[C].condition == "up"

        await cluster.list(A, seconds=20)  # B is out for maintenance, which postpones pruning anew.
        await cluster.list(A, B, seconds=60)
        assert cluster.node.status().peers[C].condition == "up"

        await trio.sleep(40)  # The rotation is now older than 30 times `prune_after`.
        assert cluster.node.status().peers[C].condition == "unlisted"
        assert C in cluster.node.nodes.value


@pytest.mark.parametrize(
    ("count", "sample_size", "ttl"),
    [(12, 8, 5), (30, 8, 60), (10, 3, 5), (100, 8, 5), (4, 3, 75), (3, 2, 75), (2, 1, 75)],
)
async def test_sampled_nodes_are_not_logged(count, sample_size, ttl, autojump_clock, caplog):
    rng = random.Random(1)
    names = [LOCAL, *(f"app@10.0.0.{number}" for number in range(1, count))]
    strategy = ScriptedStrategy(rng.sample(names, sample_size))
    caplog.set_level(logging.INFO)

    async with open_barnacle(strategy, FakeTransport(LOCAL, reachable=names)):
        for _ in range(30):
            await trio.sleep(ttl)
            strategy.answer = rng.sample(names, sample_size)

    _before, sign, after = caplog.text.partition("Pruning is postponed")
    assert sign
    assert "is no longer listed by discovery" not in after


async def test_dns_may_sample_also_when_wrapped(autojump_clock):
    assert dns("app.test").may_sample
    assert merge(dns("app.test"), epmd([A])).may_sample
    assert not merge(epmd([A]), epmd([B])).may_sample


@pytest.mark.parametrize(
    ("options", "answer", "cause"),
    [
        ({"may_sample": True}, [C], "only some of the nodes"),
        ({}, [], "empty"),
        ({"max_prune": 0.0}, [A], "max_prune=0"),
    ],
    ids=["replaced_in_dns", "empty_answer", "max_prune"],
)
async def test_postponement_is_reported(options, answer, cause, autojump_clock):
    async with open_cluster(A, B, **options) as cluster:
        await cluster.list(*answer, seconds=200)

        assert cluster.node.nodes.value >= {A, B}
        [warning] = cluster.warnings()
        assert warning.event == "pruning_postponed"
        assert cause in warning.text
        assert cause in cluster.postponed()
        assert cluster.postponed() in cluster.text()


async def test_second_postponement_is_reported_too(autojump_clock):
    async with open_cluster(A, prune_after=10) as cluster:
        for _ in range(2):
            await cluster.list(seconds=30)
            await cluster.list(A, seconds=10)

        assert [warning.event for warning in cluster.warnings()] == ["pruning_postponed"] * 2


async def test_empty_result_does_not_hide_proven_sampling(autojump_clock):
    async with open_cluster(A, B) as cluster:
        await cluster.list(B, seconds=10)
        await cluster.list(A, B, seconds=10)
        await cluster.list(seconds=10)

        [barnacle] = cluster.node.status().barnacles
        assert f"discovery omitted {A}" in barnacle.discovery.error


async def test_warning_waits_until_pruning_is_overdue(autojump_clock):
    """In a rolling update, the replaced node ends before that."""
    async with open_cluster(A, may_sample=True) as cluster:
        await cluster.list(B, seconds=50)

        assert A in cluster.postponed()
        assert cluster.warnings() == []


@pytest.mark.slow
async def test_report_ends_with_the_postponement(autojump_clock):
    async with open_cluster(A, may_sample=True) as cluster:
        await cluster.list(B, seconds=31 * 60)

        assert cluster.node.nodes.value == {B}
        assert cluster.postponed() is None


async def test_nothing_is_postponed_without_pruning(autojump_clock):
    async with open_cluster(A, may_sample=True, prune="never") as cluster:
        await cluster.list(B, seconds=100)
        await cluster.list(seconds=100)

        assert cluster.postponed() is None
        assert cluster.warnings() == []


@remote
async def work(seconds: float) -> str:
    await trio.sleep(seconds)
    return "done"


@asynccontextmanager
async def open_unlisted_worker():
    """Open a caller, and a worker that the caller's barnacle is due to prune after 60 s."""
    async with (
        open_memory_nodes(LOCAL, A, B) as (caller, worker, _other),
        open_barnacle(ScriptedStrategy([A, B], [B]), caller) as barnacle,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(worker.serve, work)
        await barnacle.wait_for_nodes(2)
        yield caller, worker, nursery
        nursery.cancel_scope.cancel()


async def drain_soon(node):
    await trio.sleep(1)
    await node.drain(120)


async def test_draining_worker_is_not_pruned(autojump_clock):
    async with open_unlisted_worker() as (caller, worker, nursery):
        nursery.start_soon(drain_soon, worker)
        assert await caller.run(work, 100) == "done"


async def test_draining_server_of_erlang_calls_is_not_pruned(autojump_clock):
    async def handler(request):
        await trio.sleep(100)
        return request

    async with open_unlisted_worker() as (caller, worker, nursery):  # The caller uses no groups.
        server = await nursery.start(worker.serve_process, "slow", handler)
        nursery.start_soon(drain_soon, worker)
        assert await caller.call(server, 7) == 7


async def test_error_says_that_the_caller_pruned(autojump_clock):
    async with open_unlisted_worker() as (caller, _worker, _nursery):
        with pytest.raises(ProcessDown, match="this node closed the connection"):
            await caller.run(work, 100)
