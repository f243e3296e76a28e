"""What callers and operators are told when a key cannot be served as usual."""

from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio import IncompleteError, Overloaded, ProcessDown, RemoteError, remote
from barnacle_trio._node.monitoring import watchdog
from tests.calls.shards.owners import TENANTS, A, B, Journal, cheap_shards, key_of, open_mesh
from tests.calls.shards.test_hand_over import open_pair, taking, work
from tests.calls.shards.test_open_keys import watch

__all__ = ["cheap_shards"]
pytestmark = pytest.mark.usefixtures("cheap_shards")


@asynccontextmanager
async def fail_soon(key):
    async def fail():
        await trio.sleep(5)
        raise OSError("the connection was lost")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fail)
        yield


async def test_stream_says_that_its_key_has_moved(autojump_clock):
    async with (
        open_pair(Journal().block, serving=1) as (_nursery, _a, b, serve),
        b.stream(watch, key_of(B, [A, B])) as items,
        taking(0),
    ):
        await anext(items)
        await serve(b)
        with pytest.raises(ProcessDown, match=r"a@memory .* had to give up the key") as caught:
            await anext(items)
        assert caught.value.reason.name == "key_moved"


async def test_stream_says_that_its_block_has_failed(autojump_clock):
    async with (
        open_pair(fail_soon, serving=1) as (_nursery, _a, b, _serve),
        b.stream(watch, "acme") as items,
    ):
        await anext(items)
        with pytest.raises(ProcessDown, match="the key's block has failed"):
            await anext(items)


async def test_call_to_all_says_that_a_block_has_failed(autojump_clock):
    @remote(covers=TENANTS, name="wait")
    async def wait() -> None:
        await trio.sleep(10)

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, TENANTS.implement(fail_soon, keys=["acme"]), wait)
        with pytest.raises(IncompleteError, match="the block of a key of 'tenants' has failed"):
            await a.run_all(wait)


@remote(shards=TENANTS)
async def pause(key: str) -> None:
    await trio.sleep(5)


async def run_many(node, keys):
    """Return the keys whose calls have succeeded, and those whose calls were refused."""
    done, refused = [], []
    async with node.run_many(pause.options(start_timeout=2), keys) as jobs:
        async for job in jobs:
            try:
                assert job.result is None
                done.append(job.argument)
            except Overloaded:
                refused.append(job.argument)
    return done, refused


async def test_run_many_refuses_the_calls_behind_another_caller(autojump_clock):
    async with open_mesh(A, B) as (nursery, a, b):
        await nursery.start(a.serve, work, pause)
        nursery.start_soon(a.run, work, "busy", 25)
        await trio.sleep(1)
        async with taking(2):
            assert await run_many(b, ["busy"] * 3) == ([], ["busy"] * 3)
        async with taking(10):
            assert await run_many(b, ["busy", "free"] * 2) == (["free"] * 2, ["busy"] * 2)


async def test_run_many_refuses_no_call_that_waits_for_its_own_calls(autojump_clock):
    keys = [*map(str, range(6)), "0"]
    states = TENANTS.implement(Journal().block)

    async def sleep(key):
        await trio.sleep(5)

    async with open_mesh(A, B) as (nursery, a, b):
        await nursery.start(a.serve, states, pause.implement(sleep, max_concurrent=2))
        await trio.sleep(1)
        done, refused = await run_many(b, keys)
        assert (sorted(done), refused) == (sorted(keys), [])


async def test_covering_function_refuses_a_caller_that_would_take_any_worker(autojump_clock):
    async def count() -> int:
        return 0

    unaware = remote(name="count")(count)  # as in `barnacle call`
    async with open_mesh(A, B) as (nursery, a, b):
        await nursery.start(a.serve, remote(covers=TENANTS, name="count")(count))
        assert await b.run(unaware.options(node=A)) == 0
        with pytest.raises(RemoteError, match="one worker has only some of these keys"):
            await b.run(unaware)


@pytest.mark.parametrize("has_shards", [False, True])
async def test_worker_reports_a_version_without_its_shards(autojump_clock, caplog, has_shards):
    async def count(key: str) -> int:
        return 0

    new = remote(shards=TENANTS, name="count")(count)
    old = new if has_shards else remote(name="count")(count)
    async with open_mesh(A, B) as (nursery, a, b):
        await nursery.start(b.serve, new)
        for _ in range(2):
            with trio.move_on_after(5):
                await a.serve(old)
            await trio.sleep(5)

    reports = [r for r in caplog.records if "serves count() without the shards" in r.getMessage()]
    assert len(reports) == (0 if has_shards else 1)


async def test_busy_loop_does_not_count_as_blocked_on_a_mock_clock(
    autojump_clock, caplog, monkeypatch
):
    """Such a clock stands still while tasks run, as they do to take 1,024 locks."""
    async with open_mesh(A) as (_nursery, a):
        monitor = a._runtime.view.loop_monitor
        monkeypatch.setattr(watchdog, "BLOCKED_THRESHOLD", 2.0)
        monitor._pass.started -= 2 * watchdog.SUSPENDED_THRESHOLD
        monitor.check(watchdog.RealClock.now())
        assert monitor.record_pass() is None
    assert "the event loop is blocked" not in caplog.text


async def test_timeout_without_a_worker_does_not_blame_the_key(autojump_clock):
    async def call():
        with pytest.raises(TimeoutError, match="no connected node serves it") as caught:
            await a.run(pause.options(timeout=2), "acme")
        assert "busy" not in str(caught.value)

    async with open_mesh(A) as (_nursery, a), trio.open_nursery() as calls:
        calls.start_soon(call)
        calls.start_soon(call)
