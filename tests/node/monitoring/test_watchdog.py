"""Checks that a node with a blocked event loop stays connected, and logs the blocking code."""

import asyncio
import copy
import gc
import importlib
import itertools
import sys
import threading
import time
import weakref
from contextlib import asynccontextmanager
from functools import partial
from socket import SO_SNDBUF, SOL_SOCKET
from unittest import mock

import pytest
import trio

from barnacle_trio import ProcessDown, open_node
from barnacle_trio._base.real_clock import RealClock
from barnacle_trio._node.monitoring import watchdog
from tests.support.beam import COOKIE, unique
from tests.support.cluster_lab import open_nodes
from tests.support.platforms import needs_posix
from tests.support.process import WAIT_TIMEOUT, run_program, until
from tests.support.tls_lab import Lab

pytestmark = pytest.mark.real_time

QUEUED_MESSAGES = {
    "small": 5 * [b"soon"],
    "large": 5 * [bytes(1_000_000)],
    "begun": [bytes(60_000)],
}


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(watchdog, "BLOCKED_THRESHOLD", 0.7)  # The node records a pass every 0.3 s.
    monkeypatch.setattr(watchdog, "CHECK_INTERVAL", 0.1)


@pytest.fixture(autouse=True)
def _hide_stall_warnings():
    """Override the suite's fixture, because these tests expect the warnings."""


def compute(seconds):
    time.sleep(seconds)


@asynccontextmanager
async def open_both(tls=None, queued=(b"soon",)):
    """Open a node, and a second one in another thread that blocks its loop on request."""
    opened = threading.Event()
    name = unique("blocked")
    serving = []
    peer = unique("caller")

    async def serve():
        async def handle(seconds):
            stream = node._runtime.peers.get(peer).stream
            getattr(stream, "transport_stream", stream).setsockopt(SOL_SOCKET, SO_SNDBUF, 16384)
            for message in queued:  # These are sent while the loop is blocked.
                await node.send(("nobody", peer), message)
            # If sending was slow, the watchdog has blamed it, and would not log `compute` too.
            node._runtime.view.loop_monitor.record_pass()
            compute(seconds)
            return b"done"

        # The node is cancelled too, because a normal end would raise if its reply was lost.
        async with (
            trio.open_nursery() as outer,
            open_node(name, cookie=COOKIE, failure_timeout=3, tls=tls) as node,
            trio.open_nursery() as nursery,
        ):
            await nursery.start(node.serve_process, "work", handle)
            serving.extend((node, trio.lowlevel.current_trio_token(), outer.cancel_scope))
            opened.set()

    async with (
        open_node(peer, cookie=COOKIE, failure_timeout=3, tls=tls) as node,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(partial(trio.to_thread.run_sync, trio.run, serve))  # noqa: ASYNC113 - awaited below
        await trio.to_thread.run_sync(opened.wait)
        other, token, scope = serving
        try:
            assert await node.call(("work", name), 0) == b"done"
            await until(lambda: node._runtime.peers.get(name).detector.answers_probes)
            yield node, other
        finally:
            token.run_sync_soon(scope.cancel)


@pytest.mark.parametrize(
    "size",
    [
        pytest.param("small", marks=pytest.mark.slow),
        pytest.param("large", marks=pytest.mark.slow),
        "begun",
    ],
)
@pytest.mark.parametrize("secure", [False, True], ids=["plain", "tls"])
async def test_blocked_node_stays_connected(secure, size, tmp_path, caplog):
    queued = QUEUED_MESSAGES[size]
    async with open_both(Lab(tmp_path).options() if secure else None, queued) as (node, other):
        assert await node.call(("work", other.name), 3.5) == b"done"
        assert node.status().peers[other.name].downs == 0
        await until(lambda: " s by compute (" in caplog.text)  # The event, after the stall.
    [warning] = [message for message in caplog.messages if "is blocked by compute (" in message]
    assert "handle (" in warning.partition("called by ")[2]


def test_late_watchdog_sends_ticks_and_blames_nothing(monkeypatch, caplog):
    """The thread is late at every check if it gets the GIL only between long C calls."""
    connection = mock.Mock(is_local=False)
    monitor = watchdog.LoopMonitor("a@h", [connection])
    monkeypatch.setattr(watchdog, "_monitors", [monitor])
    times = check_times(intervals=5)
    for now in times:
        watchdog._check_loops(now, is_late=True)
    assert connection.writer.tick_from_thread.call_count >= len(times)
    assert not caplog.messages


GIL_HOLDER = """
import ctypes, sys, trio
from barnacle_trio import open_node

def hold_gil(steps):
    for _ in range(steps):
        ctypes.PyDLL(None).usleep(2_200_000)
    return steps

async def hold_gil_in_loop(steps):
    return hold_gil(steps)

async def main(name, cookie):
    async with open_node(name, cookie=cookie) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve_process, "thread", hold_gil)
        await nursery.start(node.serve_process, "loop", hold_gil_in_loop)
        print("ready", flush=True)

trio.run(main, *sys.argv[1:])
"""


@pytest.mark.slow
@needs_posix("usleep")
@pytest.mark.parametrize("place", ["loop", "thread"])
async def test_node_whose_c_calls_hold_the_gil_in_steps_stays_connected(node, place):
    name = unique("worker")
    async with run_program(sys.executable, "-c", GIL_HOLDER, name, COOKIE) as worker:
        await worker.line("ready")
        assert await node.ping(name)
        assert await node.call((place, name), 6) == 6


async def test_nodes_in_one_loop_send_no_ticks(caplog):
    async with open_nodes(2) as (one, other):
        assert await one.ping(other.name)
        await trio.sleep(0.6)
        await trio.testing.wait_all_tasks_blocked()
        before = other.status().node.received_bytes
        compute(1.2)
        deadline = time.monotonic() + WAIT_TIMEOUT
        while "the event loop is blocked" not in caplog.text and time.monotonic() < deadline:
            compute(0.1)  # The watchdog thread is late.
        await trio.sleep(0.1)
        assert "the event loop is blocked" in caplog.text
        assert other.status().node.received_bytes == before


@pytest.mark.slow
async def test_keepalive_is_time_limited(monkeypatch):
    monkeypatch.setattr(watchdog, "MAX_KEEPALIVE_TIME", 1.0)
    async with open_both() as (node, other):
        with pytest.raises(ProcessDown, match="noconnection"):
            await node.call(("work", other.name), 7)


async def test_closed_node_is_freed(monkeypatch):
    checked = weakref.WeakSet()
    monkeypatch.setattr(watchdog.LoopMonitor, "check", lambda monitor, _now: checked.add(monitor))

    async def run_node():
        async with open_node(unique("py"), cookie=COOKIE) as node:
            monitor = node._runtime.view.loop_monitor
            await until(lambda: monitor in checked)
        return weakref.ref(monitor)

    def is_freed(reference):
        gc.collect()
        return reference() is None

    await until(partial(is_freed, await run_node()))


def check_times(intervals=1):
    """Return the times of many checks during a stall."""
    start = RealClock.now() + 10
    return [start + step * intervals * watchdog.CHECK_INTERVAL for step in range(50)]


def report_stall(monitor):
    for now in check_times():
        monitor.check(now)


async def test_function_that_is_seen_only_now_and_then_is_not_blamed(caplog):
    monitor = watchdog.LoopMonitor("a@h", [])

    def innocent(now):
        monitor.check(now)

    def crawl():
        for now, step in zip(check_times(), itertools.cycle([innocent, monitor.check])):
            step(now)

    crawl()
    unknown, named = caplog.messages
    assert "lack of CPU time" in unknown
    assert ".crawl (" in named
    assert "innocent" not in named


async def test_function_that_blocks_in_many_calls_is_blamed(caplog):
    monitor = watchdog.LoopMonitor("a@h", [])

    def query(now):
        monitor.check(now)

    for now in check_times():
        query(now)
    assert ".query (" in caplog.messages[-1]


async def test_function_that_waits_for_a_cpu_is_not_blamed(caplog, monkeypatch):
    waits = itertools.count(step=0.99 * watchdog.CHECK_INTERVAL)
    monkeypatch.setattr(watchdog, "seconds_waiting_for_cpu", lambda _thread: next(waits))
    monitor = watchdog.LoopMonitor("a@h", [])
    report_stall(monitor)
    assert len(caplog.messages) == 1
    assert "lack of CPU time" in monitor.record_pass().location


@pytest.mark.parametrize("cpu_seconds", [0.001, 0.3], ids=["paused", "holding the GIL"])
async def test_only_cpu_time_counts_while_the_watchdog_is_late(cpu_seconds, monkeypatch):
    monkeypatch.setattr(time, "process_time", itertools.count(step=cpu_seconds).__next__)
    monitor = watchdog.LoopMonitor("a@h", [])
    for now in check_times(intervals=3):
        monitor.check(now)
    assert ("lack of CPU time" in monitor.record_pass().location) == (cpu_seconds < 0.1)


async def test_sampled_function_frees_its_variables_when_it_returns():
    monitor = watchdog.LoopMonitor("a@h", [])

    def stall():
        local = threading.Event()
        report_stall(monitor)
        return weakref.ref(local)

    reference = stall()
    gc.collect()  # Here, the sampled stack includes the frame of `check`.
    assert reference() is None


async def test_watchdog_does_not_call_a_mock_of_sleep(monkeypatch):
    checks = []
    monkeypatch.setattr(watchdog.LoopMonitor, "check", lambda _monitor, now: checks.append(now))
    async with open_node(unique("py"), cookie=COOKIE):
        with mock.patch("time.sleep") as sleep:
            checks.clear()
            await until(lambda: len(checks) > 2)
    sleep.assert_not_called()


async def test_user_function_is_named_behind_library_frames(caplog):
    monitor = watchdog.LoopMonitor("a@h", [])

    class Model:
        def __deepcopy__(self, _memo):
            report_stall(monitor)

    def load_model():
        copy.deepcopy([[[Model()]]])

    load_model()
    assert "within load_model (" in caplog.text
    assert "asyncio.to_thread" in caplog.text


async def test_importing_function_is_named(caplog, tmp_path, monkeypatch):
    (tmp_path / "heavy.py").write_text("import sys\nsys.stall()")
    monkeypatch.syspath_prepend(tmp_path)
    stall = partial(report_stall, watchdog.LoopMonitor("a@h", []))
    monkeypatch.setattr(sys, "stall", stall, raising=False)
    importlib.import_module("heavy")
    del sys.modules["heavy"]
    assert "heavy.py:2), called by test_importing_function_is_named (" in caplog.text


FIRST_STALL = """
import sys
from barnacle_trio._node.monitoring import watchdog

def block(depth):
    if depth:
        return block(depth - 1)
    for step in range(50):
        monitor.check(watchdog.RealClock.now() + 10 + step * watchdog.CHECK_INTERVAL)

monitor = watchdog.LoopMonitor("a@h", [])
modules = set(sys.modules)
block(watchdog.MAX_INNER_FRAMES)
print(sorted(sys.modules.keys() - modules))
"""


async def test_reporting_a_stall_imports_nothing():
    # This needs a new interpreter, because pytest has imported many modules.
    async with run_program(sys.executable, "-c", FIRST_STALL) as program:
        result = await program.end(None)
    assert "within block (" in result.err
    assert result.out == "[]\n"


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_line_that_runs_the_loop_is_not_blamed(caplog, loop):
    async def main(to_thread):
        monitor = watchdog.LoopMonitor("a@h", [])
        for _ in range(100):  # The thread may look before the loop is idle.
            await to_thread(lambda: (time.sleep(0.01), report_stall(monitor)))
            if "lack of CPU" in monitor.record_pass().location:
                return

    if loop == "trio":
        trio.run(main, trio.to_thread.run_sync)
    else:
        asyncio.run(main(asyncio.to_thread))
    assert "a library or a lack of CPU time" in caplog.messages[-1]


@pytest.mark.parametrize(
    ("tick_times", "gap"),
    [(range(1, 20), 1), ([1, 2, 18, 19], 16), (range(1, 90), 30)],
    ids=["blocked", "frozen", "given up"],
)
def test_longest_gap_between_ticks(tick_times, gap, monkeypatch):
    now = 0
    monkeypatch.setattr(watchdog, "RealClock", mock.Mock(now=lambda: now))
    monkeypatch.setattr(watchdog, "send_from_thread", mock.Mock())
    monitor = watchdog.LoopMonitor("node@host", [])
    for now in tick_times:
        monitor.send_ticks(now)

    now += 1
    monitor.record_pass()
    assert monitor.take_longest_gap() == gap
    assert monitor.take_longest_gap() == 0
