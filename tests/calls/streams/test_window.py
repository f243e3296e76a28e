"""Flow control at a distance: in-memory nodes with a round trip of 20 ms, on a mock clock."""

from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress
from itertools import count
from types import SimpleNamespace

import pytest
import trio

from barnacle_trio import remote
from barnacle_trio._calls.streams import window
from barnacle_trio.testing import open_memory_nodes
from barnacle_trio.testing._memory import _MemoryPipe
from tests.support.memory_pairs import A, B

ROUND_TRIP = 0.02
ITEM_BYTES = 40_000
MAX_WINDOW_ITEMS = 25


@pytest.fixture
async def link(monkeypatch, nursery):
    """Delay all data. ``link.rate`` limits the bytes per second."""
    link = SimpleNamespace(rate=float("inf"))

    async def deliver(pipe, time):
        await trio.sleep_until(time)
        with suppress(trio.ClosedResourceError):
            pipe.receive.put_data(pipe.in_flight.popleft())

    async def close_later(pipe):
        await trio.sleep(ROUND_TRIP)
        pipe.receive.put_eof()

    async def after_send(pipe):
        data = pipe.send.get_data_nowait()
        vars(pipe).setdefault("in_flight", deque()).append(data)
        pipe.free_at = max(getattr(pipe, "free_at", 0), trio.current_time()) + len(data) / link.rate
        nursery.start_soon(deliver, pipe, pipe.free_at + ROUND_TRIP / 2)
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(_MemoryPipe, "_after_send", after_send)
    monkeypatch.setattr(_MemoryPipe, "pump", lambda pipe: nursery.start_soon(close_later, pipe))
    monkeypatch.setattr(window, "MAX_WINDOW_BYTES", MAX_WINDOW_ITEMS * ITEM_BYTES)
    return link


@pytest.fixture
async def far(link):
    """A reader's node, a server's node, and the number of items that were yielded but not read."""
    far = SimpleNamespace(unread=0, pause=0)

    @remote(name="blocks", max_concurrent=10)
    async def blocks(length: int | None = None) -> AsyncIterator[tuple[int, bytes]]:
        for number in count() if length is None else range(length):
            await trio.sleep(far.pause)
            far.unread += 1
            yield number, bytes(ITEM_BYTES)

    async def read(items, length, pause=0):
        """Return how many items were read in each round trip."""
        start = trio.current_time()
        for _ in range(length):
            await anext(items)
            far.unread -= 1
            await trio.sleep(pause)
        return length * ROUND_TRIP / (trio.current_time() - start)

    async with open_memory_nodes(A, B) as (a, b), trio.open_nursery() as nursery:
        await a.connect(B)
        await nursery.start(b.serve, blocks)
        far.open = lambda length=None: a.stream(blocks, length)
        far.read, far.a, far.b = read, a, b
        yield far
        nursery.cancel_scope.cancel()


async def test_window_grows_to_its_limit_for_a_fast_reader(far, autojump_clock):
    async with far.open() as items:
        await far.read(items, 100)
        assert await far.read(items, 200) > 0.7 * MAX_WINDOW_ITEMS
        await trio.sleep(1)
        assert far.unread <= MAX_WINDOW_ITEMS + 2


async def test_window_reaches_its_limit_within_a_few_round_trips(far, autojump_clock):
    async with far.open() as items:
        round_trips = 60 / await far.read(items, 60)
        assert round_trips < 8.5


async def test_window_stays_small_for_a_slow_reader(far, autojump_clock):
    async with far.open() as items:
        await far.read(items, 30, pause=0.1)
        assert far.unread <= 2


async def test_window_shrinks_when_the_reader_slows_down(far, autojump_clock):
    async with far.open() as items:
        await far.read(items, 100)
        await far.read(items, 150, pause=0.1)
        assert far.unread <= 2


@pytest.mark.parametrize("bottleneck", ["generator", "network"])
async def test_window_stays_small_if_it_is_not_the_bottleneck(
    far, link, bottleneck, autojump_clock
):
    if bottleneck == "generator":
        far.pause = 0.1
    else:
        link.rate = ITEM_BYTES / 0.1

    async with far.open() as items:
        assert await far.read(items, 60) > 0.9 * ROUND_TRIP / 0.1
        await trio.sleep(1)
        assert far.unread <= 8


async def test_streams_share_a_budget_and_return_it(monkeypatch, link, nursery, autojump_clock):
    monkeypatch.setattr(window, "MAX_TOTAL_GROWTH_BYTES", 10 * ITEM_BYTES)

    async def blocks(_argument):
        while True:
            yield bytes(ITEM_BYTES)

    async def items_per_round_trip(items):
        for _ in range(40):
            await anext(items)
        start = trio.current_time()
        for _ in range(40):
            await anext(items)
        return 40 * ROUND_TRIP / (trio.current_time() - start)

    async with open_memory_nodes(A, B) as (a, b):
        await nursery.start(b.serve_stream, "blocks", blocks)
        async with a.stream(("blocks", B), None) as first, a.stream(("blocks", B), None) as second:
            assert 6 < await items_per_round_trip(first) < 14
            assert await items_per_round_trip(second) < 1.1
        async with a.stream(("blocks", B), None) as third:
            assert await items_per_round_trip(third) > 6


async def test_grown_stream_finishes_in_order_during_a_drain(far, nursery, autojump_clock):
    async with far.open(200) as items:
        await far.read(items, 50)
        nursery.start_soon(far.b.drain, 60)
        assert [number async for number, _data in items] == list(range(50, 200))


async def test_server_that_ignores_credit_is_read_with_calls(far, monkeypatch, autojump_clock):
    monkeypatch.setattr("barnacle_trio._calls.streams.server.Stream.add_credit", lambda *_: None)
    async with far.open(20) as items:
        assert [number async for number, _data in items] == list(range(20))


async def test_beam_server_gets_no_credit(node, beam):
    await beam.eval(
        "register(ones, spawn(fun() -> (fun Loop(N) -> receive "
        "{'$gen_call', From, _} when N < 3 -> gen_server:reply(From, [N]), Loop(N + 1); "
        "{'$gen_call', From, _} -> gen_server:reply(From, done); "
        "_ -> exit(unknown_message) end end)(0) end))"
    )
    async with node.stream(("ones", beam.name), None) as items:
        assert [item async for item in items] == [0, 1, 2]
