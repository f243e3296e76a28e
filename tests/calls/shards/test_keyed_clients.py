"""Calls by key in every client, against workers on Trio and on asyncio."""

import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager

import pytest

from barnacle_trio import ConversionError, RemoteError, Shards, remote
from barnacle_trio.blocking import current_client
from tests.calls.remote.clients import in_each_client, worker  # noqa: F401 - a fixture
from tests.support.few_shards import few_shards

pytestmark = pytest.mark.real_time

ROOMS = Shards("rooms", tuple[str, int])
HALL = ("hall", 1)


@pytest.fixture(autouse=True)
def _few_shards():
    with few_shards(4):
        yield


@contextmanager
def open_room(room: tuple[str, int]) -> Iterator[list[str]]:
    yield [room[0]]


rooms = ROOMS.implement(open_room)


@remote(shards=ROOMS)
def say(room: tuple[str, int], text: str = "hello") -> int:
    rooms[room].append(text)
    return len(rooms[room])


@remote(shards=ROOMS)
async def size(room: tuple[str, int]) -> int:
    return len(rooms[room])


@remote(shards=ROOMS)
def history(room: tuple[str, int]) -> Iterator[str]:
    yield from rooms[room]


@remote(shards=ROOMS)
async def async_history(room: tuple[str, int]) -> AsyncIterator[str]:
    for text in rooms[room]:
        yield text


@in_each_client
async def test_run_run_many_and_stream_see_the_state_of_their_key(client):
    client.serve(rooms, say, size, history, async_history)
    assert await client.run(say, HALL, "first") == 2
    async with client.run_many(say, [HALL, ("yard", 1), HALL]) as done:
        results = sorted([(job.argument, job.result) async for job in done])
    assert results == [(HALL, 3), (HALL, 4), (("yard", 1), 2)]
    assert await client.run(size, room=HALL) == 4

    for function in (history, async_history):
        async with client.stream(function, HALL) as items:
            assert [text async for text in items] == ["hall", "first", "hello", "hello"]


@in_each_client
async def test_bad_key_is_refused_before_anything_is_sent(client):
    # Nothing is served, so a call that was submitted would wait.
    too_large = ("x" * 2000, 1)
    for key, message in [("hall", "room: expected"), (too_large, "room: .*at most 1024 bytes")]:
        with pytest.raises(ConversionError, match=message):
            await client.run(say, key)
        with pytest.raises(ConversionError, match=message):
            async with client.stream(history, key):
                pass
        async with client.run_many(say, [key]) as done:
            with pytest.raises(ConversionError, match=message):
                _ = (await anext(done)).result


@in_each_client
async def test_plain_function_runs_for_several_keys_concurrently(client):
    barrier = threading.Barrier(8)

    @remote(shards=ROOMS)
    def meet(room: tuple[str, int]) -> None:
        barrier.wait(60)

    client.serve(meet)
    async with client.run_many(meet, [("hall", number) for number in range(8)]) as done:
        assert [job.result async for job in done] == [None] * 8


@in_each_client
async def test_plain_function_cannot_call_its_own_key(client):
    @remote(shards=ROOMS)
    def relay(room: tuple[str, int], number: int) -> int:
        return current_client().run(size, (room[0], number))

    client.serve(rooms, relay, size)
    assert await client.run(relay, HALL, 2) == 1
    with pytest.raises(RemoteError, match="one of its callers holds"):
        await client.run(relay, HALL, 1)


@pytest.mark.parametrize("is_async", [False, True])
@in_each_client
async def test_many_calls_for_one_key_run_once_each(client, is_async):
    @remote(shards=ROOMS, name="enter")
    async def enter(room: tuple[str, int]) -> int:
        return say(room)

    client.serve(rooms, say, enter)
    async with client.run_many(enter if is_async else say, [HALL] * 300) as done:
        assert [job.result async for job in done] == list(range(2, 302))
