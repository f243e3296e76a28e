"""`Node.run_sharded`: one supervised task for each listed key."""

import logging
import signal
import threading
import time
from collections import Counter

import pytest
import trio

from barnacle_trio import ConfigurationError, Shards, current_node
from tests.calls.shards.owners import TENANTS, A, B, cheap_shards, key_of, open_mesh, snapshot
from tests.support.witness import Witness

__all__ = ["cheap_shards"]
pytestmark = pytest.mark.usefixtures("cheap_shards")

KEYS = [f"feed{number}" for number in range(40)]


class Pollers(Witness):
    def __init__(self):
        super().__init__(trio.current_time)

    async def poll(self, key):
        with self.owning(current_node().name, key):
            try:
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(shield=True):
                    await trio.sleep(0.5)

    def running(self):
        return sorted(tenure.resource for tenure in self.tenures if not tenure.ending)

    def shares(self):
        return Counter(tenure.owner for tenure in self.tenures if not tenure.ending)


async def test_each_key_runs_on_one_node_while_nodes_come_and_go(autojump_clock):
    pollers = Pollers()
    async with open_mesh(A, B) as (nursery, a, b):
        await nursery.start(a.run_sharded, TENANTS, pollers.poll, KEYS)
        await trio.sleep(2)
        assert pollers.shares() == {A: 40}

        await nursery.start(b.run_sharded, TENANTS, pollers.poll, KEYS)
        await trio.sleep(2)
        assert pollers.running() == sorted(KEYS)
        assert len(pollers.cancelled()) == pollers.shares()[B] > 0

        await a.drain()
        await trio.sleep(1)
        assert pollers.shares() == {B: 40}
    assert not pollers.overlaps()


async def test_cancellation_waits_for_tasks_and_frees_the_shards(autojump_clock):
    pollers = Pollers()
    async with open_mesh(A, B) as (nursery, a, b):
        await nursery.start(b.run_sharded, TENANTS, pollers.poll, KEYS)
        with trio.move_on_after(5):
            await a.run_sharded(TENANTS, pollers.poll, KEYS)
        assert A not in pollers.shares()

        await trio.sleep(1)
        assert pollers.shares() == {B: 40}
        await nursery.start(a.run_sharded, TENANTS, pollers.poll, KEYS)
        await trio.sleep(2)
        assert pollers.shares().keys() == {A, B}
    assert not pollers.overlaps()


async def test_it_returns_after_a_drain(autojump_clock):
    async with open_mesh(A) as (nursery, a):
        nursery.start_soon(a.drain)
        with trio.fail_after(5):
            assert await a.run_sharded(TENANTS, Pollers().poll, KEYS) is None


async def test_drain_on_signal_waits_for_the_tasks_of_the_block(autojump_clock):
    pollers = Pollers()
    async with open_mesh(A, B) as (nursery, a, b):
        await nursery.start(b.run_sharded, TENANTS, pollers.poll, KEYS)
        async with a.drain_on_signal(), trio.open_nursery() as block:
            await block.start(a.run_sharded, TENANTS, pollers.poll, KEYS)
            await trio.sleep(2)
            assert pollers.shares()[A]
            signal.raise_signal(signal.SIGTERM)

        await trio.sleep(1)
        assert pollers.shares() == {B: 40}
    assert not pollers.overlaps()


@pytest.mark.parametrize("kind", ["async", "plain", "lambda"])
async def test_list_is_polled_and_its_failure_changes_nothing(kind, autojump_clock, caplog):
    pollers = Pollers()
    listed = ["one", "two"]

    def list_plain():
        assert (threading.current_thread() is threading.main_thread()) == (kind != "plain")
        return (key.lower() for key in listed)

    async def list_async():
        return list_plain()

    keys = {"async": list_async, "plain": list_plain, "lambda": lambda: list_async()}[kind]
    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.run_sharded, TENANTS, pollers.poll, keys)
        await trio.sleep(2)
        assert pollers.running() == ["one", "two"]

        listed = ["three", None]
        await trio.sleep(60)
        assert pollers.running() == ["one", "two"]
        assert 1 <= caplog.text.count("so the listed keys stay as they are") <= 4

        listed = ["two", "three"]
        await trio.sleep(7)
        assert pollers.running() == ["three", "two"]
        assert len(pollers.of("two")) == 1


async def test_hanging_list_is_abandoned(autojump_clock, caplog):
    pollers = Pollers()
    delays = iter([1000, 0])

    async def list_keys():
        await trio.sleep(next(delays, 0))
        return ["one"]

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.run_sharded, TENANTS, pollers.poll, list_keys)
        await trio.sleep(11)
        assert pollers.running() == ["one"]
    assert "did not return within 10 s" in caplog.text


async def test_crashing_tasks_restart_with_backoff_and_show_in_the_status(autojump_clock, caplog):
    starts = Counter()
    is_broken = True

    async def poll(key):
        starts[key] += 1
        if is_broken:
            raise ConnectionError("the feed is down")
        await trio.sleep_forever()

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.run_sharded, TENANTS, poll, KEYS)
        await trio.sleep(10)
        assert snapshot(a).crashing_count == 0
        await trio.sleep(90)

        assert set(starts.values()) == {11}
        assert (snapshot(a).crashing_count, snapshot(a).crashes) == (40, 440)
        assert [loop[1:] for loop in snapshot(a).crashing] == [(11, "ConnectionError")] * 5
        assert 1 <= len([record for record in caplog.records if record.exc_info]) <= 4

        is_broken = False
        await trio.sleep(100)
        assert (snapshot(a).crashing_count, snapshot(a).open_keys) == (0, 40)


async def test_task_that_returns_runs_again_only_if_listed_anew(autojump_clock):
    runs = []
    listed = ["once"]

    async def record(key):
        runs.append(key)

    async def list_keys():
        return listed

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.run_sharded, TENANTS, record, list_keys)
        await trio.sleep(200)
        assert runs == ["once"]

        listed = []
        await trio.sleep(10)
        listed = ["once"]
        await trio.sleep(10)
        assert runs == ["once", "once"]


async def test_error_in_the_cleanup_of_a_task_is_logged(autojump_clock, caplog):
    async def poll(key):
        try:
            await trio.sleep_forever()
        finally:
            raise OSError("cannot save the cursor")

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.run_sharded, TENANTS, poll, ["one"])
        await trio.sleep(2)
        await a.cordon()
        assert snapshot(a).last_failed_exit[:2] == ("'one'", "OSError")
    assert "cannot save the cursor" in caplog.text


async def test_plain_task_moves_only_when_its_thread_has_ended(autojump_clock):
    key = key_of(B, [A, B])
    steps = []

    def poll(_key):
        steps.append("start")
        try:
            while len(steps) < 3:
                trio.from_thread.check_cancelled()
                time.sleep(0.005)
        finally:
            time.sleep(0.05)
            steps.append("end")

    async with open_mesh(A, B) as (nursery, a, b):
        for node, expected in ((a, 1), (b, 4)):
            await nursery.start(node.run_sharded, TENANTS, poll, [key])
            while len(steps) < expected:  # noqa: ASYNC110 - a thread cannot set an event
                await trio.sleep(0.01)
    assert steps == ["start", "end", "start", "end"]


async def test_two_calls_share_the_shards_of_a_node(autojump_clock):
    first, second = Pollers(), Pollers()
    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.run_sharded, TENANTS, first.poll, KEYS)
        with trio.move_on_after(3):
            await a.run_sharded(TENANTS, second.poll, KEYS)

        assert (len(first.running()), len(first.cancelled())) == (40, 0)
        assert (len(second.running()), len(second.cancelled())) == (0, 40)


async def test_invalid_arguments_are_refused(autojump_clock, caplog):
    poll = Pollers().poll

    def generator(key):
        yield key

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.run_sharded, TENANTS, poll, [])
        for arguments, message in [
            (("tenants", poll, []), "shards must be a Shards"),
            ((TENANTS, trio.sleep_forever, []), "task must be a function that takes a key"),
            ((TENANTS, generator, []), "is a generator"),
            ((TENANTS, poll, None), "keys must be an iterable"),
            ((Shards("tenants", int), poll, []), "already serves Shards"),
        ]:
            with pytest.raises(ConfigurationError, match=message):
                await a.run_sharded(*arguments)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


async def test_node_that_refuses_locks_refuses_shards(autojump_clock):
    async with open_mesh(A) as (_nursery, a):
        a._runtime.cluster.locks.refuse_while_local("start all workers with --strategy")
        with pytest.raises(ConfigurationError, match="needs locks: start all workers with"):
            await a.run_sharded(TENANTS, Pollers().poll, KEYS)
