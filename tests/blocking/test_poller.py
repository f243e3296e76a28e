"""A series of calls is handled without Trio's tasks, and the loop still does everything else."""

import math
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio
import trio.testing

from barnacle_trio import ProcessDown
from barnacle_trio.blocking import _poller
from barnacle_trio.blocking._call import BlockingJob
from barnacle_trio.blocking._poller import POLL_SECONDS, Poller
from tests.blocking.programs import wait_until
from tests.blocking.worker import count, double, hang
from tests.support.platforms import needs_posix
from tests.support.process import WAIT_TIMEOUT

pytestmark = [pytest.mark.real_time, needs_posix("two waits for one socket")]


def keep_polling(poller):
    poller._poll_until = math.inf


@pytest.fixture
def always_series(monkeypatch):
    """On a busy machine, no two calls may be close enough to form a series."""
    monkeypatch.setattr(Poller, "record_call", keep_polling)


@pytest.fixture
def pair():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield ours, theirs


def test_reply_in_a_series_is_read_by_the_task_that_has_sent_the_call(
    always_series, worker, client, monkeypatch
):
    def record(method):
        original = getattr(BlockingJob, method)

        def wrapper(*args):
            tasks[method] = trio.lowlevel.current_task()
            original(*args)

        monkeypatch.setattr(BlockingJob, method, wrapper)

    tasks = {}
    record("_start")
    record("_on_done")
    wait_until(lambda: client.run(double, 21) == 42 and tasks["_start"] is tasks["_on_done"])


def test_series_beside_streams_timeouts_and_a_restart(always_series, worker, start_worker, client):
    with client.stream(count, 100) as items:
        assert [client.run(double, int(item)) for item in items] == list(range(0, 200, 2))
    worker.wait_for("count ended")

    with ThreadPoolExecutor() as pool:
        call = pool.submit(client.run, hang)
        worker.wait_for("hang started")
        with pytest.raises(TimeoutError):
            client.run(hang.options(timeout=0.05))
        worker.kill()
        assert isinstance(call.exception(WAIT_TIMEOUT), ProcessDown)

    start_worker()
    assert client.run(double, 21) == 42


@pytest.mark.parametrize(
    ("gap", "wakes_task", "sockets", "polls"),
    [
        pytest.param(0.5, False, 1, True, id="series"),
        pytest.param(2, False, 1, False, id="lone call"),
        pytest.param(0.5, True, 1, False, id="busy task"),
        pytest.param(0.5, False, 0, False, id="no connection"),
    ],
)
def test_when_a_call_starts_a_poll(pair, gap, wakes_task, sockets, polls):
    poller = Poller()
    now = 0.0
    poller.now = lambda: now

    async def main():
        nonlocal now
        for sock in pair[:sockets]:
            poller.add_reader(sock.fileno(), lambda: None)

        now += 1
        poller.record_call()
        if wakes_task:
            await trio.lowlevel.checkpoint()
        now += gap * POLL_SECONDS
        poller.record_call()
        assert (poller._poll_until > now) == polls

    poller.run(main, on_wake=lambda: None)


def run_while_polling(poller, action, on_wake=lambda: None, until=trio.sleep_forever):
    """Run ``await until()``, and call ``action`` as soon as a poll starts."""
    ours, theirs = socket.socketpair()

    def start_poll():
        ours.recv(1)
        keep_polling(poller)
        action()

    async def main():
        poller.add_reader(ours.fileno(), start_poll)
        await trio.testing.wait_all_tasks_blocked()
        theirs.send(b"x")
        with trio.fail_after(WAIT_TIMEOUT):
            await until()
            await trio.lowlevel.checkpoint()  # This fails if only the deadline has ended the poll.

    with ours, theirs:
        poller.run(main, on_wake)


def test_woken_task_ends_the_poll(monkeypatch):
    monkeypatch.setattr(_poller, "POLL_SECONDS", 2 * WAIT_TIMEOUT)
    poller = Poller()
    event = trio.Event()
    run_while_polling(poller, poller.wake, on_wake=event.set, until=event.wait)


def test_trio_notices_its_own_io_between_polls():
    poller = Poller()
    event = trio.Event()

    def ask_trio():
        trio.lowlevel.current_trio_token().run_sync_soon(event.set)

    run_while_polling(poller, ask_trio, until=event.wait)


def test_removed_reader_is_not_called(pair):
    poller = Poller()
    event = trio.Event()
    calls = []

    def remove_both():
        calls.append(True)
        for sock in pair:
            poller.remove_reader(sock.fileno())
        event.set()

    def make_both_readable():
        for sock in pair:
            poller.add_reader(sock.fileno(), remove_both)
            sock.send(b"x")
        keep_polling(poller)

    run_while_polling(poller, make_both_readable, until=event.wait)
    assert len(calls) == 1


def test_error_in_a_poll_lets_tasks_clean_up():
    poller = Poller()
    cancellations = []

    def fail():
        raise ValueError("a callback has failed")

    async def wait():
        try:
            await trio.sleep_forever()
        except trio.Cancelled:
            cancellations.append(True)
            raise

    with pytest.raises(trio.TrioInternalError):
        run_while_polling(poller, poller.wake, on_wake=fail, until=wait)
    assert cancellations


def test_wake_never_blocks_or_fails():
    poller = Poller()
    event = trio.Event()

    async def main():
        poller._wake_socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
        for _ in range(5000):  # This fills the socket's buffer.
            poller.wake()
        await event.wait()

    poller.wake()
    poller.run(main, on_wake=event.set)
    poller.wake()
