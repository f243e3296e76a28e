"""The limiters that decide which log lines pass."""

import json
import logging

import trio

from barnacle_trio._base.logs import (
    CRASH_INTERVAL,
    MAX_REMEMBERED_ITEMS,
    SKIPPED_ITEMS_INTERVAL,
    CrashLimiter,
    LogLimiter,
    SkippedItemsLog,
    error_kind,
)


def left_out(limiter, times):
    """Record a line at each time. Return the count of each line that passes, or else None."""
    lines = [limiter.record("a", now) for now in times]
    return [line and line.left_out for line in lines]


def error_of(function, *args):
    try:
        function(*args)
    except Exception as error:
        return error


def test_one_line_per_interval_counts_the_others():
    limiter = LogLimiter(10)
    assert left_out(limiter, (0, 1, 9, 10, 30)) == [0, None, None, 2, 0]
    assert limiter.record("b", 30).note == ""


def test_burst_returns_only_when_the_rate_drops():
    limiter = LogLimiter(10, burst=2)
    times = (0, 1, 2, 5, 8, 12, 13, 40, 41)
    assert left_out(limiter, times) == [0, 0, 0, None, None, 2, None, 1, 0]
    assert [limiter.record("b", 50).is_limited for _ in range(3)] == [False, False, True]


def test_counts_are_reported_once():
    limiter = LogLimiter(10)
    left_out(limiter, (0, 1, 2))
    assert limiter.take_left_out() == {"a": 2}
    assert left_out(limiter, (3, 10)) == [None, 1]


def test_many_kinds_flood_neither_log_nor_memory():
    limiter = LogLimiter(10, max_kinds=5)
    assert sum(limiter.record(kind, 0) is not None for kind in range(1000)) == 6
    assert len(limiter._kinds) == 6
    assert limiter.take_left_out() == {None: 994}


def test_inactive_kinds_make_room_and_keep_their_counts():
    limiter = LogLimiter(10, max_kinds=5)
    for kind in range(1000):
        assert limiter.record(kind, 3 * kind)
        assert not limiter.record(kind, 3 * kind)
    counts = limiter.take_left_out()
    assert (len(limiter._kinds), len(counts), sum(counts.values())) == (5, 6, 1000)


def test_bugs_that_fail_in_one_library_are_different_kinds():
    def load(settings, document):
        json.loads(settings)
        json.loads(document)

    first, again, second = (error_of(load, *args) for args in ("x1", "y2", "1x"))
    assert error_kind(first) == error_kind(again) != error_kind(second)
    assert error_kind(ExceptionGroup("", [first])) != error_kind(ExceptionGroup("", [second]))


async def test_repeated_crash_is_logged_again_with_a_count(autojump_clock):
    limiter, error = CrashLimiter(), error_of(int, "x")
    assert [bool(limiter.record(error)) for _ in range(3)] == [True, False, False]
    await trio.sleep(CRASH_INTERVAL)
    assert limiter.record(error).note == " (and 2 more like it were not logged)"


async def test_skipped_items_are_reported_again_with_a_count(autojump_clock, caplog):
    log = SkippedItemsLog(logging.getLogger("test"), "%s skips %d: %s", "dns")
    for items in ["a"], ["a"], [], [str(number) for number in range(MAX_REMEMBERED_ITEMS)], ["b"]:
        log.report(items)
    await trio.sleep(SKIPPED_ITEMS_INTERVAL)
    log.report(["b"])
    assert caplog.messages == [
        "dns skips 1: a",
        "dns skips 10000: 0, 1, 10, 100, 1000... (and 1 more like it were not logged)",
        "dns skips 1: b (and 1 more like it were not logged)",
    ]
