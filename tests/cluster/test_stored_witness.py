"""Short runs of the simulation of stored keys, and tests of the audit that judges them."""

import pytest

from tests.lab.schedules import schedules
from tests.lab.stored.accounts import ABSENT, Attempt
from tests.lab.stored.audit import Audit
from tests.lab.stored.callers import Answer, Callers, Request, Watch
from tests.support.scale import scaled


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(4, 200)))
async def test_stored_keys_keep_their_invariants_under_faults(seed):
    trial = await schedules(seed, workload="stored", count=1)
    assert not trial.missed_goals(), trial.history
    assert "watched states" in trial.figures  # Only an audit counts them.


def audit(saved, *, calls=(), watched=()):
    """Return the problems of one key, whose attempts are numbered from 1, and run at those times.

    ``saved`` has the kind, the cause and the detail of each. ``calls`` has the requests, which are
    numbered from 1 too, each with its beginning and its answers. An answer takes half a second.
    """
    attempts, ends, latest = [], [], ABSENT
    for number, (kind, cause, detail) in enumerate(saved, 1):
        attempts.append(Attempt(number, latest, "key", kind, cause, number, detail))
        latest = ABSENT if kind == "close" else number
        ends += [number] * (kind == "close")

    callers = Callers(["key"])
    for number, (began, *answers) in enumerate(calls, 1):
        timed = [(began + 0.5, answer) for answer in answers]
        callers.requests.append(Request(number, "", "key", (), {}, began, timed))
    callers.watches.append(Watch("key", 0, [*enumerate(watched)]))
    return "\n".join(Audit(callers, attempts, {"key": [*ends, latest]}).find_problems())


def changed(attempt):
    return Answer(attempt, is_change=True)


def saw(attempt):
    return Answer(attempt, is_change=False)


FIRST, SECOND, CLOSE = ("deposit", 1, None), ("deposit", 2, None), ("close", 2, None)
TRANSFERS = [("transfer", 1, "key"), ("transfer", 2, "key")]
TIMER = ("set_timer", 1, 1.0)


def test_audit_accepts_a_right_history():
    calls = [(1, changed(1), changed(1)), (2, changed(2)), (2.2, saw(1)), (3, saw(ABSENT)), (4,)]
    assert not audit([FIRST, CLOSE], calls=calls, watched=[ABSENT, 1, ABSENT])
    assert not audit([*TRANSFERS, ("credit", 1, None), ("credit", 2, None)])
    assert not audit([TIMER, ("ring", 1, None)])


@pytest.mark.parametrize(
    ("saved", "seen", "problem"),
    [
        ([FIRST], {"calls": [(1, changed(1)), (2, changed(7))]}, "lost"),
        ([FIRST, FIRST], {"calls": [(1,)]}, "doubled"),
        ([FIRST], {"calls": [(1, saw(ABSENT))]}, "saved although refused"),
        ([FIRST], {"calls": [(1, changed(1)), (1, saw(ABSENT), saw(1))]}, "another answer"),
        ([FIRST, SECOND], {"calls": [(1,), (2, changed(2)), (3, saw(1))]}, "stale"),
        ([FIRST], {"calls": [(1, changed(1)), (2, saw(ABSENT))]}, "stale"),
        ([FIRST, SECOND], {"watched": [2, 1]}, "older"),
        ([FIRST], {"watched": [7]}, "unsaved"),
        ([*TRANSFERS, ("credit", 1, None)], {}, "[2] are lost"),
        ([TRANSFERS[0], ("credit", 1, None), ("credit", 1, None)], {}, "[1] are surplus"),
        ([*TRANSFERS, ("credit", 2, None), ("credit", 1, None)], {}, "out of order"),
        ([TIMER], {}, "lost timers"),
        ([("set_timer", 1, 1.1), ("ring", 1, None)], {}, "early timer"),
        ([TIMER, ("stop_timer", 2, 1), ("ring", 1, None)], {}, "had ended"),
        ([TIMER, CLOSE, ("ring", 1, None)], {}, "had ended"),
    ],
)
def test_audit_finds_a_wrong_history(saved, seen, problem):
    assert problem in audit(saved, **seen)
