"""Remote functions that yield."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from barnacle_trio import Atom, ConversionError, NotServedError, ProcessDown, RemoteError, remote
from tests.calls.remote.shop import ONE, ORDER, TWO, open_cluster, read, split, tokens

TOKENS_GROUP = (Atom("stream"), Atom("remote:tokens"))


async def test_parameters_may_have_the_names_of_the_other_form():
    @remote
    def numbers(dest: int, argument: int) -> Iterator[int]:
        yield dest + argument

    async with open_cluster(numbers) as (caller, _):
        with pytest.raises(ConversionError, match=r"numbers\(\): dest: expected int"):
            caller.stream(numbers, "x", 1)
        assert await read(caller, numbers, dest=1, argument=2) == [3]


async def test_streams_of_terms_take_keywords(single_node, nursery):
    await nursery.start(single_node.serve_stream, "range", lambda limit: range(limit))
    async with single_node.stream(dest="range", argument=2) as items:
        assert [item async for item in items] == [0, 1]
    assert await read(single_node, "range", argument=1) == [0]


async def test_declared_stream():
    @remote
    async def words(text: str) -> AsyncIterator[str]:
        raise NotImplementedError

    def plain(text):
        yield from text.split()

    def forwards(text) -> AsyncIterator[str]:
        return tokens(text)

    for implementation in (plain, tokens, forwards, lambda text: tokens(text)):
        async with open_cluster(words.implement(implementation)) as (caller, _):
            assert await read(caller, words, "a b") == ["a", "b"]

    async with open_cluster(words) as (caller, _):
        with pytest.raises(RemoteError, match="only declared"):
            await read(caller, words, "a b")


async def test_generator_can_yield_inside_its_own_time_limit(autojump_clock):
    @remote
    async def limited() -> AsyncIterator[str]:
        with trio.move_on_after(1):
            while True:
                yield "x" * 10_000  # noqa: ASYNC101, ASYNC119 - the case under test
        yield "end"

    async with open_cluster(limited) as (caller, _), caller.stream(limited) as items:
        await trio.sleep(2)
        assert [item async for item in items][-1] == "end"


async def test_max_concurrent(autojump_clock):
    limited = remote(tokens.implementation, max_concurrent=2)
    async with open_cluster(limited) as (caller, _):
        start = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(lambda: read(caller, limited, "a b", pause=5))
        assert trio.current_time() - start == pytest.approx(30, abs=1)


async def test_timeout_and_missing_server(autojump_clock):
    async with open_cluster(tokens) as (caller, _):
        async with caller.stream(tokens.options(timeout=5), "a b", pause=3) as items:
            assert await anext(items) == "a"
            with pytest.raises(TimeoutError, match=r"within 5 s$"):
                await anext(items)

        with pytest.raises(TimeoutError, match="no connected node serves it"):
            await read(caller, split.options(timeout=9), ORDER, 1)
        with pytest.raises(ProcessDown, match=r"one@h does not serve it \(served: 'tokens'"):
            await read(caller, split.options(node=ONE), ORDER, 1)


@pytest.mark.parametrize(
    ("retries", "lost_after", "expected"),
    [(0, 1, []), (1, 1, ["a", "b", "end"]), (1, 15, ["a"])],
)
async def test_stream_is_retried_only_before_its_first_item(
    autojump_clock, retries, lost_after, expected
):
    async with (
        open_cluster(tokens, workers=(ONE, TWO)) as (caller, *_),
        trio.open_nursery() as nursery,
    ):

        async def replace_worker():
            await trio.sleep(lost_after)
            await caller.disconnect(ONE)
            await caller.connect(TWO)

        await caller.disconnect(TWO)
        nursery.start_soon(replace_worker)
        received = []
        try:
            async with caller.stream(tokens.options(retries=retries), "a b", pause=10) as items:
                async for item in items:
                    received.append(item)
            received.append("end")
        except ProcessDown:
            pass
        assert received == expected


@pytest.mark.parametrize("steps", range(0, 24, 2))
async def test_stream_that_meets_a_drain_is_not_lost(autojump_clock, steps):
    async with open_cluster(tokens) as (caller, worker), trio.open_nursery() as nursery:
        await caller.wait_for_members("pg", TOKENS_GROUP)

        async def replace_worker():
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            await worker.drain()
            await caller.serve(tokens)

        nursery.start_soon(replace_worker)
        assert await read(caller, tokens, "a b", pause=1) == ["a", "b"]
        nursery.cancel_scope.cancel()


@remote
async def endless() -> AsyncIterator[int]:
    yield 1
    await trio.sleep_forever()


@remote(name="endless")
async def endless_words() -> AsyncIterator[str]:
    yield "one"


@remote(name="endless")
async def endless_as_a_result() -> int:
    return 1


@asynccontextmanager
async def open_draining_worker():
    """Yield a caller, while the drain of its only worker waits for a stream of `endless`."""
    async with (
        open_cluster(endless) as (caller, worker),
        trio.open_nursery() as nursery,
        caller.stream(endless) as items,
    ):
        await anext(items)
        nursery.start_soon(worker.drain, 60)
        await trio.sleep(1)
        yield caller


async def test_error_says_that_the_worker_is_draining(autojump_clock):
    async with open_draining_worker() as caller:
        with pytest.raises(TimeoutError, match=r": every connected node .* is draining$"):
            await read(caller, endless.options(timeout=1))
        with pytest.raises(NotServedError, match=rf": {ONE} is draining$"):
            await read(caller, endless.options(node=ONE))


@pytest.mark.parametrize("served", [endless, endless_as_a_result], ids=["stream", "plain"])
async def test_chosen_worker_is_draining_beside_a_healthy_one(autojump_clock, served):
    async with open_draining_worker() as caller, trio.open_nursery() as nursery:
        await nursery.start(caller.serve, served)
        with pytest.raises(NotServedError, match=rf": {ONE} is draining$"):
            await read(caller, endless.options(node=ONE))
        nursery.cancel_scope.cancel()


async def test_chosen_node_is_not_called_draining_beside_a_draining_worker(autojump_clock):
    async with open_draining_worker() as caller:
        with pytest.raises(NotServedError, match=rf": {caller.name} does not serve it"):
            await read(caller, endless.options(node=caller.name))


async def test_error_shows_the_other_signature_of_a_draining_worker(autojump_clock):
    async with open_draining_worker() as caller:
        with pytest.raises(NotServedError, match=rf"{ONE} is draining; .*\[int\], but .*\[str\]"):
            await read(caller, endless_words.options(node=ONE))


@pytest.mark.parametrize(
    ("served", "make_call"),
    [
        (endless_as_a_result, lambda node: read(node, endless.options(timeout=1))),
        (endless, lambda node: node.run(endless_as_a_result.options(timeout=1))),
    ],
    ids=["stream", "run"],
)
async def test_drain_is_not_blamed_beside_a_worker_with_another_signature(
    autojump_clock, served, make_call
):
    async with open_draining_worker() as caller, trio.open_nursery() as nursery:
        await nursery.start(caller.serve, served)
        with pytest.raises(TimeoutError, match=r"no connected node serves it .* but the caller"):
            await make_call(caller)
        nursery.cancel_scope.cancel()


async def test_lost_connection_is_not_blamed_on_a_drain(autojump_clock):
    async with open_cluster(endless) as (caller, worker), caller.stream(endless) as items:
        await anext(items)
        await worker.disconnect(caller.name)
        with pytest.raises(ProcessDown, match="the connection was lost"):
            await anext(items)


async def test_lost_stream_names_its_worker(autojump_clock):
    async with open_cluster(endless) as (caller, worker), caller.stream(endless) as items:
        await anext(items)
        await worker.disconnect(caller.name)
        with pytest.raises(ProcessDown, match=f"^the worker at {worker.name} is down") as caught:
            await anext(items)

    assert caught.value.reason == Atom("noconnection")
    assert caught.value.process.startswith("the process of the stream, Pid(")


@pytest.mark.parametrize("steps", [0, 4, 8, 12, 16, 20, 200])
async def test_drain_leaves_waiting_streams_to_other_nodes(autojump_clock, steps):
    started = []

    @remote(max_concurrent=1)
    async def slow(number: int) -> AsyncIterator[int]:
        started.append(number)
        await trio.sleep(10)
        yield number

    async with open_cluster(slow) as (caller, worker), trio.open_nursery() as nursery:

        async def replace_worker():
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            await worker.drain(grace=15)
            await caller.serve(slow)

        await caller.wait_for_members("pg", (Atom("stream"), Atom("remote:slow")))
        nursery.start_soon(replace_worker)
        async with trio.open_nursery() as readers:
            for number in range(4):
                readers.start_soon(read, caller, slow, number)
        nursery.cancel_scope.cancel()
    assert sorted(started) == [0, 1, 2, 3]


async def test_plain_function_can_return_the_items_of_an_async_declaration():
    @remote
    async def words(text: str) -> AsyncIterator[str]:
        raise NotImplementedError

    def returns_items(text):
        trio.from_thread.check_cancelled()  # This fails in the event loop.
        return iter(text.split())

    async with open_cluster(words.implement(returns_items)) as (caller, _):
        assert await read(caller, words, "a b") == ["a", "b"]

    def returns_async_items(text):
        return tokens(text)

    for implementation, advice in [(returns_async_items, "`async def`"), (lambda _: [], "`def`")]:
        async with open_cluster(words.implement(implementation)) as (caller, _):
            with pytest.raises(RemoteError, match=f"write it as a generator, with {advice}"):
                await read(caller, words, "a b")


async def test_limit_of_open_streams_is_explained(monkeypatch):
    monkeypatch.setattr("barnacle_trio._calls.streams.server.MAX_STREAMS", 1)
    async with open_cluster(tokens) as (caller, _), caller.stream(tokens, "a", pause=1000):
        with pytest.raises(
            RemoteError, match=r"system_limit: tokens\(\) has too many open streams"
        ):
            await read(caller, tokens, "b")


async def test_item_that_finds_the_mailbox_full_is_an_error(monkeypatch, autojump_clock):
    monkeypatch.setattr("barnacle_trio._calls.remote.stream_attempt.MAX_MAILBOX", 2)
    async with (
        open_cluster(tokens) as (caller, _),
        caller.stream(tokens, "a b c d", pause=1) as items,
    ):
        await trio.sleep(10)
        assert [await anext(items), await anext(items)] == ["a", "b"]
        with pytest.raises(ProcessDown, match="system_limit"):
            await anext(items)


async def test_reader_of_single_waiting_items_lets_other_tasks_run(monkeypatch, autojump_clock):
    monkeypatch.setattr("barnacle_trio._calls.streams.reader.TIME_SLICE", 0)

    async with (
        open_cluster(tokens) as (caller, _),
        caller.stream(tokens, "a b c", pause=1) as items,
    ):
        await trio.sleep(10)  # Each item has now arrived in a message of its own.
        for expected in ("a", "b", "c", None, None):
            with trio.testing.assert_checkpoints():
                assert await anext(items, None) == expected


async def test_closing_the_node_ends_a_stream_that_waits_for_a_worker(autojump_clock):
    async def expect_error(node):
        with pytest.raises(trio.ClosedResourceError):
            await read(node, tokens, "a")

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery, open_cluster(split) as (caller, _):
            nursery.start_soon(expect_error, caller)
            await trio.sleep(1)
