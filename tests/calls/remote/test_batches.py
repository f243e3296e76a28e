"""`implement(..., batch=, max_concurrent=)`. Tests in virtual time use async implementations."""

import asyncio
import pickle  # noqa: TID251 - only the tests' own pickles are loaded
from collections import namedtuple

import numpy as np
import pytest
import trio

from barnacle_trio import ConfigurationError, ProcessDown, RemoteError, aio, in_process, remote
from tests.calls.remote.shop import ONE, TWO, nap, open_cluster, read, tokens


class Negative(ValueError):
    pass


@remote(raises=(Negative, TypeError))
def scale(value: int, *, factor: int = 2) -> int:
    raise NotImplementedError


@remote(name="scale")
def untyped_scale(value): ...


def scale_all(values, *, factor):
    """Fail in a different way for -1, -2 and -3. For 0, return the size of the batch."""
    special = {-1: Negative("below zero"), -2: KeyError("k"), -3: "no int", 0: len(values)}
    return [special.get(value, value * k) for value, k in zip(values, factor, strict=True)]


async def scale_all_async(values, *, factor):
    await trio.lowlevel.checkpoint()
    return scale_all(values, factor=factor)


class SlowModel:
    """Takes a second for each batch."""

    def __init__(self):
        self.batches = []
        self.cancelled = 0

    async def __call__(self, values, *, factor):
        self.batches.append(values)
        try:
            await trio.sleep(1)
        except trio.Cancelled:
            self.cancelled += 1
            raise
        return scale_all(values, factor=factor)


async def outcomes(node, function, values):
    """Submit calls together, and return their results or exceptions in order."""
    found = {}

    async def call(value):
        try:
            found[value] = await node.run(function, value)
        except Exception as error:
            found[value] = error

    async with trio.open_nursery() as nursery:
        for value in values:
            nursery.start_soon(call, value)
    return [found[value] for value in values]


@pytest.mark.parametrize(
    "implementation",
    [
        pytest.param(scale_all, id="plain"),
        pytest.param(scale_all_async, id="async"),
        pytest.param(lambda xs, factor: scale_all_async(xs, factor=factor), id="lambda"),
        pytest.param(in_process(scale_all), id="in_process", marks=pytest.mark.slow),
    ],
)
async def test_each_call_of_a_batch_has_its_own_outcome(implementation):
    served = scale.implement(implementation, batch=8, max_concurrent=1)
    async with open_cluster(served) as (caller, worker):
        size, good, listed, other, bad = await outcomes(caller, scale, [0, 5, -1, -2, -3])
        assert await caller.run(scale, value=5, factor=3) == 15
        assert await caller.rpc(ONE, "python", "scale", 4) == 8
        counts = worker.status().processes.jobs["remote:scale"]

    assert (size, good) == (5, 10)
    assert (type(listed), str(listed)) == (Negative, "below zero")
    assert (type(other), other.type_name) == (RemoteError, "KeyError")
    assert "scale(): result: expected int" in bad.message
    assert (counts.done, counts.failed) == (5, 2)


def test_batch_runs_on_asyncio(epmd_port, monkeypatch):
    monkeypatch.setenv("ERL_EPMD_PORT", str(epmd_port))

    async def model(values, *, factor):
        await asyncio.sleep(0)
        return scale_all(values, factor=factor)

    async def main(implementation):
        async with aio.open_node("batches@127.0.0.1", cookie="my_cookie") as node:
            serving = asyncio.create_task(node.serve(scale.implement(implementation, batch=8)))
            assert await node.run(scale, 1) == 2
            sizes = await asyncio.gather(*(node.run(scale, 0) for _ in range(20)))
            assert max(sizes) > 1
        await serving

    asyncio.run(main(model))
    asyncio.run(main(lambda values, factor: model(values, factor=factor)))


async def test_batch_takes_the_waiting_calls_and_never_waits(autojump_clock):
    model = SlowModel()
    async with open_cluster(scale.implement(model, batch=4)) as (caller, worker):
        start = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(caller.run, scale, 1)
            await trio.sleep(0.5)
            for node in (caller, worker) * 3:
                nursery.start_soon(node.run, scale, 2)
        assert trio.current_time() - start == pytest.approx(3, abs=0.2)
    assert [len(batch) for batch in model.batches] == [1, 4, 2]


async def test_invalid_arguments_and_failed_batches():
    def refuse(values, *, factor):
        raise Negative(f"got {sorted(values)}")

    async with open_cluster(scale.implement(refuse, batch=8)) as (caller, _):
        first, invalid, last = await outcomes(caller, untyped_scale, [1, "x", 2])
        assert first.message == last.message == "got [1, 2]"
        assert "scale(): value: expected int" in invalid.message

        with pytest.raises(RemoteError, match="expected int"):
            await caller.run(untyped_scale, "x")
        with pytest.raises(Negative, match=r"got \[7\]"):
            await caller.run(scale, 7)


@pytest.mark.parametrize(
    ("results", "problem"),
    [
        ([1], "expected 2, got 1"),
        (
            [[1, 2]] * 3,
            "expected 2, got 3. For several outputs with one row for each call, return list(zip(",
        ),
        (namedtuple("TopK", "values indices")(1, 2), "got a tuple"),
        (([1, 2], [3, 4]), "got a tuple"),
        ("ab", "got str"),
        ({1: 1, 2: 2}, "got dict"),
        (None, "got None"),
    ],
)
async def test_wrong_results_fail_all_calls(results, problem):
    async with open_cluster(scale.implement(lambda _, factor: results, batch=2)) as (caller, _):
        for error in await outcomes(caller, scale, [1, 2]):
            assert type(error) is RemoteError  # Although the function lists `TypeError`.
            assert f"one result for each call: {problem}" in error.message


Factor = int | None


def test_parameter_that_expects_one_value_is_refused():
    def annotated(values: "list[int] | int", *, factor: "int | None", unused: bool = False): ...

    scale.implement(scale_all, batch=2)
    scale.implement(annotated)
    for implementation in (annotated, lambda values, factor=2: values):
        with pytest.raises(ConfigurationError, match=r"a single value for: factor\."):
            scale.implement(implementation, batch=2)


def test_check_for_one_value_resolves_each_annotation():
    def annotated(values: "OnlyForTypeCheckers", factor: "Factor"): ...  # noqa: F821

    with pytest.raises(ConfigurationError, match=r"a single value for: factor\."):
        remote(lambda values, factor: 0, name="scale").implement(annotated, batch=2)


async def test_wrong_result_of_a_batch_of_one_is_not_a_listed_exception():
    async with open_cluster(scale.implement(lambda _, factor: 7, batch=1)) as (caller, _):
        with pytest.raises(RemoteError, match="one result for each call: got int"):
            await caller.run(scale, 1)

    async with open_cluster(scale.implement(scale_all_async, batch=1)) as (caller, _):
        with pytest.raises(Negative):
            await caller.run(scale, -1)


async def test_array_is_split_into_rows():
    @remote
    def embed(text: str) -> np.ndarray:
        raise NotImplementedError

    served = embed.implement(lambda texts: np.array([[len(t), 1.5] for t in texts]), batch=4)
    async with open_cluster(served) as (caller, _):
        rows = await outcomes(caller, embed, ["a", "bb"])
    assert [row.tolist() for row in rows] == [[1, 1.5], [2, 1.5]]


@pytest.mark.parametrize(("timeouts", "cancelled"), [((0.3, 5), 0), ((0.3, 0.6), 1)])
async def test_batch_is_cancelled_when_all_its_calls_are(autojump_clock, timeouts, cancelled):
    timed_out = []

    async def call(timeout):
        try:
            assert await caller.run(scale.options(timeout=timeout), 0) == 2
        except TimeoutError:
            timed_out.append(timeout)

    model = SlowModel()
    async with open_cluster(scale.implement(model, batch=4)) as (caller, _):
        async with trio.open_nursery() as nursery:
            for timeout in timeouts:
                nursery.start_soon(call, timeout)
        await trio.sleep(2)
        assert (model.batches, model.cancelled) == ([[0, 0]], cancelled)
    assert timed_out == [timeout for timeout in timeouts if timeout < 1]


async def test_lost_batch_is_not_repeated(autojump_clock):
    async def lose_worker():
        await trio.sleep(0.5)
        await caller.connect(TWO)
        await caller.disconnect(ONE)

    model = SlowModel()
    served = scale.implement(model, batch=4)
    async with open_cluster(served, workers=(ONE, TWO)) as (caller, *_):
        await caller.disconnect(TWO)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lose_worker)
            errors = await outcomes(caller, scale, [1, 2])
    assert [type(error) for error in errors] == [ProcessDown] * 2
    assert sorted(map(sorted, model.batches)) == [[1, 2]]


async def test_local_call_is_a_batch_of_one():
    batched = scale.implement(scale_all, batch=8)
    assert (batched(0), batched(5), batched(value=5, factor=3)) == (1, 10, 15)
    assert await scale.implement(scale_all_async, batch=8)(5) == 10
    with pytest.raises(Negative):
        batched(-1)
    with pytest.raises(TypeError, match="missing the argument 'value'"):
        batched()


async def test_copies_keep_the_batch_setting():
    batched = scale.implement(scale_all, batch=8)
    for copy, size in [
        (batched.implement(batched.implementation, max_concurrent=1), 3),
        (batched.options(timeout=5), 3),
        (scale.implement(batched), 3),
        (pickle.loads(pickle.dumps(batched)), 3),  # noqa: S301
        (batched.implement(scale_all, batch=1), 1),
        (batched.implement(lambda value, factor: value, batch=None), 0),
    ]:
        async with open_cluster(copy) as (caller, _):
            assert (await outcomes(caller, scale, [0, 1, 2]))[0] == size


async def test_max_concurrent_limits_calls_batches_and_streams(autojump_clock):
    async def seconds_for(count, call):
        start = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(call)
        return round(trio.current_time() - start)

    functions = (
        remote(nap.implementation, max_concurrent=1).implement(nap, max_concurrent=2),
        tokens.implement(tokens.implementation, max_concurrent=3),
        scale.implement(SlowModel(), batch=3, max_concurrent=2),
    )
    async with open_cluster(*functions) as (caller, _):
        assert await seconds_for(6, lambda: caller.run(nap, 1)) == 3
        assert await seconds_for(6, lambda: read(caller, tokens, "a", pause=1)) == 2
        assert await seconds_for(12, lambda: caller.run(scale, 1)) == 2


def test_invalid_options_are_refused():
    @remote
    def nothing() -> int: ...

    @remote
    def total(*values: int) -> int: ...

    for function, options, message in [
        (tokens, {"batch": 2}, r"tokens\(\) yields: remove batch="),
        (nothing, {"batch": 2}, "declare at least one"),
        (total, {"batch": 2}, r"neither \*args nor \*\*kwargs"),
        (nap, {"batch": 0}, "batch must be"),
        (nap, {"max_concurrent": 0}, "max_concurrent must be"),
    ]:
        with pytest.raises(ConfigurationError, match=message):
            function.implement(print, **options)
