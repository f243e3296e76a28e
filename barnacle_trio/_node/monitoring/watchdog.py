"""Keeps peers connected while user code blocks the event loop, and logs which code it is.

One thread watches the event loops of all nodes in this process. While a loop is blocked, the thread
sends ticks (keep-alive messages) on the node's behalf. The thread needs the GIL, so it sends ticks
between two C calls that hold it, but not during one. Nor does it while the whole process is
suspended, but peers are meant to notice that.
"""

import logging
import operator
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from inspect import CO_COROUTINE
from itertools import takewhile
from traceback import StackSummary
from types import CodeType, FrameType
from typing import NamedTuple

import trio

from barnacle_trio._base.names import NodeName
from barnacle_trio._base.platform.processes import after_fork_in_child
from barnacle_trio._base.platform.scheduling import seconds_waiting_for_cpu
from barnacle_trio._base.platform.sockets import send_from_thread
from barnacle_trio._base.real_clock import RealClock
from barnacle_trio._base.stacks import FRAMEWORK_PACKAGES, describe_line, package_of, thread_frames
from barnacle_trio._base.workarounds.mock_clock import has_mock_clock
from barnacle_trio._beam.connections.peers import PeerTable

logger = logging.getLogger("barnacle_trio.node")

# The event loop counts as blocked if it has not called `record_pass` for this many seconds.
BLOCKED_THRESHOLD = 2.0
# Seconds for which a blocked node is kept connected. After that, peers see it go silent.
MAX_KEEPALIVE_TIME = 60.0
# A pause of the whole process is reported if it lasts this many seconds.
SUSPENDED_THRESHOLD = 5.0
# Seconds between two checks by the watchdog thread.
CHECK_INTERVAL = 0.5
# A function is named if it has held the loop for this fraction of `BLOCKED_THRESHOLD`.
BLAME_FRACTION = 0.25
MAX_INNER_FRAMES = 4

_UNKNOWN_CAUSE = "many short tasks, a library or a lack of CPU time"


class LoopStall(NamedTuple):
    """The event loop was blocked for ``seconds`` by the functions in ``location``.

    ``location`` is None if the watchdog thread did not run either: the whole process was paused.
    """

    seconds: float
    location: str | None


class _Pass:
    """The time since the event loop last called `record_pass`, and the functions that held it.

    One look at the stack proves nothing: a process that lacks CPU time is always in some function.
    So a function counts only for the time between two samples that both contain it.
    """

    def __init__(self) -> None:
        self.started = RealClock.now()
        self.location: str | None = None  # What the last warning has blamed.
        # A frame as the key would keep its variables, such as an open file, after it has returned.
        self._held_seconds: dict[CodeType, float] = {}
        self._clocks = (0.0, 0.0, 0.0)  # The time, the CPU time and the wait at the last sample.

    def sample(self, stack: list[FrameType], now: float, cpu_wait: float) -> list[FrameType]:
        """Record the loop's stack, and return the frames that have held the loop for long.

        ``cpu_wait`` is the total time for which the loop's thread has waited for a CPU.
        """
        clocks = (now, time.process_time(), cpu_wait)
        elapsed, computed, waited = map(operator.sub, clocks, self._clocks, strict=True)
        self._clocks = clocks

        held = elapsed - waited
        if elapsed > 2 * CHECK_INTERVAL:  # This thread is late too, so the process may have paused.
            held = min(held, computed)

        previous = self._held_seconds
        self._held_seconds = {
            code: previous[code] + held if code in previous else 0.0
            for code in (frame.f_code for frame in stack)
        }
        minimum = BLAME_FRACTION * BLOCKED_THRESHOLD
        return [frame for frame in stack if self._held_seconds[frame.f_code] >= minimum]


class LoopMonitor:
    """Watches the event loop of one node, and sends ticks to ``peers`` while it is blocked.

    A mock clock stands still while any task runs, and with it the timer that calls `record_pass`.
    So with such a clock, a long pass is reported only if one function has held the loop.
    """

    def __init__(self, node: NodeName, peers: PeerTable) -> None:
        self._has_mock_clock = trio.lowlevel.in_trio_run() and has_mock_clock()
        self._node = node
        self._peers = peers
        self._thread = threading.get_ident()
        self._native_thread = threading.get_native_id()
        self._pass = _Pass()
        self._last_alive_at = self._pass.started  # when the loop or the thread could last tick
        self._longest_gap = 0.0
        # The lines that run the loop, such as a call of `trio.run`, are always on the stack.
        # This frame is left out, because a reference cycle would keep all of the frames alive.
        stack = thread_frames(sys._getframe(1))
        outside = takewhile(lambda frame: not frame.f_code.co_flags & CO_COROUTINE, stack)
        self._loop_lines = {(frame.f_code, frame.f_lineno) for frame in outside}

    def record_pass(self) -> LoopStall | None:
        """Record that the loop is running, and return the stall that has just ended, if any."""
        previous = self._pass
        self._pass = _Pass()
        self._record_alive(self._pass.started)

        seconds = self._pass.started - previous.started
        if previous.location is None and (seconds < SUSPENDED_THRESHOLD or self._has_mock_clock):
            return None
        return LoopStall(seconds, previous.location)

    def take_longest_gap(self) -> float:
        """Return the longest time, since the last call, in which no tick could be sent.

        The last gap would not do, because the thread of a resumed process ticks immediately.
        """
        self._record_alive(RealClock.now())
        gap, self._longest_gap = self._longest_gap, 0.0
        return gap

    def _record_alive(self, now: float) -> None:
        # In this order, the other thread sees a gap in one of the two attributes.
        self._longest_gap = max(self._longest_gap, now - self._last_alive_at)
        self._last_alive_at = now

    def check(self, now: float) -> None:
        """If the event loop is blocked, log the cause. Runs in the watchdog thread."""
        current = self._pass
        seconds = now - current.started
        if not BLAME_FRACTION * BLOCKED_THRESHOLD <= seconds <= MAX_KEEPALIVE_TIME:
            return

        if current.location in (None, _UNKNOWN_CAUSE):
            stack = thread_frames(sys._current_frames().get(self._thread))
            culprits = current.sample(stack, now, seconds_waiting_for_cpu(self._native_thread))
            if seconds >= BLOCKED_THRESHOLD:
                self._warn(current, _describe_stack(culprits, self._loop_lines))

    def send_ticks(self, now: float) -> None:
        """If the event loop is blocked, send ticks to the peers. Runs in the watchdog thread."""
        is_blocked = BLOCKED_THRESHOLD <= now - self._pass.started <= MAX_KEEPALIVE_TIME
        if is_blocked and (send := send_from_thread()) is not None:
            self._record_alive(now)
            for connection in self._peers:
                if not connection.is_local:
                    connection.writer.tick_from_thread(send)

    def _warn(self, current: _Pass, functions: str) -> None:
        """Log a stall once, and once more if the functions that cause it become known later."""
        if functions:
            current.location = functions
            logger.warning(
                "[%s] the event loop is blocked by %s, so no other task can run. Move slow work to "
                "a thread: a node runs sync handlers in threads, and elsewhere you can use "
                "trio.to_thread.run_sync, or asyncio.to_thread on asyncio",
                self._node,
                functions,
            )
        elif current.location is None and not self._has_mock_clock:
            current.location = _UNKNOWN_CAUSE
            logger.warning("[%s] the event loop is blocked by %s", self._node, _UNKNOWN_CAUSE)


_monitors: list[LoopMonitor] = []
_thread: threading.Thread | None = None


@contextmanager
def watch_loop(monitor: LoopMonitor) -> Iterator[None]:
    """Let the watchdog thread check an event loop for the duration of the block."""
    global _thread
    _monitors.append(monitor)
    if _thread is None:
        _thread = threading.Thread(target=_watch, name="barnacle_trio watches loops", daemon=True)
        _thread.start()
    try:
        yield
    finally:
        _monitors.remove(monitor)


def _watch() -> None:
    previous = RealClock.now()
    # This thread outlives a test, and the next test may replace `time.sleep` with a mock.
    never_set = threading.Event()
    while not never_set.wait(CHECK_INTERVAL):
        now = RealClock.now()
        _check_loops(now, is_late=now - previous >= 4 * CHECK_INTERVAL)
        previous = now


def _check_loops(now: float, *, is_late: bool) -> None:
    # Inside `_watch`, which never returns, the variable `monitor` would keep a closed node alive.
    for monitor in tuple(_monitors):
        monitor.send_ticks(now)
        # If this thread is late too, the process may have been suspended, so no code is blamed.
        if not is_late:
            monitor.check(now)


def _reset_after_fork() -> None:
    global _thread
    _thread = None
    _monitors.clear()


after_fork_in_child(_reset_after_fork)


def _describe_stack(stack: list[FrameType], loop_lines: set[tuple[CodeType, int]]) -> str:
    """Describe the user functions on a stack, innermost first. The result may be empty."""
    frames: list[tuple[FrameType, int]] = []
    for frame in reversed(stack):
        if package_of(frame) in FRAMEWORK_PACKAGES or (frame.f_code, frame.f_lineno) in loop_lines:
            if frames:
                break  # The remaining frames belong to the event loop.
        elif package_of(frame) not in ("importlib", "selectors"):  # asyncio idles in a selector.
            frames.append((frame, frame.f_lineno))

    inner, outer = frames[:MAX_INNER_FRAMES], frames[MAX_INNER_FRAMES:]
    lines = [f"{f.f_code.co_qualname} ({f.f_code.co_filename}:{line})" for f, line in inner]
    if own_line := describe_line(StackSummary.extract(reversed(outer), lookup_lines=False)):
        lines[-1] += f", within {own_line}"  # The inner frames may all be a library's.
    return ", called by ".join(lines)
