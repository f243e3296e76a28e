"""What a call by key waits for, and what its error then says."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from barnacle_trio import JobTimeoutError, RemoteError, remote
from tests.calls.shards.owners import TENANTS, A, B, C, Journal, cheap_shards, key_of, open_mesh

__all__ = ["cheap_shards"]
pytestmark = pytest.mark.usefixtures("cheap_shards")


@remote(shards=TENANTS)
async def sync(key: str, seconds: float) -> None:
    await trio.sleep(seconds)


@remote(shards=TENANTS)
async def login(key: str, seconds: float = 0) -> None:
    await trio.sleep(seconds)


@asynccontextmanager
async def open_busy_key(seconds):
    """Yield two nodes, the first of which serves "acme", and has called it for so long."""
    async with open_mesh(A, B) as (nursery, a, b):
        await nursery.start(a.serve, sync, login)
        await trio.sleep(1)
        nursery.start_soon(a.run, sync, "acme", seconds)
        await trio.sleep(0.01)
        yield a, b


async def error_of(node, function, *arguments, **options):
    with pytest.raises(JobTimeoutError) as caught:
        await node.run(function.options(**options), *arguments)
    return str(caught.value)


# -- Busy keys -------------------------------------------------------------------------------------


@pytest.mark.parametrize("option", ["timeout", "start_timeout"])
@pytest.mark.parametrize("seconds", [0.05, 5])
async def test_timeout_names_the_busy_key(autojump_clock, option, seconds):
    async with open_busy_key(100) as (a, b):
        busy = "s for the key 'acme', which is busy with"
        error = await error_of(b, login, "acme", **{option: seconds})
        assert error.endswith(f"{busy} a call of sync()")
        error = await error_of(a, login, "acme", **{option: seconds})
        assert error.endswith(f"{busy} earlier calls of this node")


async def test_timeout_of_run_many_names_the_busy_key(autojump_clock):
    async with (
        open_busy_key(100) as (_a, b),
        b.run_many(login.options(timeout=5), ["acme"]) as done,
    ):
        with pytest.raises(JobTimeoutError, match=r"'acme', which is busy with a call of sync\(\)"):
            _ = (await anext(done)).result


@pytest.mark.parametrize(("waited", "is_named"), [(1, False), (9, True)])
@pytest.mark.parametrize("caller", [0, 1])
async def test_wait_that_has_ended_is_named_if_it_took_most_of_the_time(
    autojump_clock, caller, waited, is_named
):
    async with open_busy_key(waited) as nodes:
        error = await error_of(nodes[caller], login, "acme", 50, timeout=10)
        assert (f"it has waited {waited}.0 s for the key" in error) == is_named


async def test_timeout_names_a_key_that_is_opening(autojump_clock):
    @asynccontextmanager
    async def open_key(_key):
        await trio.sleep(100)
        yield

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, TENANTS.implement(open_key), login)
        await trio.sleep(1)
        assert (await error_of(a, login, "acme", timeout=5)).endswith("'acme', which is opening")


@pytest.mark.parametrize("caller", [0, 1])
async def test_log_names_a_call_that_holds_up_others_for_a_minute(autojump_clock, caplog, caller):
    async with open_busy_key(1000) as nodes:
        await error_of(nodes[caller], login, "acme", timeout=55)
        assert "held by" not in caplog.text
        await error_of(nodes[caller], login, "acme", timeout=10)
    assert "a call of login() waits for the key 'acme', which is held by" in caplog.text
    assert "in sync (" in caplog.text


async def test_streams_have_a_thousand_slots_and_the_log_says_when_all_are_used(
    autojump_clock, caplog
):
    async def watch(key: str) -> AsyncIterator[str]:
        yield key
        await trio.sleep_forever()

    many = remote(shards=TENANTS, name="many")(watch)
    one = remote(shards=TENANTS, name="one", max_concurrent=1)(watch)

    async def follow(function, task_status):
        async with a.stream(function, "acme") as items:
            task_status.started(await anext(items))
            await trio.sleep_forever()

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, many, one)
        with trio.fail_after(10):
            for _ in range(101):
                await nursery.start(follow, many)
        assert "slots" not in caplog.text
        await nursery.start(follow, one)
    assert "slots of one() are in use (1)" in caplog.text


# -- Other versions --------------------------------------------------------------------------------


@remote(shards=TENANTS, name="hold")
async def old_hold(key: str) -> str:
    return "old"


@remote(shards=TENANTS, name="hold")
async def new_hold(key: str, reason: str = "") -> str:
    return "new"


async def test_call_waits_for_an_owner_that_can_run_it(autojump_clock):
    key, results = key_of(A, [A, B]), []

    async def call():
        results.append(await caller.run(new_hold, key, "auction"))

    async with open_mesh(A, B, C) as (nursery, old, new, caller):
        await nursery.start(old.serve, old_hold)
        await nursery.start(new.serve, new_hold)
        await trio.sleep(1)
        error = await error_of(caller, new_hold, key, "auction", timeout=5)
        assert "for its key to leave a@memory, whose version of the function cannot run it" in error

        nursery.start_soon(call)
        await trio.sleep(0.1)
        assert await caller.run(new_hold.options(timeout=2), key) == "old"
        await old.cordon()
        await trio.sleep(1)
        assert results == ["new"]


async def test_call_that_no_worker_can_run_fails(autojump_clock):
    async with open_mesh(A, B, C) as (nursery, a, b, caller):
        for node in (a, b):
            await nursery.start(node.serve, old_hold)
        await trio.sleep(1)
        with pytest.raises(RemoteError, match="reason"):
            await caller.run(new_hold.options(timeout=1), "acme", "auction")


# -- Other keys ------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_plain", [False, True])
async def test_call_by_key_sees_only_its_own_key(autojump_clock, is_plain):
    states = TENANTS.implement(Journal().block, keys=["acme", "globex"])

    def look(key: str) -> int:
        for other_keys in (lambda: "globex" in states, lambda: states.get("x"), states.items):
            with pytest.raises(RuntimeError, match="may be on other workers"):
                other_keys()
        assert states[key] == [key]
        return len(states)

    async def look_async(key: str) -> int:
        return look(key)

    function = remote(shards=TENANTS, name="look")(look if is_plain else look_async)
    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states, function)
        await trio.sleep(1)
        assert await a.run(function, "acme") == 2


async def test_task_that_a_call_leaves_behind_sees_all_keys(autojump_clock):
    states, seen = TENANTS.implement(Journal().block, keys=["acme", "globex"]), []

    async def sweep():
        seen.extend(sorted(states))

    @remote(shards=TENANTS, name="start")
    async def start(key: str) -> None:
        nursery.start_soon(sweep)
        await trio.sleep(1)

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states, start)
        await trio.sleep(1)
        await a.run(start, "acme")
    assert seen == ["acme", "globex"]
