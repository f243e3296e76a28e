"""How a worker takes, loses and limits the locks of its shards."""

from contextlib import asynccontextmanager
from itertools import pairwise

import pytest
import trio

from barnacle_trio import ConfigurationError, Shards, epmd, open_client_node, open_node, remote
from barnacle_trio._calls.shards.open_keys import IDLE_TIMEOUT
from barnacle_trio._owners.rules import limits
from barnacle_trio.testing import open_memory_nodes
from tests.calls.shards.owners import (
    TENANTS,
    A,
    B,
    Journal,
    cheap_shards,
    key_of,
    open_mesh,
    snapshot,
)
from tests.calls.shards.test_blocks import count_tasks
from tests.calls.shards.test_hand_over import expect_cancellation, open_pair, work
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.few_shards import few_shards

__all__ = ["cheap_shards"]
few = pytest.mark.usefixtures("cheap_shards")


@remote(covers=TENANTS)
async def survey(seconds: float) -> None:
    await trio.sleep(seconds)


async def do_nothing(_key):
    pass


def implement_many(count):
    return [Shards(f"kind{number}", str).implement(Journal().block) for number in range(count)]


def count_owned(node):
    return sum(shards.owned for shards in node.status().shards)


def freeze(node):
    node._runtime.cluster.driver.record_freeze(60)


# -- Costs and limits ------------------------------------------------------------------------------


async def test_idle_shards_have_no_tasks(autojump_clock):
    async with open_mesh(A) as (nursery, a):
        before = count_tasks()
        await nursery.start(a.serve, TENANTS.implement(Journal().block), work)
        await trio.sleep(1)
        assert count_owned(a) == 1024
        assert count_tasks() - before < 30

        for number in range(50):
            await a.run(work, str(number))
        await trio.sleep(IDLE_TIMEOUT + 1)
        assert count_tasks() - before < 30


@few
async def test_many_shards_let_other_tasks_run(autojump_clock):
    async with open_mesh(A) as (nursery, a):
        for states in implement_many(10):
            nursery.start_soon(a.serve, states)
        counts = [0]
        while counts[-1] < 10 * 16:
            await trio.lowlevel.checkpoint()
            counts.append(count_owned(a))
    assert max(after - before for before, after in pairwise(counts)) <= 2 * 16


@pytest.mark.slow
async def test_shards_do_not_count_against_the_limit_on_locks(autojump_clock):
    async with open_mesh(A, B) as (nursery, a, _peer):
        await nursery.start(a.serve, *implement_many(25))
        await trio.sleep(1)
        assert count_owned(a) == 25 * 1024 > limits.MAX_HELD_LOCKS
        with trio.fail_after(1):
            async with a.lock("ledger"):
                pass


async def test_one_shards_too_many_is_refused(autojump_clock):
    first, *others, last = implement_many(limits.MAX_SHARD_SETS + 1)
    with few_shards(2):
        async with open_mesh(A) as (nursery, a):
            await nursery.start(a.serve, *others)
            async with trio.open_nursery() as serving:
                await serving.start(a.serve, first)
                with pytest.raises(ConfigurationError, match=r"at most 128 Shards, and .*kind128"):
                    await a.serve(last)
                serving.cancel_scope.cancel()

            await nursery.start(a.serve, last)
            await trio.sleep(1)
            assert count_owned(a) == 2 * limits.MAX_SHARD_SETS


# -- Losses ----------------------------------------------------------------------------------------


@few
async def test_loss_cancels_calls_and_blocks_before_they_resume(autojump_clock):
    proceed = trio.Event()
    resumed = []

    async def wait_and_write(key):
        await proceed.wait()
        resumed.append(key)

    async def write(key: str, seconds: float = 0, cleanup_seconds: float = 0) -> str:
        await wait_and_write(key)
        return key

    async with open_mesh(A, B) as (nursery, a, _peer):
        await nursery.start(a.serve, work.implement(write))
        await nursery.start(a.run_sharded, TENANTS, wait_and_write, ["task"])
        async with trio.open_nursery() as calls:
            calls.start_soon(expect_cancellation, a, "call")
            await trio.sleep(1)
            freeze(a)
            proceed.set()
            proceed = trio.Event()  # for the task's next run
        await trio.sleep(1)
    assert not resumed


@few
async def test_loss_of_unused_shards_is_not_logged(autojump_clock, caplog):
    async with open_pair(Journal().block, serving=2) as (_nursery, a, b, _serve):
        freeze(a)
        assert await b.run(work, key_of(A, [A, B])) == A
    assert "has lost shards" not in caplog.text


@few
async def test_unused_shard_yields_alone(autojump_clock):
    journal = Journal()
    key = key_of(B, [A, B])
    async with open_memory_nodes(A, B) as (a, b), trio.open_nursery() as nursery:
        for node in (a, b):
            await nursery.start(node.serve, TENANTS.implement(journal.block), work)
        await trio.sleep(1)
        assert await b.run(work, key) == B
        assert count_owned(a) == count_owned(b) == 16

        await a.connect(B)
        await trio.sleep(5)
        assert await a.run(work, key) == B
        assert journal.steps() == [("enter", B)]
        assert count_owned(a) + count_owned(b) == 16
        nursery.cancel_scope.cancel()


@few
@pytest.mark.parametrize("use", ["call", "task", "covering call"])
async def test_used_shard_makes_the_other_holder_cancel_too(autojump_clock, use):
    journal = Journal()
    key = key_of(B, [A, B])
    async with open_memory_nodes(A, B) as (a, b), trio.open_nursery() as nursery:
        await nursery.start(a.serve, work, survey)
        await nursery.start(b.serve, TENANTS.implement(journal.block), work, survey)
        await trio.sleep(1)
        assert await b.run(work, key) == B
        if use == "call":
            assert await a.run(work, key) == A
        elif use == "task":
            await nursery.start(a.run_sharded, TENANTS, do_nothing, [key])
            await trio.sleep(1)
        else:
            await a.run_all(survey, 0)

        await a.connect(B)
        await trio.sleep(5)
        assert journal.steps() == [("enter", B), ("cancelled", B)]
        nursery.cancel_scope.cancel()


@few
async def test_lost_shard_stays_locked_until_its_code_has_ended(autojump_clock):
    key = key_of(B, [A, B])
    async with open_pair(Journal().block, serving=1) as (nursery, a, b, serve):
        nursery.start_soon(expect_cancellation, a, key, 1000, 5)
        await trio.sleep(1)
        freeze(a)
        cleanup_ends_at = trio.current_time() + 5
        await serve(b)
        assert await b.run(work, key) == B
        assert trio.current_time() >= cleanup_ends_at


@few
async def test_drain_waits_for_the_cleanup_of_a_call(autojump_clock):
    key = key_of(A, [A, B])
    async with open_pair(Journal().block, serving=2) as (nursery, a, b, _serve):
        nursery.start_soon(expect_cancellation, b, key, 1000, 30)
        await trio.sleep(1)
        started_at = trio.current_time()
        nursery.start_soon(a.drain, 1)
        await trio.sleep(5)
        assert await b.run(work, key) == B
        assert trio.current_time() - started_at >= 30


@few
async def test_task_with_a_leaked_nursery_ends_with_its_shard(autojump_clock):
    @asynccontextmanager
    async def open_key(_key):
        await trio.open_nursery().__aenter__()
        yield

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, TENANTS.implement(open_key), work)
        await a.run(work, "leaky")
        await a.cordon()
        await a.uncordon()
        await trio.sleep(1)
        assert count_owned(a) == 16
        owner = a._runtime.shard_owners[TENANTS.name]
        assert not owner.nursery.child_tasks


# -- Other kinds of nodes --------------------------------------------------------------------------


@few
@pytest.mark.real_time
async def test_client_serves_shards_only_while_it_has_a_peer(mapper):
    async with (
        open_node(unique("hub"), cookie=COOKIE) as hub,
        open_client_node(epmd([hub.name]), cookie=COOKIE) as client,
    ):
        started = trio.Event()

        async def run_for_ever(_key):
            started.set()
            try:
                await trio.sleep_forever()
            finally:
                cancelled.set()

        with trio.fail_after(30):
            async with trio.open_nursery() as serving:
                cancelled = trio.Event()
                await serving.start(client.run_sharded, TENANTS, run_for_ever, ["acme"])
                await started.wait()

                started = trio.Event()
                await hub.disconnect(client.name)
                await cancelled.wait()
                await started.wait()  # The client has dialled again.
                serving.cancel_scope.cancel()


def lock_of(key):
    return f'{{barnacle_shard, <<"tenants">>, {TENANTS._keys.shard_of(key)}}}'


@few
@pytest.mark.real_time
async def test_beam_node_takes_part_in_the_locks_of_shards(erlang, mapper):
    lock = f"{{{lock_of('acme')}, beam}}"
    attempt = f"global:trans({lock}, fun() -> held end, [node() | nodes()], 0)"
    async with (
        open_beam(erlang) as beam,
        open_node(unique("py"), cookie=COOKIE) as node,
        trio.open_nursery() as nursery,
    ):
        await node.connect(beam.name)
        await beam.eval(
            f"""
            Self = self(),
            Hold = fun() -> Self ! held, receive stop -> ok end end,
            register(holder, spawn(fun() -> global:trans({lock}, Hold, [node()]) end)),
            receive held -> ok end
        """.replace("\n", " ")
        )
        await nursery.start(node.serve, work)
        with trio.fail_after(30):
            while snapshot(node).owned < 15:  # noqa: ASYNC110
                await trio.sleep(0.01)
            assert snapshot(node).acquiring == 1

            await beam.eval("holder ! stop")
            assert await node.run(work, "acme") == node.name
            assert await beam.eval(attempt) == "aborted"

            await node.cordon()
            while await beam.eval(attempt) != "held":
                pass
        nursery.cancel_scope.cancel()


@few
@pytest.mark.real_time
async def test_shards_return_after_their_process_is_killed(erlang, mapper):
    journal = Journal()
    kill = (
        f"[{{_, _, [{{Pid, _}}]}}] = ets:lookup(global_locks, {lock_of('acme')}), exit(Pid, kill)"
    )
    async with (
        open_beam(erlang) as beam,
        open_node(unique("py"), cookie=COOKIE) as node,
        trio.open_nursery() as nursery,
    ):
        await node.connect(beam.name)
        await nursery.start(node.serve, TENANTS.implement(journal.block), work)
        with trio.fail_after(30):
            for _ in range(2):
                await node.run(work, "acme")
                async with trio.open_nursery() as calls:
                    calls.start_soon(expect_cancellation, node, "acme", 1000)
                    await trio.testing.wait_all_tasks_blocked()
                    await beam.eval(kill)
            for number in range(50):
                assert await node.run(work, str(number)) == node.name
        steps = [step for step, key, _node in journal if key == "acme"]
        assert steps == ["enter", "cancelled", "enter", "cancelled"]
        nursery.cancel_scope.cancel()
