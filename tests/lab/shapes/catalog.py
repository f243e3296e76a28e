"""The shapes: a grid of every kind of call, and single situations."""

import itertools
import math
from dataclasses import replace
from math import inf

from tests.lab.shapes.model import Shape, Traffic

# A shape of the grid lasts for this many calls, but at least for this many seconds.
GRID_CALLS = 600
MIN_GRID_SECONDS = 5

KINDS = {
    "plain": {"is_plain": True},
    "async": {},
    "batch": {"batch": 8},
    "stream": {"is_stream": True},
    "nested": {"is_nested": True},
    "run_many": {},
}


def about(seconds):
    return lambda rng: seconds * rng.uniform(0.8, 1.2)


def exactly(seconds):
    return lambda _rng: seconds


def exponential(mean):
    return lambda rng: rng.expovariate(1 / mean)


# Three distributions whose mean is about 0.1 s.
VARYING_RUN_TIMES = {
    "exponential": exponential(0.1),
    "two modes": lambda rng: 2.0 if rng.random() < 0.05 else 0.005,
    "long tail": lambda rng: rng.lognormvariate(math.log(0.1) - 1.125, 1.5),
}


def grid_shape(kind: str, callers: int, workers: int, load: float) -> Shape:
    run_time, slot_rate = (exactly(0.25), 32) if kind == "batch" else (about(0.1), 10)
    rate = load * workers * slot_rate
    # The calls of a block do not time out while they wait behind each other.
    options = {"uses_run_many": True} if kind == "run_many" else {"timeout": 1}
    traffic = Traffic(rate, run_time, callers=range(callers), **options)
    return Shape(
        [traffic], max(GRID_CALLS / rate, MIN_GRID_SECONDS), workers=workers, **KINDS[kind]
    )


def grid():
    for kind, callers, workers, load in itertools.product(
        KINDS, (1, 3, 30), (1, 4, 20), (0.5, 0.8, 1.5)
    ):
        name = f"{kind} callers={callers} workers={workers} load={load}"
        yield name, grid_shape(kind, callers, workers, load)


def run_times():
    for (name, run_time), load in itertools.product(VARYING_RUN_TIMES.items(), (0.7, 1.5)):
        traffic = [Traffic(20 * load, run_time, timeout=3)]
        yield f"{name} load={load}", Shape(traffic, 60)
        yield f"{name} load={load}, plain", Shape(traffic, 60, is_plain=True)

    first_call = Traffic(20, exactly(0.01), timeout=5, callers=[0])
    yield "slow first call", Shape([first_call], 8, warm_up=0, workers=1, first_run_time=3)
    for load in (0.3, 0.8):
        traffic = [Traffic(30 * load, about(0.1), timeout=1)]
        yield f"one slow worker load={load}", Shape(traffic, 40, workers=4, slowdown={0: 20})


def timeouts():
    for timeout in (0.15, 0.3):
        yield f"tight timeout={timeout}", Shape([Traffic(30, about(0.1), timeout)], 30)
    yield "start_timeout", Shape([Traffic(40, about(0.1), timeout=10, start_timeout=1)], 25)

    for timeout, caller in itertools.product((10, inf), (0, 1)):
        short = Traffic(4, about(0.1), timeout=1, callers=[0])
        long = Traffic(25, about(0.1), timeout, callers=[caller])
        nodes = "two nodes" if caller else "one node"
        yield f"timeouts 1 and {timeout}, {nodes}", Shape([short, long], 30)

    bulk = Traffic(8, about(2), callers=[1], uses_run_many=True)
    for seconds, timeout in ((2, 4), (0.005, 3)):
        web = Traffic(0.5, exactly(seconds), timeout, callers=[0])
        yield f"calls of {seconds} s beside run_many", Shape([web, bulk], 60, workers=1, slots=8)


def overloads():
    for load in (3, 10):
        yield f"heavy load={load}", Shape([Traffic(20 * load, about(0.1), timeout=1)], 10)
    many_slots = Traffic(150, about(1), timeout=5)
    yield "100 slots, plain", Shape([many_slots], 25, 10, workers=1, slots=100, is_plain=True)
    short_calls = Traffic(3000, exactly(0.005), timeout=0.2, callers=range(30))
    yield "calls of 5 ms", Shape([short_calls], 1, warm_up=0.4, workers=10)

    burst = Traffic(200, about(0.1), timeout=2, period=(5, 8))
    before, after = (Traffic(10, about(0.1), 2, period=period) for period in ((0, 4), (11, inf)))
    yield "burst", Shape([before, burst, after], 20)


def batches():
    web = Traffic(90, exactly(0.25), timeout=1, callers=range(30))
    yield "half-empty batches", Shape([web], 7, workers=4, batch=8)
    yield "half-empty batches, far away", Shape([web], 7, workers=4, batch=8, latency=0.01)

    texts = [Traffic(15, exactly(0.2), timeout=4, callers=[0])]
    linear = {"warm_up": 10, "workers": 1, "batch": 8, "is_batch_linear": True}
    yield "linear batches", Shape(texts, 60, **linear)
    yield "linear batches, nested", Shape(texts, 60, is_nested=True, **linear)


def nested_calls():
    model = Traffic(2, exactly(1), timeout=5, callers=[0])
    yield "model behind a function", Shape([model], 130, 30, 1, is_nested=True, is_plain=True)
    tight = Traffic(15, about(0.1), timeout=0.5)
    yield "tight timeout, nested", Shape([tight], 40, workers=1, is_nested=True)
    orders = Traffic(15_000, exactly(0.05), timeout=30, callers=[0], period=(0, 0.01))
    yield "pool around a nested call", Shape([orders], 2, 0, 1, 10, is_nested=True, pool=10)


def large_clusters():
    goals = {"max_messages": 15, "max_mean_wait": 0.005}
    for load in (0.2, 0.5, 0.8):
        traffic = Traffic(2500 * load, exponential(0.02), timeout=30, callers=range(30))
        yield f"50 workers load={load}", Shape([traffic], 1.3, 0.3, workers=50, **goals)


def broken_workers():
    def one_of_three(traffic, seconds=90, *, until=inf, **options):
        return Shape([traffic], seconds, 0, 3, broken_until={2: until}, **options, **goals)

    goals = {"max_success_gap": 0.04}
    for slots, callers, rate in [(1, 1, 14), (1, 8, 14), (4, 8, 56), (100, 1, 50), (100, 8, 50)]:
        traffic = Traffic(rate, exactly(0.1), timeout=2, callers=range(callers))
        yield f"broken worker slots={slots} callers={callers}", one_of_three(traffic, slots=slots)

    traffic = Traffic(14, exactly(0.1), timeout=2)
    yield "broken worker, stream", one_of_three(traffic, is_stream=True)
    yield "broken worker, batch", one_of_three(replace(traffic, rate=56), batch=8)
    yield "broken worker for 30 s", one_of_three(replace(traffic, rate=36), until=30, slots=2)
    rare_calls = replace(traffic, rate=0.05, callers=[0])
    yield "broken worker, a call every 20 s", one_of_three(rare_calls, 8000)
    some_bad = replace(traffic, rate=56, bad_inputs=0.1)
    yield "broken worker, and bad inputs", one_of_three(some_bad, slots=4)

    rows = Traffic(1e6, exactly(0.1), callers=[0], uses_run_many=True, max_calls=3000)
    for slots in (1, 100):
        gap = 0.03 + slots / rows.max_calls
        shape = Shape([rows], 50, 0, 8, slots, broken_until={0: inf}, max_success_gap=gap)
        yield f"broken worker slots={slots}, run_many", shape


def bad_inputs():
    for share in (0.1, 0.5, 0.9, 1):
        traffic = Traffic(48, exactly(0.1), timeout=2, callers=range(4), bad_inputs=share)
        yield f"bad inputs share={share}", Shape([traffic], 90, 0, 3, 2, max_success_gap=0)

    long = Traffic(100, exactly(3600), callers=[0], max_calls=1)
    bad = Traffic(100, exactly(0.01), callers=[0], period=(1, inf), max_calls=3, bad_inputs=1)
    good = Traffic(100, exactly(0.01), timeout=1.5, callers=[0], period=(2, inf), max_calls=1)
    yield "bad inputs beside a long call", Shape([long, bad, good], 5, 0)


GROUPS = (
    run_times,
    timeouts,
    overloads,
    batches,
    nested_calls,
    large_clusters,
    broken_workers,
    bad_inputs,
    grid,
)
SHAPES = dict(itertools.chain.from_iterable(group() for group in GROUPS))
