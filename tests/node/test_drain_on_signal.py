"""Tests of `Node.drain_on_signal` on a virtual clock. This process sends the signals to itself."""

import signal
from contextlib import asynccontextmanager, nullcontext
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import (
    Atom,
    ConfigurationError,
    GlobalName,
    ProcessDown,
    epmd,
    open_barnacle,
    remote,
)
from barnacle_trio._util import stop_signals
from tests.support.memory_pairs import A, B

GRACE = 100
NAME = Atom("nap")


@pytest.fixture
async def pair(network):
    """A member that gets the signal, and a peer that calls it."""
    async with network.open_node(A, member=True) as a, network.open_node(B) as b:
        await a.connect(B)
        await trio.sleep(1)
        yield a, b


@pytest.fixture
def distinct_signals(monkeypatch):
    """Count each signal, however soon it follows the previous one in real time."""
    monkeypatch.setattr(stop_signals, "REPEATED_SIGNAL_SECONDS", -1)


def stop():
    signal.raise_signal(signal.SIGTERM)


async def sleep(seconds):
    await trio.sleep(seconds)
    return Atom("done")


@remote
async def nap(seconds: int) -> Atom:
    return await sleep(seconds)


async def yield_late(seconds):
    yield await sleep(seconds)


async def read_stream(node, seconds):
    async with node.stream("nap", seconds) as items:
        [item] = [item async for item in items]
    return item


async def clean_up(seconds, log):
    try:
        await trio.sleep_forever()
    finally:
        with trio.CancelScope(shield=True):
            await trio.sleep(seconds)
        log.append("saved")


@asynccontextmanager
async def stopping_during(call):
    """Start a call soon, and send the signal while it runs. Yield a list for its outcome."""
    outcome = []

    async def run_call():
        await trio.sleep(1)
        try:
            outcome.append(await call())
        except ProcessDown:
            outcome.append("lost")

    async def stop_later():
        await trio.sleep(2)
        stop()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_call)
        nursery.start_soon(stop_later)
        yield outcome


SERVERS = {
    "serve": (lambda a: a.serve(nap), lambda b, seconds: b.run(nap, seconds)),
    "jobs": (lambda a: a.serve_jobs("nap", sleep), lambda b, seconds: b.run_job("nap", seconds)),
    "stream": (lambda a: a.serve_stream("nap", yield_late), read_stream),
    "process": (
        lambda a: a.serve_process("nap", sleep),
        lambda b, seconds: b.call(("nap", A), seconds),
    ),
    "singleton": (
        lambda a: a.serve_singleton(NAME, sleep),
        lambda b, seconds: b.call(GlobalName(NAME), seconds),
    ),
    "job of a singleton": (
        lambda a: a.run_singleton(NAME, partial(a.serve, nap)),
        lambda b, seconds: b.run(nap, seconds),
    ),
}


@pytest.mark.parametrize(("serve", "call"), SERVERS.values(), ids=SERVERS)
async def test_server_in_block_finishes_its_call(autojump_clock, a, b, serve, call):
    with trio.fail_after(15):
        async with stopping_during(partial(call, b, 10)) as outcome, a.drain_on_signal(GRACE):
            await serve(a)

    assert outcome == [Atom("done")]
    assert not b.nodes.value


async def test_call_that_outlasts_the_grace_is_cancelled(autojump_clock, a, b, caplog):
    with trio.fail_after(2 + GRACE + 1):
        async with stopping_during(partial(b.run, nap, 1000)) as outcome, a.drain_on_signal(GRACE):
            await a.serve(nap)

    assert outcome == ["lost"]
    assert "the grace period ended during a call" in caplog.text


async def test_unrelated_singleton_does_not_shorten_the_grace(autojump_clock, a, b, nursery):
    nursery.start_soon(a.run_singleton, NAME, partial(clean_up, 10, []))
    async with stopping_during(partial(b.run, nap, 90)) as outcome, a.drain_on_signal(GRACE):
        await a.serve(nap)

    assert outcome == [Atom("done")]


async def test_server_under_lock_ends_before_the_lock_moves(autojump_clock, a, b):
    log = []

    async def take_over():
        await trio.sleep(1)
        async with b.lock("leader"):
            log.append("taken over")

    async with stopping_during(partial(b.run, nap, 1000)), trio.open_nursery() as nursery:
        nursery.start_soon(take_over)
        async with a.drain_on_signal(GRACE), a.lock("leader"):
            try:
                async with trio.open_nursery() as servers:
                    servers.start_soon(a.serve, nap)
            finally:
                await clean_up(10, log)

    assert log == ["saved", "taken over"]


async def test_server_in_block_can_be_cancelled_before_the_signal(autojump_clock, a):
    async with a.drain_on_signal(GRACE):
        with trio.move_on_after(1) as timeout:
            await a.serve(nap)
        assert timeout.cancelled_caught


async def test_signal_cancels_own_call_even_without_grace(autojump_clock, a, b, nursery):
    await nursery.start(b.serve, nap)
    async with stopping_during(trio.lowlevel.checkpoint), a.drain_on_signal(0) as scope:
        await a.run(nap, 1000)

    assert scope.cancelled_caught


@pytest.mark.parametrize("grace", [0, GRACE])
async def test_block_has_a_moment_before_the_connections_close(autojump_clock, a, grace):
    async with a.drain_on_signal(grace):
        stop()
        try:
            await clean_up(0.1, [])
        finally:
            assert a.nodes.value == {B}


@pytest.mark.parametrize("error", [ZeroDivisionError, SystemExit])
async def test_error_of_cleanup_is_raised_after_the_drain(autojump_clock, a, b, nursery, error):
    async def fail_in_cleanup():
        try:
            await trio.sleep_forever()
        finally:
            raise error

    await nursery.start(a.serve, nap)
    async with stopping_during(partial(b.run, nap, 10)) as outcome:
        with pytest.raises(error):
            async with a.drain_on_signal(GRACE):
                await fail_in_cleanup()
        assert not b.nodes.value

    assert outcome == [Atom("done")]


@pytest.mark.parametrize("has_lock", [False, True])
async def test_node_stays_open_for_other_tasks_during_cleanup(autojump_clock, a, b, has_lock):
    async def wait_outside():
        async with a.open_mailbox() as mailbox, a.lock("x") if has_lock else nullcontext():
            await mailbox.receive()

    log = []
    async with stopping_during(trio.lowlevel.checkpoint), trio.open_nursery() as nursery:
        nursery.start_soon(wait_outside)
        async with a.drain_on_signal(GRACE):
            try:
                await clean_up(10, log)
            finally:
                assert not b.nodes.value  # The cleanup has not delayed the drain.
        nursery.cancel_scope.cancel()

    assert log == ["saved"]


async def test_node_stays_open_while_signal_may_be_repeated(autojump_clock, a):
    async with a.open_mailbox() as mailbox, trio.open_nursery() as nursery:
        nursery.start_soon(mailbox.receive)
        began = trio.current_time()
        async with a.drain_on_signal(0):
            stop()
            await trio.sleep_forever()
        nursery.cancel_scope.cancel()

    assert trio.current_time() - began == pytest.approx(stop_signals.REPEATED_SIGNAL_SECONDS)


async def test_cleanup_that_waits_for_the_node_ends_with_the_grace(autojump_clock, a):
    began = trio.current_time()
    async with a.drain_on_signal(GRACE):
        stop()
        with trio.fail_after(2 * GRACE, shield=True), pytest.raises(trio.ClosedResourceError):
            await a.run(nap, 0)  # Nobody serves it.

    assert trio.current_time() - began == pytest.approx(GRACE, abs=1)


async def test_block_that_returns_drains_all_barnacles(autojump_clock, a, b):
    async with (
        open_barnacle(epmd([B]), a) as first,
        open_barnacle(epmd([]), a, name="second") as second,
    ):
        async with a.drain_on_signal() as scope:
            pass
        assert (first.status().state, second.status().state) == ("closed", "closed")

    assert not scope.cancelled_caught
    assert not b.nodes.value
    with pytest.raises(trio.ClosedResourceError, match="drained"):
        a.open_mailbox()


async def test_strategy_of_barnacle_in_block_can_announce_the_leave(autojump_clock, a):
    class Strategy:
        is_serving = False
        has_announced = False

        async def __call__(self, _local):
            return []

        async def serve(self, _local, *, changed, task_status):
            self.is_serving = True
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self.is_serving = False

        async def leave(self, _local):
            await trio.sleep(1)
            self.has_announced = self.is_serving

    strategy = Strategy()
    async with (
        stopping_during(trio.lowlevel.checkpoint),
        a.drain_on_signal(),
        open_barnacle(strategy, a),
    ):
        await trio.sleep_forever()

    assert strategy.has_announced


@pytest.mark.parametrize("drained", ["node", "barnacle"])
async def test_drain_from_inside_the_block_keeps_its_grace(autojump_clock, a, b, drained):
    async def call():
        assert await b.run(nap, 10) == Atom("done")

    async with open_barnacle(epmd([B]), a) as barnacle, trio.open_nursery() as outer:
        outer.start_soon(call)
        async with a.drain_on_signal(GRACE), trio.open_nursery() as nursery:
            await nursery.start(a.serve, nap)
            await trio.sleep(2)
            await (a if drained == "node" else barnacle).drain(GRACE)


async def test_block_that_starts_during_a_drain_is_cancelled(autojump_clock, a, b, nursery):
    await nursery.start(a.serve, nap)
    nursery.start_soon(b.run, nap, 10)
    await trio.sleep(1)
    nursery.start_soon(a.drain, GRACE)
    await trio.sleep(1)

    with trio.fail_after(15):
        async with a.drain_on_signal(GRACE):
            await trio.sleep_forever()


async def test_crash_and_cancellation_start_no_drain(autojump_clock, a, b):
    handler = signal.getsignal(signal.SIGTERM)
    with pytest.raises(ZeroDivisionError):
        async with a.drain_on_signal():
            raise ZeroDivisionError
    with trio.move_on_after(1):
        async with a.drain_on_signal():
            await a.serve(nap)

    await trio.sleep(20)
    assert b.nodes.value == {A}
    assert signal.getsignal(signal.SIGTERM) == handler


@pytest.mark.parametrize("server", ["inside", "outside"])
async def test_cancellation_ends_the_grace(autojump_clock, a, b, nursery, server):
    if server == "outside":
        await nursery.start(a.serve, nap)
    with trio.fail_after(10):
        async with stopping_during(partial(b.run, nap, 1000)) as outcome:
            with trio.move_on_after(5):
                async with a.drain_on_signal(GRACE):
                    await (a.serve(nap) if server == "inside" else sleep(1000))

    assert outcome == ["lost"]


async def test_second_signal_ends_the_grace(autojump_clock, a, b, nursery, distinct_signals):
    async def stop_again():
        await trio.sleep(5)
        stop()

    nursery.start_soon(stop_again)
    with trio.fail_after(10):
        async with stopping_during(partial(b.run, nap, 1000)) as outcome, a.drain_on_signal(GRACE):
            await a.serve(nap)

    assert outcome == ["lost"]


async def test_repeated_signal_counts_once(autojump_clock, a, b, nursery, monkeypatch):
    monkeypatch.setattr(stop_signals, "REPEATED_SIGNAL_SECONDS", 3600)
    async with stopping_during(partial(b.run, nap, 10)) as outcome, a.drain_on_signal(GRACE):
        nursery.start_soon(a.serve, nap)
        try:
            await trio.sleep_forever()
        finally:
            stop()

    assert outcome == [Atom("done")]


async def test_ignored_signal_stays_ignored(autojump_clock, a):
    handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        async with a.drain_on_signal() as scope:
            signal.raise_signal(signal.SIGINT)
            await trio.sleep(1)
    finally:
        signal.signal(signal.SIGINT, handler)

    assert not scope.cancelled_caught


async def test_second_block_is_refused(autojump_clock, a, b):
    async with a.drain_on_signal() as scope:
        with pytest.raises(RuntimeError, match="already open"):
            async with b.drain_on_signal():
                pass
        stop()
        await wait_all_tasks_blocked()

    assert scope.cancel_called


async def test_block_under_a_lock_is_refused(autojump_clock, a):
    async with a.lock("leader"):
        with pytest.raises(RuntimeError, match=r"take the lock .* inside its block"):
            async with a.drain_on_signal():
                pass


async def test_other_thread_is_refused(network):
    async def main():
        async with network.open_node(A) as node, node.drain_on_signal():
            pass

    with pytest.raises(RuntimeError, match="only in the main thread, where"):
        await trio.to_thread.run_sync(trio.run, main)


async def test_invalid_grace_is_refused(autojump_clock, a):
    with pytest.raises(ConfigurationError, match="grace"):
        a.drain_on_signal(-1)
