"""How many messages and round trips calls take, in a network with a delay and in virtual time."""

from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count, repeat

import pytest
import trio

from barnacle_trio import ProcessDown, remote
from barnacle_trio._calls.jobs import bulk, protocol
from barnacle_trio._calls.jobs.pipeline import AHEAD_TIMEOUT
from barnacle_trio._execution import executor, shared_tasks
from barnacle_trio._node.node import runtime_of
from barnacle_trio.testing import _memory
from tests.calls.remote.shop import CALLER, read, tokens
from tests.lab.calls.network import Network, Pipe

ROUND_TRIP = 0.02
RUN_TIME = 0.005


@remote
async def size(data: bytes) -> int:
    return len(data)


@remote(max_concurrent=1)
async def work(seconds: float) -> float:
    await trio.sleep(seconds)
    return seconds


@remote
async def maybe_sleep(seconds: int) -> None:
    if seconds:
        await trio.sleep(seconds)


@asynccontextmanager
async def open_distant(*functions, workers=1, round_trip=ROUND_TRIP):
    """Yield a caller and its workers, which are ``round_trip`` seconds away."""
    network = Network(round_trip / 2)
    async with AsyncExitStack() as stack:
        names = [CALLER, *(f"w{number}@h" for number in range(workers))]
        nodes = [await stack.enter_async_context(network.open_node(name)) for name in names]
        async with trio.open_nursery() as nursery:
            for node in nodes[1:]:
                await nursery.start(node.serve, *functions)
                await nodes[0].connect(node.name)
            yield nodes
            nursery.cancel_scope.cancel()


async def measure(caller, call, *args):
    """Return the messages and the round trips of a call that is not the first."""

    def count_messages():
        return sum(peer.sent_messages + peer.received_messages for peer in runtime_of(caller).peers)

    await call(*args)
    samples = []
    for _ in range(5):  # Some of them include the nodes' probes.
        await trio.sleep(5 * ROUND_TRIP)
        messages, start = count_messages(), trio.current_time()
        await call(*args)
        round_trips = round((trio.current_time() - start) / ROUND_TRIP, 1)
        await trio.sleep(5 * ROUND_TRIP)
        samples.append((count_messages() - messages, round_trips))
    return sorted(samples)[2]


@pytest.mark.parametrize("workers", [1, 20])
@pytest.mark.parametrize("length", [10, 2000, 64 * 1024])
async def test_call_takes_one_round_trip(autojump_clock, workers, length):
    function = size.options(timeout=5)
    async with open_distant(size, workers=workers) as (caller, *_):
        assert await measure(caller, caller.run, function, bytes(length)) == (2, 1)


async def run_together(caller, function, arguments):
    async with trio.open_nursery() as nursery:
        for argument in arguments:
            nursery.start_soon(caller.run, function, argument)


async def test_concurrent_calls_share_messages_and_a_round_trip(autojump_clock):
    async with open_distant(size) as (caller, _):
        await run_together(caller, size, [b""] * 100)  # The worker learns that it never waits.
        messages, round_trips = await measure(caller, run_together, caller, size, [b""] * 100)

    assert messages < 50
    assert round_trips == 1


async def test_concurrent_calls_overlap_as_soon_as_they_wait(autojump_clock):
    async with open_distant(maybe_sleep) as (caller, _):
        for _ in range(3):
            await run_together(caller, maybe_sleep, [0] * 100)
        with trio.fail_after(1 + 3.1 * ROUND_TRIP):  # Returned, then granted, then run.
            await run_together(caller, maybe_sleep, [1] * 100)


async def test_messages_of_a_stream_do_not_grow_with_the_workers(autojump_clock):
    costs = []
    for workers in (1, 20):
        async with open_distant(tokens, workers=workers) as (caller, *_):
            costs.append(await measure(caller, read, caller, tokens, "one"))
    assert costs[1] == costs[0]


async def busy_fraction(caller, function, seconds, slots=1):
    """Run many calls, and return the fraction of the time for which the slots ran them."""
    finished_at = []
    async with caller.run_many(function, repeat(seconds, 400 * slots)) as done:
        async for job in done:
            assert job.result == seconds
            finished_at.append(trio.current_time())

    later = finished_at[len(finished_at) // 2 :]
    return (len(later) - 1) * seconds / slots / (later[-1] - later[0])


@pytest.mark.parametrize(
    ("seconds", "slots"),
    [
        (RUN_TIME, 1),
        pytest.param(0.001, 1, marks=pytest.mark.slow),
        (0.05, 1),
        pytest.param(RUN_TIME, 3, marks=pytest.mark.slow),
    ],
)
async def test_run_many_keeps_a_distant_worker_busy(autojump_clock, seconds, slots):
    served = work.implement(work.implementation, max_concurrent=slots)
    async with open_distant(served) as (caller, _):
        assert await busy_fraction(caller, work, seconds, slots) > 0.95


@pytest.fixture
def quick_calls(monkeypatch):
    """Make the measured length of a call independent of the speed of the machine."""
    clock = count(step=1e-5).__next__
    for module in (bulk, executor, shared_tasks):
        monkeypatch.setattr(module, "perf_counter", clock)


@pytest.mark.usefixtures("quick_calls")
@pytest.mark.parametrize(
    "length",
    [
        4000,
        pytest.param(20_000, marks=pytest.mark.slow),
        pytest.param(64_000, marks=pytest.mark.slow),
    ],
)
async def test_quick_calls_with_large_arguments_use_every_slot(autojump_clock, monkeypatch, length):
    monkeypatch.setattr(Pipe, "WINDOW", 8 << 20)  # The link is not the limit.

    slots = 16
    served = size.implement(size.implementation, max_concurrent=slots)
    finished_at = []
    async with (
        open_distant(served) as (caller, _),
        caller.run_many(size, repeat(bytes(length), 1000)) as done,
    ):
        async for job in done:
            assert job.result == length
            finished_at.append(trio.current_time())

    # The worker needs the first calls to learn that the function is quick.
    later = finished_at[300:]
    round_trips = (later[-1] - later[0]) / ROUND_TRIP
    assert round_trips <= len(later) / slots / 4


@pytest.mark.usefixtures("quick_calls")
@pytest.mark.parametrize("max_message", [100_000, 10_000_000])
async def test_large_arguments_share_messages_on_a_fast_link(
    autojump_clock, monkeypatch, max_message
):
    monkeypatch.setattr(_memory, "MAX_MESSAGE", max_message)
    lengths = range(20_000, 20_300)
    served = size.implement(size.implementation, max_concurrent=1)
    async with open_distant(served, round_trip=0.001) as (caller, worker):
        async with caller.run_many(size, map(bytes, lengths)) as done:
            assert [job.result async for job in done] == list(lengths)
        assert worker.status().node.received_messages < len(lengths) * 0.75


@pytest.mark.usefixtures("quick_calls")
async def test_arguments_that_are_slow_to_decode_are_sent_once(autojump_clock, monkeypatch):
    decode_payload = protocol.decode_payload
    decoded = []

    def decode_slowly(payload, limits, layout):
        if protocol.packed_size(payload) > 10_000:
            decoded.append(payload)
            autojump_clock.jump(0.002)  # Pure Python needs this for several hundred dicts.
        return decode_payload(payload, limits, layout)

    monkeypatch.setattr(protocol, "decode_payload", decode_slowly)

    served = size.implement(size.implementation, max_concurrent=1)
    async with (
        open_distant(served, round_trip=0.001) as (caller, _),
        caller.run_many(size, repeat(bytes(10_000), 300)) as done,
    ):
        assert [job.result async for job in done] == [10_000] * 300
    assert len(decoded) == 300


def limit_bandwidth(monkeypatch, bytes_per_second):
    async def send_slowly(pipe, data):
        await trio.sleep(len(data) / bytes_per_second)
        if data:
            pipe.put(bytes(data))

    monkeypatch.setattr(Pipe, "send_all", send_slowly)


@pytest.mark.usefixtures("quick_calls")
async def test_quick_calls_do_not_time_out_on_a_slow_link(autojump_clock, monkeypatch):
    limit_bandwidth(monkeypatch, 200_000)  # 400 calls that were sent ahead would take 8 s.

    async with (
        open_distant(size) as (caller, _),
        caller.run_many(size.options(timeout=3), repeat(bytes(4000), 1000)) as done,
    ):
        assert [job.result async for job in done] == [4000] * 1000


@pytest.mark.usefixtures("quick_calls")
@pytest.mark.parametrize("first_bandwidth", [3_000_000, 100_000_000])
async def test_groups_for_many_slots_do_not_flood_the_link(
    autojump_clock, monkeypatch, first_bandwidth
):
    @remote(max_concurrent=40)
    async def store(data: bytes) -> int:
        await trio.sleep(0.0002)
        return len(data)

    async with open_distant(store, round_trip=0.001) as (caller, _):
        for bandwidth in (first_bandwidth, 3_000_000):  # One call for each slot then takes 0.27 s.
            limit_bandwidth(monkeypatch, bandwidth)
            arguments = repeat(bytes(20_000), 400)
            async with caller.run_many(store.options(timeout=1), arguments) as done:
                assert [job.result async for job in done] == [20_000] * 400


@pytest.mark.usefixtures("quick_calls")
async def test_rare_large_arguments_do_not_shrink_the_turns(autojump_clock):
    arguments = [bytes(50_000 if number % 100 == 0 else 100) for number in range(3000)]
    async with open_distant(size) as (caller, worker):
        async with caller.run_many(size, arguments) as done:
            assert sum([job.result async for job in done]) == sum(map(len, arguments))
        assert worker.status().node.sent_messages < len(arguments) / 2


async def test_calls_with_a_short_timeout_are_not_sent_ahead(autojump_clock):
    async with open_distant(work) as (caller, _):
        fraction = await busy_fraction(caller, work.options(timeout=1), RUN_TIME)
        assert fraction == pytest.approx(RUN_TIME / (RUN_TIME + ROUND_TRIP))


async def test_calls_that_are_sent_ahead_keep_their_order(autojump_clock):
    arguments = [RUN_TIME + number * 1e-9 for number in range(200)]
    async with open_distant(work) as (caller, _), caller.run_many(work, arguments) as done:
        assert [job.result async for job in done] == arguments


@pytest.mark.slow
@pytest.mark.parametrize("is_local", [False, True])
async def test_single_call_takes_its_turn_beside_run_many(autojump_clock, is_local):
    async with open_distant(work) as (caller, worker), trio.open_nursery() as nursery:
        nursery.start_soon(busy_fraction, caller, work, RUN_TIME)
        await trio.sleep(0.5)
        with trio.fail_after(6 * ROUND_TRIP):
            await (worker if is_local else caller).run(work, 0)


async def test_long_call_does_not_hold_up_those_that_were_sent_ahead(autojump_clock):
    arguments = [RUN_TIME] * 100 + [60] + [RUN_TIME] * 20
    async with (
        open_distant(work, workers=2) as (caller, *_),
        caller.run_many(work, arguments) as done,
    ):
        with trio.fail_after(1 + AHEAD_TIMEOUT):
            assert [(await done.receive()).result for _ in range(120)] == [RUN_TIME] * 120


@pytest.mark.parametrize(("fault", "losses"), [("drain", range(1)), ("disconnect", range(2, 12))])
async def test_calls_that_were_sent_ahead_are_lost_only_with_their_worker(
    autojump_clock, fault, losses
):
    async def interrupt():
        await trio.sleep(0.5)
        await (worker.drain() if fault == "drain" else worker.disconnect(CALLER))

    async with open_distant(work, workers=2) as (caller, worker, _), trio.open_nursery() as nursery:
        nursery.start_soon(interrupt)
        async with caller.run_many(work, repeat(RUN_TIME, 400)) as done:
            errors = [job._error async for job in done if job._error is not None]

    assert len(errors) in losses
    assert all(isinstance(error, ProcessDown) for error in errors)
