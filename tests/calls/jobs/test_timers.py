"""The timers with which a submitter enforces the timeouts of calls."""

import math
from functools import partial

from barnacle_trio._calls.jobs.timers import MAX_EXTRA_CANCELLED, Timers


def test_timers_expire_in_order():
    timers = Timers()
    expired = []
    for deadline in (3, 1, 2, 2):
        timers.add(deadline, partial(expired.append, deadline))

    assert (timers.run_expired(0), expired) == (1, [])
    assert (timers.run_expired(2), expired) == (3, [1, 2, 2])
    assert (timers.run_expired(9), expired) == (math.inf, [1, 2, 2, 3])


def test_timer_can_cancel_another():
    timers = Timers()
    expired = []
    second = timers.add(2, partial(expired.append, 2))
    timers.add(1, partial(timers.cancel, second))

    assert (timers.run_expired(9), expired) == (math.inf, [])


def test_cancelled_timers_do_not_accumulate():
    timers = Timers()
    expired = []
    timers.add(1, partial(expired.append, 1))
    for _ in range(10 * MAX_EXTRA_CANCELLED):
        timers.cancel(timers.add(2, partial(expired.append, 2)))

    assert len(timers._heap) < 2 * MAX_EXTRA_CANCELLED
    assert (timers.run_expired(9), expired) == (math.inf, [1])
