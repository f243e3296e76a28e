"""How many jobs and bytes one grant asks for."""

import pytest

from barnacle_trio._calls.jobs import grant_size
from barnacle_trio._calls.jobs.grant_size import (
    MAX_ANSWER_BYTES,
    MAX_QUEUE_SECONDS,
    MAX_TRANSFER_SECONDS,
    GrantSize,
)
from barnacle_trio._calls.jobs.protocol import SHARED_MESSAGE_BYTES

TOTAL = 400
PROMPT = 0.02
LATE = PROMPT + 2 * MAX_QUEUE_SECONDS
FAST = MAX_TRANSFER_SECONDS / 4
SLOW = MAX_TRANSFER_SECONDS * 2


@pytest.fixture
def small_answers(monkeypatch):
    """Keep the answers from growing, to test the number of grants by itself."""
    monkeypatch.setattr(grant_size, "MAX_ANSWER_BYTES", SHARED_MESSAGE_BYTES)


def answer(size, sizes, *, times, delay=PROMPT, open_grants=TOTAL):
    for _ in range(times):
        size.record_answer(
            sizes, delay, open_grants=open_grants, position=open_grants, slots=1, decode_seconds=0
        )


def answer_in_full(size, *, times, delay, open_grants=1):
    for _ in range(times):
        sizes = [20_000] * (size.target_bytes // 20_000)
        answer(size, sizes, times=1, delay=delay, open_grants=open_grants)


def test_first_grant_is_not_limited():
    assert GrantSize().limit(TOTAL) == TOTAL


@pytest.mark.usefixtures("small_answers")
@pytest.mark.parametrize(("length", "jobs"), [(100, 221), (4000, 8), (20_000, 1), (100_000, 1)])
def test_prompt_answers_shrink_grants_to_one_message(length, jobs):
    size = GrantSize()
    answer(size, [length], times=TOTAL)
    assert size.limit(TOTAL) == jobs


def test_late_answers_lead_back_to_one_grant():
    size = GrantSize()
    answer(size, [20_000], times=100)
    answer(size, [20_000], times=200, delay=LATE)
    assert size.limit(TOTAL) == TOTAL


@pytest.mark.usefixtures("small_answers")
def test_round_trip_of_late_answers_halves_the_number_of_grants():
    size = GrantSize()
    answer(size, [20_000], times=99)
    assert size.limit(TOTAL) == TOTAL / 100
    answer(size, [20_000], times=100, delay=LATE)
    assert size.limit(TOTAL) == TOTAL / 50


@pytest.mark.usefixtures("small_answers")
def test_long_round_trip_is_not_late():
    size = GrantSize()
    answer(size, [20_000], times=TOTAL, delay=10 * MAX_QUEUE_SECONDS)
    assert size.limit(TOTAL) == 1


def test_occasional_calls_do_not_prove_that_the_link_is_fast():
    size = GrantSize()
    answer(size, [20_000], times=TOTAL, open_grants=1)
    assert size.limit(TOTAL) == TOTAL / 2


def test_rare_large_argument_changes_little():
    size = GrantSize()
    answer(size, [100] * 100, times=TOTAL)
    answer(size, [50_000], times=1)
    assert size.limit(TOTAL) > 50


def test_answers_grow_on_a_fast_link_and_shrink_when_it_slows_down():
    size = GrantSize()
    answer_in_full(size, times=10, delay=FAST)
    assert size.target_bytes == MAX_ANSWER_BYTES
    answer_in_full(size, times=10, delay=SLOW)
    assert size.target_bytes == SHARED_MESSAGE_BYTES


def test_answers_that_share_a_long_round_trip_grow():
    size = GrantSize()
    answer_in_full(size, times=10, delay=20 * FAST, open_grants=20)
    assert size.target_bytes == MAX_ANSWER_BYTES


def test_first_answer_to_a_burst_of_grants_has_had_the_link_to_itself():
    size = GrantSize()
    size.record_answer([20_000], SLOW, open_grants=100, position=1, slots=1, decode_seconds=0)
    assert size.target_bytes == SHARED_MESSAGE_BYTES


def test_small_answers_do_not_prove_that_the_link_is_fast():
    size = GrantSize()
    answer(size, [100] * 10, times=TOTAL, delay=FAST, open_grants=1)
    assert size.target_bytes == SHARED_MESSAGE_BYTES


def test_larger_answers_replace_several_small_ones():
    size = GrantSize()
    answer(size, [1], times=63)
    assert size.limit(100_000) == 100_000 // 64
    answer(size, [20_000], times=1, open_grants=32)
    assert size.limit(100_000) == 100_000 // 32
