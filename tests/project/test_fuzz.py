"""Run each fuzz target on its corpus, on past crashes, and on mutations of both."""

import sys
from pathlib import Path
from random import Random

import pytest

from tests.fuzz.mutation import mutated
from tests.fuzz.targets import TARGETS
from tests.support.programs import require_libpq
from tests.support.scale import scaled

FOLDER = Path(__file__).parents[1] / "fuzz"
COST_CHECK_INTERVAL = 50
"""The cost is measured for one in this many mutations, because tracing is slow."""

# The number of Python lines that an input may execute. A linear parser stays far below the limit,
# and a quadratic one exceeds it on long inputs.
BASE_LINE_LIMIT = 30_000
LINES_PER_BYTE = 150


def inputs(target, *kinds):
    files = [file for kind in kinds for file in sorted((FOLDER / kind / target).glob("*"))]
    return [file.read_bytes() for file in files]


def assert_cheap(target, data):
    """Check the number of lines that an input executes. Unlike time, it is deterministic."""
    count = 0

    def trace(_frame, event, _arg):
        nonlocal count
        count += event == "line"
        return trace

    previous_trace = sys.gettrace()
    sys.settrace(trace)
    try:
        TARGETS[target].one_input(data)
    finally:
        sys.settrace(previous_trace)
    assert count <= BASE_LINE_LIMIT + LINES_PER_BYTE * len(data), data


@pytest.fixture(params=TARGETS)
def target(request):
    if request.param == "postgres":
        require_libpq()
    return request.param


def test_corpus_is_up_to_date(target):
    assert sorted(inputs(target, "corpus")) == sorted(TARGETS[target].seeds())


@pytest.mark.parametrize(
    "mutations", [300, pytest.param(scaled(3_000, 200_000), marks=pytest.mark.slow)]
)
def test_mutated_inputs_do_not_crash(target, mutations):
    known = inputs(target, "corpus", "crashes")
    assert known
    for data in known:
        TARGETS[target].one_input(data)
        assert_cheap(target, data)

    rng = Random(target)
    for number in range(mutations):
        data = mutated(rng.choice(known), rng, known)
        try:
            if number % COST_CHECK_INTERVAL:
                TARGETS[target].one_input(data)
            else:
                assert_cheap(target, data)
        except Exception as error:
            error.add_note(f"{target} was given {data!r}")
            raise


def test_cost_is_linear_in_input_size(target):
    for data in inputs(target, "corpus"):
        for long_input in (data * 40, data + data[-1:] * 4000, data[:1] * 4000 + data):
            assert_cheap(target, long_input[:6000])


def test_every_target_has_a_corpus():
    folders = {path.name for kind in ("corpus", "crashes") for path in (FOLDER / kind).glob("*")}
    assert folders == set(TARGETS)
