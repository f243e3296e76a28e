"""The decisions of the failure detector, with simulated time."""

import math

import pytest

from barnacle_trio._beam.protocol.probes import (
    STALL_WINDOW,
    DetectorClock,
    Due,
    FailureDetector,
    Timeouts,
)


class ClockedDetector(FailureDetector):
    """A detector that has its own clock."""

    def __init__(self, timeouts):
        super().__init__(timeouts, DetectorClock(timeouts.interval))

    def advance(self, elapsed, **observations):
        self._clock.advance(elapsed)
        return self.due(**observations)


def run_for(detector, seconds, due=Due.SILENT, on_due=lambda: None, step=0.5, **observations):
    """Advance the clock, and return the times at which ``due`` was reported."""
    times = [number * step for number in range(1, round(seconds / step) + 1)]
    return [now for now in times if due in detector.advance(step, **observations) and not on_due()]


def test_timeout_depends_on_probe_replies():
    detector = ClockedDetector(Timeouts(failure_timeout=10, net_ticktime=60))
    assert 45 <= run_for(detector, 80)[0] <= 75
    detector.record_read(1)
    detector.answers_probes = True
    assert run_for(detector, 12)[0] == 10


def test_unreachable_host_is_detected():
    def failure_time(seconds_since_ack):
        detector = ClockedDetector(Timeouts(failure_timeout=10, net_ticktime=60))
        for number in range(1, 81):
            if Due.SILENT in detector.advance(
                0.5, seconds_since_ack=lambda now=number * 0.5: seconds_since_ack(now)
            ):
                return number * 0.5
        return None

    assert failure_time(lambda now: now - 2) == 12
    assert failure_time(lambda _: 2.1) is None, "only net_ticktime applies"
    assert failure_time(lambda _: None) is None


def test_infinite_timeout_uses_ticktime():
    detector = ClockedDetector(Timeouts(failure_timeout=math.inf, net_ticktime=8))
    detector.answers_probes = True
    assert run_for(detector, 8.5)[0] == 8


def test_probe_schedule():
    detector = ClockedDetector(Timeouts())
    assert run_for(detector, 13.5, Due.PROBE, detector.record_probe) == [4.0, 8.0, 12.0]


def test_tick_schedule():
    detector = ClockedDetector(Timeouts())
    detector.record_read(1)
    assert run_for(detector, 2, Due.TICK) == [2]
    detector.record_write()
    assert detector.advance(0.5) is Due.NOTHING


def test_ticks_continue_without_probes():
    detector = ClockedDetector(Timeouts())
    assert len(run_for(detector, 20, Due.TICK, detector.record_write)) == 10


def test_local_pause_is_not_silence():
    detector = ClockedDetector(Timeouts(failure_timeout=10))
    detector.answers_probes = True
    assert Due.SILENT not in detector.advance(3600)
    assert detector.silence <= 1.0


def test_acks_during_write_are_activity():
    detector = ClockedDetector(Timeouts(failure_timeout=10))
    detector.answers_probes = True
    for count in range(200):
        assert Due.SILENT not in detector.advance(0.5, acked_bytes=count * 1000)
    assert run_for(detector, 10, acked_bytes=199_000) == [10]


def test_acks_between_writes_are_ignored():
    detector = ClockedDetector(Timeouts(failure_timeout=10))
    detector.answers_probes = True
    detector.advance(0.5, acked_bytes=1000)  # This write then completes.
    detector._clock.advance(0.5)
    assert detector.can_skip_check()
    assert run_for(detector, 9, acked_bytes=199_000) == [9]


@pytest.mark.parametrize(("speed", "stalled"), [(1, [STALL_WINDOW - 1]), (2000, [])])
def test_stalled_frame(speed, stalled):
    detector = ClockedDetector(Timeouts())
    seen = []
    for second in range(int(STALL_WINDOW) + 1):
        detector.record_read(speed)
        if Due.STALLED in detector.advance(1, in_frame=True):
            seen.append(second)
    assert seen == stalled


@pytest.mark.parametrize("timeout", [0.2, 1.0, 10.0, 300.0])
def test_several_probes_before_timeout(timeout):
    timeouts = Timeouts(failure_timeout=timeout)
    detector = ClockedDetector(timeouts)
    assert timeouts.tick_after < timeout / 2, "an unprobed host would appear unreachable"
    assert (
        len(run_for(detector, 0.95 * timeout, Due.PROBE, detector.record_probe, timeouts.interval))
        >= 2
    )
