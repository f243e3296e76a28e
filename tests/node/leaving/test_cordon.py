"""A cordon takes a worker out of service and back, and no call fails because of it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import combinations

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Atom, ConfigurationError, current_node, remote
from barnacle_trio._beam.protocol.probes import SERVICE_NAME
from barnacle_trio._node.leaving.cordon_requests import (
    MAX_WAITING_REQUESTS,
    CordonRefused,
    request_cordon,
    request_uncordon,
)
from barnacle_trio._node.node import runtime_of
from barnacle_trio.testing import MemoryNetwork, open_memory_nodes

A, B, CALLER = "a@host", "b@host", "caller@host"


@remote(max_concurrent=2)
async def where(seconds: float = 0.0) -> str:
    await trio.sleep(seconds)
    return current_node().name


@remote
async def where_nested(delay: float) -> str:
    await trio.sleep(delay)
    return await current_node().run(where)


@remote(max_concurrent=2)
async def where_streamed(seconds: float = 0.0) -> AsyncIterator[str]:
    await trio.sleep(seconds)
    yield current_node().name


@remote(max_concurrent=2)
async def cordon_own_node() -> bool:
    return await current_node().cordon()


async def serve_all(nursery, node):
    async def job(seconds):
        await trio.sleep(seconds)
        return Atom(node.name)

    async def items(seconds):
        yield await job(seconds)

    await nursery.start(node.serve, where, where_nested, where_streamed, cordon_own_node)
    await nursery.start(node.serve_jobs, "job", job)
    await nursery.start(node.serve_stream, "items", items)


async def call(node, seconds=0.0):
    return await node.run(where, seconds)


async def read_stream(node, seconds=0.0):
    async with node.stream(where_streamed, seconds) as items:
        [name] = [item async for item in items]
    return name


async def run_job(node, seconds=0.0):
    return (await node.run_job("job", seconds)).name


async def read_plain_stream(node, seconds=0.0):
    async with node.stream("items", seconds) as items:
        [name] = [item.name async for item in items]
    return name


each_kind_of_work = pytest.mark.parametrize("work", [call, read_stream, run_job, read_plain_stream])


@asynccontextmanager
async def open_cluster(*workers):
    """Yield a nursery, a caller and the workers. All are connected, and only A allows cordons."""
    network = MemoryNetwork()
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(network.open_node(name, allow_cordon=name == A))
            for name in (CALLER, *workers)
        ]
        for one, other in combinations(nodes, 2):
            await one.connect(other.name)
        nursery = await stack.enter_async_context(trio.open_nursery())
        for node in nodes[1:]:
            await serve_all(nursery, node)
        await wait_all_tasks_blocked()
        yield nursery, *nodes
        nursery.cancel_scope.cancel()


def start(nursery, function, *arguments):
    """Start a task, and return the list to which it adds its result."""
    results = []

    async def run():
        results.append(await function(*arguments))

    nursery.start_soon(run)
    return results


async def nodes_that_run(work, node):
    async with trio.open_nursery() as nursery:
        results = [start(nursery, work, node, 1.0) for _ in range(20)]
    return {name for [name] in results}


@each_kind_of_work
async def test_work_avoids_cordoned_worker_and_returns(work, autojump_clock):
    async with open_cluster(A, B) as (_, caller, a, _b):
        for _ in range(2):
            assert await nodes_that_run(work, caller) == {A, B}
            assert await a.cordon()
            assert await nodes_that_run(work, caller) == await nodes_that_run(work, a) == {B}
            assert await caller.workers(where) == await a.workers(where_streamed) == [B]
            await a.uncordon()
            await wait_all_tasks_blocked()
        assert await caller.workers(where) == [A, B]


@each_kind_of_work
async def test_cordon_waits_for_running_work(work, autojump_clock):
    async with open_cluster(A) as (nursery, caller, a):
        results = start(nursery, work, caller, 5)
        await wait_all_tasks_blocked()
        assert await a.cordon()
        assert trio.current_time() == pytest.approx(5, abs=0.1)
        await wait_all_tasks_blocked()
        assert results == [A]


@each_kind_of_work
async def test_work_outlives_the_grace_period(work, autojump_clock, caplog):
    async with open_cluster(A) as (nursery, caller, a):
        results = start(nursery, work, caller, 30)
        await wait_all_tasks_blocked()
        assert not await a.cordon(grace=2)
        assert "still running after 2 s" in caplog.text
        await trio.sleep(30)
        assert results == [A]


@each_kind_of_work
async def test_work_waits_for_the_last_worker_to_return(work, autojump_clock, caplog):
    async with open_cluster(A) as (nursery, caller, a):
        await a.cordon()
        results = start(nursery, work, caller)
        await trio.sleep(60)
        assert not results
        assert "is cordoned: run `barnacle uncordon NODE`" in caplog.text
        await a.uncordon()
        await wait_all_tasks_blocked()
        assert results == [A]


async def test_timeout_names_the_cordon(autojump_clock):
    async with open_cluster(A) as (_, caller, a):
        await a.cordon()
        with pytest.raises(TimeoutError, match="every connected node that serves it is cordoned"):
            await caller.run(where.options(timeout=1))


@each_kind_of_work
async def test_last_worker_still_runs_its_own_work(work, autojump_clock):
    async with open_cluster(A) as (_, _caller, a):
        await a.cordon()
        assert await work(a) == A


async def test_nested_call_finishes_on_the_last_worker(autojump_clock):
    async with open_cluster(A) as (nursery, caller, a):
        results = start(nursery, caller.run, where_nested, 1)
        await wait_all_tasks_blocked()
        assert await a.cordon()
        await wait_all_tasks_blocked()
        assert results == [A]


@each_kind_of_work
async def test_server_that_starts_while_cordoned_waits(work, autojump_clock):
    async with open_cluster() as (serving, caller):
        await caller.cordon()
        await serve_all(serving, caller)
        assert await caller.workers(where) == []
        await caller.uncordon()
        assert await caller.workers(where) == await caller.workers(where_streamed) == [CALLER]
        assert await work(caller) == CALLER


async def test_calls_that_name_the_node_still_run(autojump_clock):
    async with open_cluster(A, B) as (_, caller, a, _b):
        await a.cordon()
        assert await caller.run(where.options(node=A)) == A
        assert await caller.call(("job", A), 0) == (Atom("ok"), Atom(A))
        async with caller.stream(where_streamed.options(node=A)) as items:
            assert [item async for item in items] == [A]
        async with caller.stream(("items", A), 0) as items:
            assert [item async for item in items] == [Atom(A)]


async def test_call_to_the_pid_of_a_worker_is_sent_elsewhere(autojump_clock):
    async with open_cluster(A) as (_, caller, a):
        [pid] = await caller.group_members("pg", Atom("job"))
        await a.cordon()
        assert await caller.call(pid, 0) == (Atom("error"), Atom("busy"))


@pytest.mark.parametrize("pause", [0.0, 0.003, 0.3])
async def test_each_call_runs_once_while_cordons_come_and_go(pause, autojump_clock):
    started = []

    @remote(max_concurrent=3)
    async def record(number: int) -> int:
        started.append(number)
        await trio.sleep(0.01)
        return number

    async def toggle(node):
        while True:
            await node.cordon(grace=pause)
            await trio.sleep(pause + 0.001)
            await node.uncordon()
            await trio.sleep(0.017)

    async with open_cluster(A, B) as (nursery, caller, a, b):
        for node in a, b:
            await nursery.start(node.serve, record)
        nursery.start_soon(toggle, a)
        async with caller.run_many(record, range(200)) as done:
            results = [job.result async for job in done]
    assert sorted(results) == sorted(started) == list(range(200))


async def test_returning_worker_keeps_no_slot_for_calls_that_ran_elsewhere(autojump_clock):
    async with open_cluster(A, B) as (nursery, caller, a, b):
        for _ in range(10):
            nursery.start_soon(run_job, caller, 1)
        await wait_all_tasks_blocked()
        await a.cordon()
        await trio.sleep(20)
        await a.uncordon()
        await wait_all_tasks_blocked()
        before = trio.current_time()
        await b.call(("job", A), 0)
        assert trio.current_time() == before


async def test_served_calls_that_cordon_wait_only_for_other_calls(autojump_clock):
    async with open_cluster(A) as (nursery, caller, _a):
        nursery.start_soon(call, caller, 3)
        await wait_all_tasks_blocked()
        async with trio.open_nursery() as both:
            results = [start(both, caller.run, cordon_own_node.options(node=A)) for _ in range(2)]
        assert results == [[True], [True]]
        assert trio.current_time() == pytest.approx(3, abs=0.1)


async def test_cancelled_cordon_stays_in_effect(autojump_clock):
    async with open_cluster(A) as (nursery, caller, a):
        nursery.start_soon(call, caller, 5)
        await wait_all_tasks_blocked()
        with trio.move_on_after(1):
            await a.cordon()
        assert await caller.workers(where) == []


async def test_uncordon_ends_the_waits_of_concurrent_cordons(autojump_clock):
    async with open_cluster(A) as (nursery, caller, a):
        nursery.start_soon(call, caller, 5)
        await wait_all_tasks_blocked()
        results = [start(nursery, a.cordon), start(nursery, request_cordon, caller.call, A)]
        await trio.sleep(1)
        await a.uncordon()
        await wait_all_tasks_blocked()
        assert results == [[False], [False]]


async def test_cordon_waits_a_moment_longer_for_owned_work(autojump_clock):
    async def own(phase):
        with phase.owning_work():
            await phase.wait_until(lambda: phase.is_cordoned)
            await trio.sleep_until(phase.cordon_deadline + 0.5)

    async with open_cluster(A) as (nursery, _caller, a):
        nursery.start_soon(own, runtime_of(a).phase)
        await wait_all_tasks_blocked()
        assert await a.cordon(grace=2)
        assert trio.current_time() == pytest.approx(2.5)


@each_kind_of_work
async def test_drain_while_cordoned_finishes_running_work(work, autojump_clock):
    async with open_cluster(A) as (nursery, caller, a):
        results = start(nursery, work, caller, 3)
        await wait_all_tasks_blocked()
        await a.cordon(grace=0)
        nursery.start_soon(a.drain)
        await trio.sleep(1)

        await a.uncordon()
        with pytest.raises(CordonRefused, match="is draining"):
            await request_uncordon(caller.call, A)
        assert await caller.workers(where) == []
        await trio.sleep(10)
        assert results == [A]
        with pytest.raises(trio.ClosedResourceError):
            await a.cordon()


@pytest.mark.parametrize("grace", [-1, float("inf"), "10"])
async def test_invalid_grace_changes_nothing(grace, autojump_clock):
    async with open_cluster(A) as (_, caller, a):
        with pytest.raises(ConfigurationError, match="grace"):
            await a.cordon(grace)
        assert await caller.workers(where) == [A]


async def test_peer_cordons_only_a_node_that_allows_it(autojump_clock):
    async with open_cluster(A, B) as (_, caller, a, _b):
        with pytest.raises(CordonRefused, match=r"open_node\(allow_cordon=True\)"):
            await request_cordon(caller.call, B)
        assert await request_cordon(caller.call, A)
        assert await caller.workers(where) == [B]
        await request_uncordon(caller.call, A)
        assert await caller.workers(where) == [A, B]

        texts = [event.text for event in a.status().events if "cordoned" in event.event]
        assert [text.partition(":")[0] for text in texts] == [
            f"cordoned by {CALLER}",
            f"uncordoned by {CALLER}",
        ]


async def test_request_for_another_incarnation_is_refused(autojump_clock):
    async with open_cluster(A) as (_, caller, a):
        creation = runtime_of(a).identifiers.creation
        with pytest.raises(CordonRefused, match="has restarted"):
            await request_cordon(caller.call, A, creation=creation + 1)
        assert await caller.workers(where) == [A]
        assert await request_cordon(caller.call, A, creation=creation)


@pytest.mark.parametrize("options", [1, {}, {Atom("grace"): 1.5}, {Atom("grace"): [b"1"]}])
async def test_malformed_request_is_refused(options, autojump_clock):
    async with open_cluster(A) as (_, caller, _a):
        reply = await caller.call((SERVICE_NAME, A), (Atom("cordon"), options))
        assert reply == (Atom("error"), Atom("unknown_request"))
        assert await caller.workers(where) == [A]


async def test_waiting_requests_are_limited(autojump_clock):
    request = (Atom("cordon"), {Atom("grace"): 10**400})
    async with open_cluster(A) as (nursery, caller, _a):
        nursery.start_soon(call, caller, 5)
        await wait_all_tasks_blocked()
        async with trio.open_nursery() as requests:
            replies = [
                start(requests, caller.call, (SERVICE_NAME, A), request)
                for _ in range(MAX_WAITING_REQUESTS + 1)
            ]
    assert replies.count([(Atom("ok"), True)]) == MAX_WAITING_REQUESTS


def test_cordon_on_asyncio():
    @remote
    async def maintain() -> bool:
        is_idle = await current_node().cordon(grace=60)
        await current_node().uncordon()
        return is_idle

    async def main():
        async with open_memory_nodes(A, CALLER) as (a, caller):
            await caller.connect(A)
            serving = asyncio.create_task(a.serve(maintain))
            assert await caller.run(maintain)
            assert await a.cordon()
            assert await a.workers(maintain) == []
            await a.uncordon()
            assert await a.workers(maintain) == [A]
            serving.cancel()

    asyncio.run(main())
