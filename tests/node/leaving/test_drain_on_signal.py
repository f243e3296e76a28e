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
    PeerUnreachable,
    ProcessDown,
    barnacle_child,
    epmd,
    open_barnacle,
    open_pubsub,
    remote,
    supervise,
)
from barnacle_trio._base import stop_signals
from tests.support.memory_pairs import A, B

GRACE = 100
NAME = Atom("nap")
C = "c@memory"


@pytest.fixture
async def pair(network):
    """A member that gets the signal, and a peer that calls it."""
    async with network.open_node(A, member=True) as a, network.open_node(B) as b:
        await a.connect(B)
        await trio.sleep(1)
        yield a, b


@pytest.fixture
async def c(network, b):
    """A second node of the program that gets the signal. Only `b` is connected to it."""
    async with network.open_node(C, hidden=True) as node:
        await node.connect(B)
        yield node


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


async def test_second_block_for_one_node_is_refused(autojump_clock, a):
    async with a.drain_on_signal() as scope:
        with pytest.raises(RuntimeError, match="already open"):
            async with a.drain_on_signal():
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


# -- a barnacle in the block -----------------------------------------------------------------------


class Announcer:
    """A strategy like `gossip`, which logs when it says goodbye and when its task ends."""

    announces = True

    def __init__(self, log):
        self.log = log

    async def __call__(self, _local):
        return []

    async def serve(self, _local, *, changed, task_status):
        task_status.started()
        try:
            await trio.sleep_forever()
        finally:
            self.log.append("silent")

    async def leave(self, _local):
        await trio.sleep(1)
        self.log.append("goodbye")


async def in_open_barnacle(strategy, node):
    async with open_barnacle(strategy, node):
        await trio.sleep_forever()


async def in_supervisor(strategy, node):
    await supervise(barnacle_child(strategy, node))


@pytest.mark.parametrize("run_barnacle", [in_open_barnacle, in_supervisor])
@pytest.mark.parametrize("cause", ["signal", "node.drain"])
async def test_owner_is_announced_until_it_is_done(autojump_clock, a, nursery, run_barnacle, cause):
    log = []
    with trio.fail_after(30):
        async with a.drain_on_signal(GRACE), trio.open_nursery() as tasks:
            tasks.start_soon(run_barnacle, Announcer(log), a)
            tasks.start_soon(a.run_singleton, NAME, partial(clean_up, 10, log))
            await trio.sleep(15)
            if cause == "signal":
                stop()
            else:
                nursery.start_soon(a.drain, GRACE)

    await wait_all_tasks_blocked()
    assert log == ["saved", "goodbye", "silent"]


async def test_owner_is_announced_when_the_block_drains_the_barnacle(autojump_clock, a, nursery):
    log = []
    async with (
        open_barnacle(Announcer(log), a) as barnacle,
        a.drain_on_signal(GRACE),
        a.lock("leader"),
    ):
        try:
            await barnacle.drain(GRACE)
        finally:
            await clean_up(10, log)

    await wait_all_tasks_blocked()
    assert log == ["saved", "goodbye", "silent"]


async def test_barnacle_of_an_owner_does_not_delay_the_cleanup(autojump_clock, a, b, nursery):
    stopping = trio.Event()

    @remote
    async def poll() -> None:
        await stopping.wait()

    await nursery.start(a.serve, poll)
    with trio.fail_after(30):
        async with a.drain_on_signal(GRACE), a.lock("leader"):
            try:
                async with open_barnacle(Announcer([]), a):
                    nursery.start_soon(b.run, poll)
                    await trio.sleep(1)
                    stop()
                    await trio.sleep_forever()
            finally:
                stopping.set()


async def test_announcements_end_with_the_barnacle_without_a_drain(autojump_clock, a):
    log = []
    async with a.drain_on_signal(GRACE):
        with trio.move_on_after(1):
            await in_open_barnacle(Announcer(log), a)
        assert log == ["silent"]


# -- a server outside the block --------------------------------------------------------------------


async def test_cleanup_can_cancel_an_earlier_server(autojump_clock, a, b, nursery):
    server_scope = trio.CancelScope()

    async def serve(task_status):
        with server_scope:
            await a.serve(nap, task_status=task_status)

    await nursery.start(serve)
    with trio.fail_after(10):
        async with stopping_during(partial(b.run, nap, 1000)) as outcome, a.drain_on_signal(GRACE):
            try:
                await trio.sleep_forever()
            finally:
                server_scope.cancel()

    assert outcome == ["lost"]


# -- two nodes in one program ----------------------------------------------------------------------


async def run_nested(first, second, work, graces=(GRACE, GRACE)):
    async with first.drain_on_signal(graces[0]), second.drain_on_signal(graces[1]):
        await work()


async def run_side_by_side(first, second, work, graces=(GRACE, GRACE)):
    async def run(node, grace, work):
        async with node.drain_on_signal(grace):
            await work()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run, first, graces[0], trio.sleep_forever)
        nursery.start_soon(run, second, graces[1], work)


two_blocks = pytest.mark.parametrize("run_blocks", [run_nested, run_side_by_side])


@two_blocks
@pytest.mark.parametrize("server", ["first", "second"])
async def test_signal_drains_each_node_with_a_block(autojump_clock, a, b, c, run_blocks, server):
    handler = signal.getsignal(signal.SIGTERM)
    serve = partial((a if server == "first" else c).serve, nap)
    with trio.fail_after(15):
        async with stopping_during(partial(b.run, nap, 10)) as outcome:
            await run_blocks(a, c, serve)

    assert outcome == [Atom("done")]
    assert not b.nodes.value | b.hidden_nodes.value
    assert signal.getsignal(signal.SIGTERM) == handler


@two_blocks
async def test_running_call_can_use_the_other_node(autojump_clock, a, b, c, nursery, run_blocks):
    @remote
    async def forward() -> Atom:
        await trio.sleep(10)
        return await c.run(nap, 1)

    await nursery.start(b.serve, nap)
    async with stopping_during(partial(b.run, forward)) as outcome:
        await run_blocks(a, c, partial(a.serve, forward))

    assert outcome == [Atom("done")]


@two_blocks
async def test_each_node_keeps_its_own_grace(autojump_clock, a, b, c, run_blocks):
    async with stopping_during(partial(b.run, nap, 10)) as outcome:
        await run_blocks(a, c, partial(c.serve, nap), graces=(0, GRACE))

    assert outcome == [Atom("done")]


@two_blocks
async def test_second_signal_ends_both_graces(
    autojump_clock, a, b, c, nursery, run_blocks, distinct_signals
):
    async def stop_again():
        await trio.sleep(5)
        stop()

    nursery.start_soon(stop_again)
    with trio.fail_after(10):
        async with stopping_during(partial(b.run, nap, 1000)) as outcome:
            await run_blocks(a, c, partial(c.serve, nap))

    assert outcome == ["lost"]


async def test_owner_in_the_inner_block_is_announced_until_it_is_done(autojump_clock, a, c):
    log = []
    async with (
        c.drain_on_signal(GRACE),
        a.drain_on_signal(GRACE),
        open_barnacle(Announcer(log), a),
        a.lock("leader"),
    ):
        stop()
        await clean_up(10, log)

    await wait_all_tasks_blocked()
    assert log == ["saved", "goodbye", "silent"]


async def test_scopes_of_nested_blocks_both_show_the_signal(autojump_clock, a, c):
    async with a.drain_on_signal(GRACE) as outer, c.drain_on_signal(GRACE) as inner:
        stop()
        await trio.sleep_forever()
    assert (outer.cancelled_caught, inner.cancelled_caught) == (True, True)


async def test_signal_skips_the_code_after_an_inner_block(autojump_clock, a, c):
    log = []
    async with a.drain_on_signal(GRACE):
        async with c.drain_on_signal(GRACE):
            stop()
            await trio.sleep_forever()
        log.append("continued")
    assert not log


async def test_error_in_the_cleanup_of_an_inner_block_propagates(autojump_clock, a, c):
    async def fail_in_cleanup():
        async with a.drain_on_signal(GRACE), c.drain_on_signal(GRACE):
            stop()
            try:
                await trio.sleep_forever()
            finally:
                raise OSError("the disk is full")

    with pytest.raises(OSError, match="the disk is full"):
        await fail_in_cleanup()


async def test_inner_node_stays_open_during_the_outer_cleanup(autojump_clock, a, c):
    async with c.open_mailbox() as mailbox, trio.open_nursery() as nursery:
        nursery.start_soon(mailbox.receive)
        async with a.drain_on_signal(GRACE):
            try:
                async with c.drain_on_signal(GRACE):
                    stop()
                    await trio.sleep_forever()
            finally:
                with pytest.raises(trio.ClosedResourceError):
                    await c.send(("box", B), "late")
                await clean_up(10, [])
        nursery.cancel_scope.cancel()


async def test_block_that_opens_after_the_signal_drains_too(autojump_clock, a, b, c, nursery):
    async def open_late():
        await trio.sleep(5)
        async with c.drain_on_signal(GRACE):
            await trio.sleep_forever()

    with trio.fail_after(15):
        async with stopping_during(partial(b.run, nap, 10)), trio.open_nursery() as tasks:
            tasks.start_soon(open_late)
            async with a.drain_on_signal(GRACE):
                await a.serve(nap)

    assert not b.hidden_nodes.value


async def test_drain_without_a_signal_leaves_the_other_node_alone(autojump_clock, a, b, c, nursery):
    nursery.start_soon(run_side_by_side, a, c, trio.sleep_forever)
    await trio.sleep(1)
    await a.drain()
    await trio.sleep(20)
    assert b.hidden_nodes.value == {C}


async def test_server_of_a_node_without_a_block_finishes_its_call(autojump_clock, a, b, c):
    with trio.fail_after(15):
        async with stopping_during(partial(b.run, nap, 10)) as outcome, a.drain_on_signal(GRACE):
            await c.serve(nap)

    assert outcome == [Atom("done")]
    assert c.nodes.value | c.hidden_nodes.value == {B}, "only the program drains that node"


async def test_server_of_a_node_without_a_block_is_not_listed(autojump_clock, a, b, c):
    async def list_around_signal():
        before = await b.workers(nap)
        await trio.sleep(2)
        return before, await b.workers(nap), await c.workers(nap)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(b.run, nap, 10)  # It keeps the server running after the signal.
        async with stopping_during(list_around_signal) as outcome, a.drain_on_signal(GRACE):
            await c.serve(nap)

    assert outcome == [([C], [], [])]


async def test_steady_calls_to_a_node_without_a_block_end_in_time(autojump_clock, a, b, c):
    outcomes = set()

    async def call_steadily(delay):
        await trio.sleep(delay)
        while True:
            outcomes.add(await b.run(nap, 2))

    async with stopping_during(trio.lowlevel.checkpoint), trio.open_nursery() as callers:
        callers.start_soon(call_steadily, 0.5)
        callers.start_soon(call_steadily, 1.5)
        with trio.fail_after(10):
            async with a.drain_on_signal(GRACE):
                await c.serve(nap)
        await c.drain()
        callers.cancel_scope.cancel()

    assert outcomes == {Atom("done")}


# -- messages of the cleanup -----------------------------------------------------------------------


@asynccontextmanager
async def in_cleanup(node, *, after):
    """Run the block in the cleanup of a signal block, some seconds after the signal."""
    async with node.drain_on_signal(GRACE):
        try:
            stop()
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(after)
                yield


@pytest.mark.parametrize("seconds", [0, 0.1, 0.3])
async def test_message_of_prompt_cleanup_arrives(autojump_clock, a, b, seconds):
    async with b.open_mailbox("box") as box:
        async with in_cleanup(a, after=seconds):
            await a.send(box.pid, 1)
        assert len(box) == 1


async def test_cleanup_that_keeps_sending_is_not_interrupted(autojump_clock, a, b):
    async with b.open_mailbox("box") as box:
        async with in_cleanup(a, after=0):
            for number in range(50):
                await a.send(box.pid, number)
                await trio.sleep(0.1)
        assert len(box) == 50


async def test_cleanup_that_never_stops_sending_fails_within_the_grace(autojump_clock, a):
    async def send_forever():
        while True:
            await a.send(("box", B), 1)
            await trio.sleep(0.1)

    async with in_cleanup(a, after=0):
        with trio.fail_after(GRACE), pytest.raises(PeerUnreachable, match="this node is leaving"):
            await send_forever()


async def test_message_of_late_cleanup_fails_immediately(autojump_clock, a):
    # The slow goodbye keeps the connection open, although the last messages were delivered.
    async with (
        open_pubsub(a, "app") as pubsub,
        open_barnacle(Announcer([]), a),
        a.open_mailbox() as own,
        in_cleanup(a, after=0.7),
    ):
        assert a.nodes.value == {B}
        with trio.fail_after(0.01):
            with pytest.raises(PeerUnreachable, match="this node is leaving"):
                await a.cast(("box", B), 1)
            with pytest.raises(trio.WouldBlock, match="this node is leaving"):
                a.send_nowait(("box", B), 1)
            with pytest.raises(trio.ClosedResourceError, match="drained"):
                await a.broadcast("box", 1)
            with pytest.raises(trio.ClosedResourceError, match="drained"):
                await pubsub.broadcast("topic", 1)

            await a.send(own.pid, 1)
            assert await own.receive() == 1


async def test_task_outside_the_block_can_send_until_the_goodbye(autojump_clock, a, b):
    async def send_late():
        await trio.sleep(0.7)
        await a.send(box.pid, 1)

    async with b.open_mailbox("box") as box, open_barnacle(Announcer([]), a):
        async with trio.open_nursery() as outside:
            outside.start_soon(send_late)
            async with in_cleanup(a, after=5):
                pass
        assert len(box) == 1
