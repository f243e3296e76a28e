"""A hand-over lets a running call finish, also if that needs a stream or `run_all` of its shard."""

from collections.abc import AsyncIterator
from contextlib import suppress
from itertools import islice

import pytest
import trio

from barnacle_trio import ProcessDown, current_node, remote
from tests.calls.shards.owners import (
    TENANTS,
    A,
    B,
    Journal,
    cheap_shards,
    key_of,
    keys_of,
    open_mesh,
    snapshot,
)
from tests.calls.shards.test_hand_over import taking

__all__ = ["cheap_shards"]
pytestmark = pytest.mark.usefixtures("cheap_shards")

states = TENANTS.implement(Journal().block)


@remote(shards=TENANTS)
async def count_to(key: str, end: int) -> AsyncIterator[int]:
    for number in range(end):
        await trio.sleep(1)
        yield number


@remote(covers=TENANTS)
async def count_keys() -> int:
    await trio.sleep(2)
    return len(states)


@remote(shards=TENANTS)
async def read_stream(key: str, delay: float) -> int:
    await trio.sleep(delay)
    async with current_node().stream(count_to, key, 2) as numbers:
        return sum([number async for number in numbers])


@remote(shards=TENANTS)
async def ask_all(key: str, delay: float) -> int:
    await trio.sleep(delay)
    return sum((await current_node().run_all(count_keys)).values())


SERVED = (states, count_to, count_keys, read_stream, ask_all)


@pytest.mark.parametrize("function", [read_stream, ask_all], ids=["stream", "run_all"])
@pytest.mark.parametrize("delay", [0, 2], ids=["before", "during"])
@pytest.mark.parametrize("cause", ["join", "cordon", "drain"])
async def test_call_that_needs_its_own_shard_finishes(
    autojump_clock, caplog, cause, delay, function
):
    async with open_mesh(A, B) as (nursery, a, b):

        async def hand_over():
            await trio.sleep(1)
            if cause == "join":
                await nursery.start(b.serve, *SERVED)
            else:
                await getattr(a, cause)(60)

        for node in (a,) if cause == "join" else (a, b):
            await nursery.start(node.serve, *SERVED)
        await trio.sleep(1)

        key = key_of(B if cause == "join" else A, [A, B])
        async with taking(delay + 2), trio.open_nursery() as changes:
            changes.start_soon(hand_over)
            assert await b.run(function, key, delay) == 1
        async with taking(2):
            assert await b.run(function, key, 0) == 1
    assert "cancels the code" not in caplog.text


@pytest.mark.parametrize("function", [read_stream, ask_all], ids=["stream", "run_all"])
async def test_steady_nested_work_of_other_keys_holds_up_no_shard(autojump_clock, caplog, function):
    async def read_other(_key, _delay):
        with suppress(ProcessDown):
            async with current_node().stream(count_to, key_of(B, [A, B]), 2) as numbers:
                return len([number async for number in numbers])
        return 0

    async def keep_calling(node, key):
        while True:
            await node.run(function, key, 0)

    served = (states, count_to, count_keys, read_stream.implement(read_other), ask_all)
    async with open_mesh(A, B) as (nursery, a, b):
        await nursery.start(a.serve, *served)
        for key in islice(keys_of(A, [A, B]), 3):
            nursery.start_soon(keep_calling, a, key)
            await trio.sleep(0.7)

        await nursery.start(b.serve, *served)
        await trio.sleep(3)
        assert snapshot(a).releasing == 0
    assert "cancels the code" not in caplog.text
