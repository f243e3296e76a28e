"""When a key closes: after its idle time, at the wish of a call, and at the end of its node."""

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, contextmanager, nullcontext

import pytest
import trio

from barnacle_trio import ConfigurationError, ProcessDown, RemoteError, Shards, current_node, remote
from barnacle_trio._calls.shards import blocks
from barnacle_trio.testing import open_client, open_memory_nodes
from tests.calls.shards.owners import TENANTS, A, B, Journal, cheap_shards, open_mesh

__all__ = ["cheap_shards"]
pytestmark = pytest.mark.usefixtures("cheap_shards")

OPENED_AGAIN = [("enter", A), ("exit", A), ("enter", A)]


@remote(shards=TENANTS)
async def touch(key: str, seconds: float = 0) -> None:
    await trio.sleep(seconds)


def counter(states, shards=TENANTS):
    @remote(shards=shards, name="add")
    async def add(key: str, closes: bool = False, seconds: float = 0) -> int:
        if closes:
            states.close(key)
        await trio.sleep(seconds)
        states[key].append(key)
        return len(states[key]) - 1

    return add


# -- The idle time ---------------------------------------------------------------------------------


@pytest.mark.parametrize("seconds", [0, 0.5, 7, 1000])
async def test_key_closes_after_its_idle_timeout(autojump_clock, seconds):
    states = TENANTS.implement(Journal().block, idle_timeout=seconds)
    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states, touch)
        await a.run(touch, "acme", 10)
        if seconds:
            await trio.sleep(seconds - 0.1)
            await a.run(touch, "acme")
            await trio.sleep(seconds - 0.1)
            assert "acme" in states
        await trio.sleep(0.2)
        assert not states


async def test_key_without_an_idle_timeout_closes_only_near_the_limit(autojump_clock, monkeypatch):
    monkeypatch.setattr(blocks, "MAX_OPEN_KEYS", 10)
    states = TENANTS.implement(Journal().block, idle_timeout=math.inf)
    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states, touch)
        for key in "abcdefghia":
            await a.run(touch, key)
        await trio.sleep(1000)
        assert len(states) == 9

        await a.run(touch, "j")
        assert sorted(states) == list("acdefghij")


@pytest.mark.parametrize("seconds", [-1, math.nan, None, "60", True])
def test_invalid_idle_timeout_is_refused(seconds):
    with pytest.raises(ConfigurationError, match="idle_timeout must be a number of seconds >= 0"):
        TENANTS.implement(Journal().block, idle_timeout=seconds)


@pytest.mark.parametrize(("starter", "stays_open"), [("entry", False), ("call", True)])
async def test_only_a_timer_that_a_call_has_started_keeps_its_key_open(
    autojump_clock, starter, stays_open
):
    async def timer(key):
        while True:
            await trio.sleep(1)
            await current_node().run(touch, key, 3)

    @asynccontextmanager
    async def open_key(key):
        async with trio.open_nursery() as tasks:
            if starter == "entry":
                tasks.start_soon(timer, key)
            yield tasks
            tasks.cancel_scope.cancel()

    states = TENANTS.implement(open_key, idle_timeout=10)

    @remote(shards=TENANTS, name="start")
    async def start(key: str) -> None:
        if starter == "call":
            states[key].start_soon(timer, key)

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states, start, touch)
        await a.run(start, "acme")
        await trio.sleep(13)
        assert ("acme" in states) == stays_open


# -- close() ---------------------------------------------------------------------------------------


async def test_waiting_calls_open_a_closed_key_again(autojump_clock):
    journal, results = Journal(), []
    states = TENANTS.implement(journal.block)
    add = counter(states)

    async def call(node, *arguments):
        results.append(await node.run(add, "acme", *arguments))

    async with open_mesh(A, B) as (nursery, a, b):
        await nursery.start(a.serve, states, add)
        await call(a)
        async with trio.open_nursery() as calls:
            calls.start_soon(call, a, True, 5)
            await trio.sleep(1)
            calls.start_soon(call, a)
            calls.start_soon(call, b)
        assert sorted(results) == [1, 1, 2, 2]
        assert journal.steps() == OPENED_AGAIN


@pytest.mark.parametrize("is_listed", [False, True])
async def test_plain_function_closes_its_key_although_it_raises(autojump_clock, is_listed):
    journal = Journal()
    states = TENANTS.implement(journal.block, keys=["acme"] if is_listed else None)

    @remote(shards=TENANTS, name="fail")
    def fail(key: str) -> None:
        states.close(key)
        raise OSError("cannot save")

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states, fail)
        with pytest.raises(RemoteError, match="cannot save"):
            await a.run(fail, "acme")
        await trio.sleep(1)
        assert journal.steps() == OPENED_AGAIN[: 2 + is_listed]


@pytest.mark.parametrize("seconds", [8, 1000])
async def test_other_running_calls_get_ten_seconds_before_a_key_closes(autojump_clock, seconds):
    shards = Shards("pairs", str, concurrency=3)
    states = shards.implement(Journal().block)
    add = counter(states, shards)

    async def other_call():
        with pytest.raises(ProcessDown, match="key_closed") if seconds > 10 else nullcontext():
            await a.run(add, "acme", False, seconds)

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states, add)
        async with trio.open_nursery() as calls:
            calls.start_soon(other_call)
            await trio.sleep(1)
            assert await a.run(add, "acme", True) == 1
            assert await a.run(add.options(timeout=11), "acme") == 1


@pytest.mark.parametrize("ends_itself", [False, True])
async def test_stream_of_a_closed_key_delivers_the_last_news(autojump_clock, ends_itself):
    @asynccontextmanager
    async def open_key(_key):
        yield trio.Event()

    states = TENANTS.implement(open_key)

    @remote(shards=TENANTS, name="news")
    async def news(key: str) -> AsyncIterator[str]:
        yield "open"
        await states[key].wait()
        yield "sold"
        await trio.sleep(0 if ends_itself else math.inf)

    @remote(shards=TENANTS, name="sell")
    async def sell(key: str) -> None:
        states[key].set()
        states.close(key)

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states, news, sell)
        async with a.stream(news, "acme") as items:
            assert await anext(items) == "open"
            await a.run(sell, "acme")
            assert await anext(items) == "sold"
            with pytest.raises(StopAsyncIteration if ends_itself else ProcessDown) as caught:
                await anext(items)
        assert ends_itself or "has closed the key" in str(caught.value)
        await trio.sleep(0.1)
        assert not states


async def test_covering_call_still_sees_a_key_that_closes_meanwhile(autojump_clock):
    @asynccontextmanager
    async def open_key(key):
        await trio.sleep(1)
        yield [key]

    states = TENANTS.implement(open_key, keys=["acme", "globex"])
    add = counter(states)

    @remote(covers=TENANTS, name="look")
    async def look() -> list[str]:
        await current_node().run(add, "acme", True)
        await trio.sleep(0.5)
        assert (len(states), states["acme"]) == (2, ["acme", "acme"])
        keys = sorted(states)
        assert await current_node().run(add, "acme") == 1
        assert (len(states), sorted(states)) == (2, keys)
        return keys

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states, add, look)
        assert await a.run_all(look.options(timeout=10)) == {A: ["acme", "globex"]}


async def test_only_a_running_call_for_a_key_can_close_it(autojump_clock):
    states = TENANTS.implement(Journal().block)

    async def close_later(key):
        await trio.sleep(1)
        with pytest.raises(RuntimeError, match="only a running call for the key 'acme'"):
            states.close(key)

    @remote(shards=TENANTS, name="close")
    async def close(key: str) -> None:
        nursery.start_soon(close_later, key)
        states.close("globex")

    async with open_mesh(A) as (nursery, a):
        await nursery.start(a.serve, states, close)
        with pytest.raises(RemoteError, match="only a running call for the key 'globex'"):
            await a.run(close, "acme")
        await close_later("acme")
        await trio.sleep(1)
        assert "acme" in states


# -- The end of a node -----------------------------------------------------------------------------


async def test_node_that_ends_normally_gives_its_exits_five_seconds(autojump_clock, caplog):
    saved = []

    @asynccontextmanager
    async def open_key(key):
        yield
        await trio.sleep(4 if key == "quick" else 1000)
        saved.append(key)

    async with trio.open_nursery() as nursery:
        async with open_memory_nodes(A) as (a,):
            await nursery.start(a.serve, TENANTS.implement(open_key), touch)
            for key in ("quick", "hung", "hung too"):
                await a.run(touch, key)
            ended_at = trio.current_time()
        assert trio.current_time() - ended_at == pytest.approx(5, abs=0.5)
    assert saved == ["quick"]
    assert "If the block has a nursery" in caplog.text
    assert "the exits of 2 keys were cancelled" in caplog.text


@pytest.mark.real_time
def test_test_client_closes_its_keys():
    saved = []

    @contextmanager
    def open_key(key):
        yield
        saved.append(key)

    with open_client(TENANTS.implement(open_key), touch) as client:
        client.run(touch, "acme")
    assert saved == ["acme"]


async def test_nothing_of_a_shards_outlives_its_last_server(autojump_clock):
    states = TENANTS.implement(Journal().block)
    async with open_memory_nodes(A) as (a,):
        async with trio.open_nursery() as nursery:
            await nursery.start(a.serve, states, touch)
            await a.run(touch, "acme")
            nursery.cancel_scope.cancel()
        names = [task.name for task in a._runtime.nursery.child_tasks]
        assert not [name for name in names if name.startswith("own the shards")]
