"""How many jobs one grant asks for."""

import pytest

from barnacle_trio._jobs.grant_size import MAX_QUEUE_SECONDS, GrantSize

TOTAL = 400
PROMPT = 0.02
LATE = PROMPT + 2 * MAX_QUEUE_SECONDS


def answer(size, sizes, *, times, delay=PROMPT, open_grants=TOTAL):
    for _ in range(times):
        size.record_answer(sizes, delay, open_grants)


def test_first_grant_is_not_limited():
    assert GrantSize().limit(TOTAL) == TOTAL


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


def test_round_trip_of_late_answers_halves_the_number_of_grants():
    size = GrantSize()
    answer(size, [20_000], times=99)
    assert size.limit(TOTAL) == TOTAL / 100
    answer(size, [20_000], times=100, delay=LATE)
    assert size.limit(TOTAL) == TOTAL / 50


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
