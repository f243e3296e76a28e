"""`LogLimiter`, which decides which log lines pass."""

from barnacle_trio._util.logs import LogLimiter


def test_one_line_per_interval_counts_the_others():
    limiter = LogLimiter(10)
    assert [limiter.record("a", now) for now in (0, 1, 9, 10, 30)] == [1, None, None, 3, 1]
    assert limiter.record("b", 30) == 1


def test_burst_returns_only_when_the_rate_drops():
    limiter = LogLimiter(10, burst=2)
    times = (0, 1, 2, 5, 8, 12, 13, 40, 41)
    assert [limiter.record("a", now) for now in times] == [0, 0, 1, None, None, 3, None, 0, 0]


def test_many_kinds_flood_neither_log_nor_memory():
    limiter = LogLimiter(10, max_kinds=5)
    assert sum(limiter.record(kind, 0) is not None for kind in range(1000)) == 6
    assert len(limiter._kinds) == 6


def test_inactive_kinds_make_room():
    limiter = LogLimiter(10, max_kinds=5)
    assert all(limiter.record(kind, 3 * kind) for kind in range(1000))
    assert len(limiter._kinds) == 5
