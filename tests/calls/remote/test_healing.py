"""Calls while workers freeze, drain, stop and reconnect."""

import time
from collections import Counter
from collections.abc import AsyncIterator

import pytest
import trio

from barnacle_trio import Atom, NotServedError, Overloaded, remote
from barnacle_trio._calls.jobs import bulk
from barnacle_trio._calls.jobs.dispatcher import NO_WORKER_WARNING_DELAY
from tests.calls.remote.shop import CALLER, ONE, nap, open_cluster, read
from tests.calls.remote.test_versions import named, open_versions
from tests.lab.calls.network import Network


async def test_frozen_worker_causes_one_timeout_and_returns(autojump_clock):
    frozen, healthy = named("frozen", "()"), named("healthy", "()")

    async def call_repeatedly():
        outcomes = Counter()
        for _ in range(50):
            try:
                outcomes[await caller.run(frozen.options(timeout=0.2))] += 1
            except TimeoutError:
                outcomes["timeout"] += 1
            await trio.sleep(0.01)
        return outcomes

    async with open_versions(frozen, healthy) as (caller, (worker, _), network):
        assert set(await call_repeatedly()) == {"frozen", "healthy"}
        network.cut(CALLER, worker.name)
        assert await call_repeatedly() == {"timeout": 1, "healthy": 49}
        network.heal(CALLER, worker.name)
        assert set(await call_repeatedly()) == {"frozen", "healthy"}


async def test_frozen_gen_server_is_avoided_too(autojump_clock):
    class Server:
        async def call(self, _request, _caller):
            return Atom("ok"), b"gen_server"

        async def started(self, process):
            process.join_group("pg", Atom("remote:f"))

    healthy = named("healthy", "()")
    async with (
        open_versions(healthy, nap) as (caller, (_, other), network),
        trio.open_nursery() as nursery,
    ):
        await nursery.start(other.serve_process, "server", Server())
        await caller.wait_for_members("pg", Atom("remote:f"), 2)
        network.cut(CALLER, other.name)

        timeouts = 0
        for _ in range(40):
            with trio.move_on_after(0.1) as scope:
                await caller.run(healthy)
            timeouts += scope.cancelled_caught
        assert timeouts == 1
        nursery.cancel_scope.cancel()


async def test_call_after_a_reconnection_does_not_wait(autojump_clock):
    async with open_cluster(nap) as (caller, worker):
        await caller.run(nap, 0)
        await worker.disconnect(CALLER)
        await trio.sleep(0.1)
        await caller.connect(ONE)
        with trio.fail_after(0.01):
            await caller.run(nap, 0)


@pytest.mark.parametrize("retries", [0, 1])
async def test_first_call_survives_two_drains(autojump_clock, retries):
    async def leave(worker, delay):
        network.cut(CALLER, worker.name)  # The goodbye takes `delay` seconds.
        await worker.drain()
        await trio.sleep(delay)
        network.heal(CALLER, worker.name)

    for _ in range(10):
        async with (
            open_versions(nap, nap, nap) as (caller, workers, network),
            trio.open_nursery() as nursery,
        ):
            await caller.wait_for_members("pg", Atom("remote:nap"), 300)
            nursery.start_soon(leave, workers[0], 0.01)
            nursery.start_soon(leave, workers[1], 0.02)
            await trio.sleep(0.001)
            with trio.fail_after(0.005):
                assert await caller.run(nap.options(retries=retries), 0) == 0


@pytest.mark.parametrize("way", ["run", "run_many", "stream"])
async def test_retry_dials_the_given_node_again(autojump_clock, way):
    @remote
    async def naps(seconds: float) -> AsyncIterator[float]:
        await trio.sleep(seconds)
        yield seconds

    async def disconnect():
        await trio.sleep(1)
        await worker.disconnect(CALLER)

    options = {"node": ONE, "retries": 1}
    async with open_cluster(nap, naps) as (caller, worker), trio.open_nursery() as nursery:
        nursery.start_soon(disconnect)
        if way == "run":
            assert await caller.run(nap.options(**options), 2) == 2
        elif way == "stream":
            assert await read(caller, naps.options(**options), 2) == [2]
        else:
            async with caller.run_many(nap.options(**options), [2]) as done:
                assert [job.result async for job in done] == [2]


async def test_each_call_gives_the_node_its_full_time_to_serve(autojump_clock):
    async def expect_failure():
        with pytest.raises(NotServedError):
            await caller.run(nap.options(node=ONE), 0)

    async def serve_late():
        await trio.sleep(1)
        await worker.serve(nap)

    async with open_cluster(named("", "()")) as (caller, worker), trio.open_nursery() as nursery:
        nursery.start_soon(expect_failure)
        await trio.sleep(NO_WORKER_WARNING_DELAY - 0.5)
        nursery.start_soon(serve_late)
        assert await caller.run(nap.options(node=ONE), 0) == 0
        nursery.cancel_scope.cancel()


async def test_results_survive_a_stop_on_a_congested_connection(autojump_clock):
    size = 4 * 1024 * 1024
    release = trio.Event()
    sizes = []

    @remote
    async def large() -> bytes:
        await release.wait()
        return bytes(size)

    async def call():
        sizes.append(len(await caller.run(large)))

    network = Network(0)
    async with (
        network.open_node(CALLER) as caller,
        network.open_node(ONE) as worker,
        trio.open_nursery() as calls,
        trio.open_nursery() as serving,
    ):
        await serving.start(worker.serve, large)
        await caller.connect(ONE)
        for _ in range(8):
            calls.start_soon(call)
        await trio.sleep(0.1)

        calls.start_soon(network.interrupt, CALLER, ONE, 1)
        await trio.sleep(0.1)
        release.set()
        await trio.sleep(0.1)
        serving.cancel_scope.cancel()

    assert sizes == [size] * 8


async def test_iterable_that_blocks_a_little_for_each_row_is_logged(monkeypatch, caplog):
    monkeypatch.setattr(bulk, "BLOCKING_WARNING_SECONDS", 3.5 * bulk.MIN_BLOCKING_SECONDS)

    def rows():
        for _ in range(8):
            time.sleep(bulk.MIN_BLOCKING_SECONDS)
            yield 0

    async with open_cluster(nap) as (caller, _), caller.run_many(nap, rows()) as done:
        assert len([job async for job in done]) == 8
    assert caplog.text.count("the iterable of run_many (") == 1


async def test_first_call_after_a_reconnection_survives_a_drain(autojump_clock):
    """A worker that leaves before it has seen the new session cannot return the call."""

    async def leave():
        await worker.drain()
        await trio.sleep(0.1)
        network.heal(CALLER, worker.name)

    async with open_versions(nap) as (caller, (worker,), network), trio.open_nursery() as nursery:
        await caller.run(nap, 0)
        await worker.disconnect(CALLER)
        await trio.sleep(0.1)
        await caller.connect(worker.name)
        await trio.sleep(0.1)

        network.cut(CALLER, worker.name)
        nursery.start_soon(leave)
        with pytest.raises(Overloaded):
            await caller.run(nap.options(start_timeout=5), 0)


async def test_retry_in_run_many_gets_no_new_timeout(autojump_clock):
    async def disconnect():
        await trio.sleep(1.5)
        await worker.disconnect(CALLER)

    function = nap.options(node=ONE, timeout=5, retries=1)
    async with open_cluster(nap) as (caller, worker), trio.open_nursery() as nursery:
        nursery.start_soon(disconnect)
        start = trio.current_time()
        async with caller.run_many(function, [4]) as done:
            job = await anext(done)
        assert trio.current_time() - start == pytest.approx(5)

    with pytest.raises(TimeoutError):
        _ = job.result


async def test_first_call_does_not_wait_for_a_frozen_peer(autojump_clock):
    async with open_versions(nap, nap) as (caller, (frozen, _), network):
        network.cut(CALLER, frozen.name)
        assert await caller.run(nap.options(timeout=0.2), 0) == 0


async def test_first_call_waits_for_a_slow_worker_if_the_others_do_not_fit(autojump_clock):
    async def heal():
        await trio.sleep(0.5)
        network.heal(CALLER, slow.name)

    ours = named("ours", "(text)")
    async with (
        open_versions(ours, named("misfit", "(sentence)", module="other")) as cluster,
        trio.open_nursery() as nursery,
    ):
        caller, (slow, _), network = cluster
        network.cut(CALLER, slow.name)
        nursery.start_soon(heal)
        assert await caller.run(ours, "x") == "ours"
