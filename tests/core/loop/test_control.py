"""Tests of pause, resume, shutdown and crashes."""

import logging
import math
from contextlib import suppress

import pytest
import trio

from barnacle_trio import (
    ConfigurationError,
    Paused,
    Refreshed,
    Restarted,
    RestartPolicy,
    Resumed,
    ShutDown,
    custom_transport,
)
from barnacle_trio._base.errors import BarnacleCrashed, BarnaclePaused, DiscoveryError
from barnacle_trio.testing import HANG, FakeTransport, ScriptedStrategy
from tests.support.barnacles import A, B, C, clean_up_in, open_connected, open_world, settle
from tests.support.checkpoints import cancel_at_every_checkpoint

NO_RESTARTS = RestartPolicy(max_restarts=0)


async def test_pause_stops_all_activity(autojump_clock):
    async with open_connected(A, B, prune_after=0, name="mine") as world:
        await trio.sleep(2)
        await world.barnacle.resume()  # does nothing
        await world.barnacle.pause(resume_after=5)
        await world.barnacle.pause()  # removes the time limit
        world.strategy.answer = [A]
        asked = world.strategy.count
        dialled = len(world.transport.dials)
        world.transport.lose(A)
        await trio.sleep(1000)
        assert world.strategy.count == asked
        assert len(world.transport.dials) == dialled
        assert world.transport.disconnects == []
        assert world.barnacle.status().state == "paused"
        assert world.transport.connected == {B}, "connections stay"
        await world.barnacle.resume()
        await world.barnacle.wait_for_nodes(2)
        assert world.strategy.asked[-1] == 1002
        assert trio.current_time() <= 1002.1
        await world.barnacle.pause()
        await world.barnacle.refresh()  # resumes
        await trio.sleep(20)
        assert world.strategy.count >= asked + 5
    events = world.recorder.events
    changes = [event for event in events if isinstance(event, Paused | Resumed)]
    assert changes[:2] == [Paused(barnacle="mine", at=2.0), Resumed(barnacle="mine", at=1002.0)]
    assert [type(event) for event in changes[2:]] == [Paused, Resumed]
    assert {event.barnacle for event in events} == {"mine"}
    assert [event.at for event in events] == sorted(event.at for event in events)


async def test_second_pause_sets_time_limit(autojump_clock):
    async with open_connected(A) as world:
        await world.barnacle.pause()
        await trio.sleep(1)
        await world.barnacle.pause(resume_after=5)
        await trio.sleep(10)
    assert [event.at for event in world.recorder.of(Resumed)] == [6]


async def test_timed_pause_is_reported_until_it_ends(autojump_clock):
    async with open_connected(A) as world:
        await world.barnacle.pause(resume_after=5, by="ann")
        info = world.barnacle._info(trio.current_time())
        assert info.by == "ann"
        assert info.until is not None
        await trio.sleep(6)
        info = world.barnacle._info(trio.current_time())
        assert (info.state, info.by, info.until) == ("running", None, None)


@pytest.mark.parametrize("seconds", [0, -1, math.inf, "5"])
async def test_invalid_time_limit_does_not_pause(seconds, autojump_clock):
    async with open_world() as world:
        with pytest.raises(ConfigurationError, match="resume_after"):
            await world.barnacle.pause(resume_after=seconds)
        assert world.barnacle.status().state == "running"


@pytest.mark.parametrize("stuck", ["strategy", "dial", "listing"])
async def test_pause_cancels_running_round(stuck, autojump_clock):
    async with open_connected(A, B) as world:
        if stuck == "strategy":
            world.strategy.answer = HANG
        elif stuck == "dial":
            world.transport.lose(A)
            world.transport.peer(A).on_connect = HANG
        else:
            world.transport.on_list = HANG
        async with trio.open_nursery() as nursery:

            @nursery.start_soon
            async def refresh():
                with pytest.raises(BarnaclePaused):
                    await world.barnacle.refresh()

            await trio.sleep(1)
            await world.barnacle.pause()
            assert trio.current_time() == 1.0
            assert world.transport._dialling == 0
        assert B in world.barnacle.nodes.value


async def test_pause_does_not_count_a_cancelled_dial_as_failed(autojump_clock):
    async with open_world(silent=[A]) as world:
        await trio.sleep(10)  # The first dial has timed out, and the second is in flight.
        before = world.barnacle.status().peers[A]
        await world.barnacle.pause()
        after = world.barnacle.status().peers[A]
    assert (before.state, after.state) == ("connecting", "backing_off")
    assert (after.failures, after.last_error) == (1, before.last_error)


async def pause_during_refresh(passes):
    """Pause some passes of the event loop into a refresh that dials `C` and prunes `B`.

    Return the barnacle's events, the refresh's result, and the calls that began during the pause.
    """

    def watch(function):
        async def call(name):
            if world.barnacle.status().state == "paused":
                late_calls.append(function)
            return await function(name)

        return call

    async def pause():
        for _ in range(passes):
            await trio.lowlevel.checkpoint()
        await world.barnacle.pause()

    late_calls = []
    result = None
    strategy = watch(ScriptedStrategy([A, B], [A], [A, C]))
    base = FakeTransport(reachable=[A, B, C])
    transport = custom_transport(
        base, connect=watch(base.connect), disconnect=watch(base.disconnect)
    )
    async with open_world(strategy=strategy, transport=transport, prune_after=0) as world:
        await world.barnacle.wait_for_nodes(2)
        await world.barnacle.refresh()
        world.recorder.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pause)
            with suppress(BarnaclePaused):
                result = await world.barnacle.refresh()
        return [type(event) for event in world.recorder.events], result, late_calls


@pytest.mark.slow
@pytest.mark.parametrize("passes", range(40))
async def test_nothing_starts_after_a_pause_at_any_moment(passes, autojump_clock):
    for _ in range(20):  # Within one pass, Trio runs its tasks in a random order.
        events, result, late_calls = await pause_during_refresh(passes)
        assert late_calls == []
        assert Refreshed not in events[events.index(Paused) :]
        assert (result is not None) == (Refreshed in events), "a finished round keeps its result"


@pytest.mark.parametrize("call", ["refresh", "pause"])
async def test_cancelled_call_is_harmless(call, autojump_clock):
    async with open_connected(A) as world:
        world.transport.peer(A).delay = 1

        async def call_during_a_dial():
            world.transport.lose(A)
            await settle()
            await getattr(world.barnacle, call)()

        async def assert_working():
            assert (await world.barnacle.refresh()).nodes == {A}
            assert world.barnacle.status().state == "running"

        assert await cancel_at_every_checkpoint(call_during_a_dial, assert_working) > 0


@pytest.mark.parametrize(
    ("state", "call"), [("running", "pause"), ("paused", "resume"), ("paused", "refresh")]
)
async def test_call_in_a_cancelled_scope_has_no_effect(state, call, autojump_clock):
    async with open_connected(A) as world:
        if state == "paused":
            await world.barnacle.pause()
        with trio.CancelScope(deadline=-math.inf) as scope:
            await getattr(world.barnacle, call)()
        assert scope.cancelled_caught
        assert world.barnacle.status().state == state


CALLS = {
    "refresh": lambda barnacle: barnacle.refresh(),
    "wait_for_nodes": lambda barnacle: barnacle.wait_for_nodes(7),
    "held_for": lambda barnacle: barnacle.wait_for_nodes(1, held_for=1000),
    "pause": lambda barnacle: barnacle.pause(),
    "resume": lambda barnacle: barnacle.resume(),
    "drain": lambda barnacle: barnacle.drain(),
}


async def assert_closed(call, barnacle):
    with pytest.raises(trio.ClosedResourceError, match="the barnacle"):
        await CALLS[call](barnacle)


async def test_shutdown_ends_all_calls(autojump_clock):
    async with open_connected(A, strategy=ScriptedStrategy([A], HANG)) as world:
        async with trio.open_nursery() as nursery:
            for call in ("refresh", "wait_for_nodes", "held_for"):
                nursery.start_soon(assert_closed, call, world.barnacle)
            await trio.sleep(1)
            await world.barnacle.shutdown()
        assert trio.current_time() == 1
        count = world.strategy.count
        await trio.sleep(100)
        assert world.strategy.count == count
        assert world.transport.connected == world.barnacle.nodes.value == {A}
        assert world.transport._callbacks == []
        assert world.barnacle.status().state == "closed"
    await world.barnacle.shutdown()
    for call in CALLS:
        await assert_closed(call, world.barnacle)
        with trio.CancelScope(deadline=-math.inf):  # As in Trio, a cancellation comes first.
            await CALLS[call](world.barnacle)
    with pytest.raises(trio.ClosedResourceError), world.barnacle.open_listener():
        pass


async def test_shutdown_closes_immediately_and_waits_for_cleanup(autojump_clock):
    async with open_world(strategy=ScriptedStrategy(clean_up_in(3))) as world:
        await trio.sleep(1)
        await world.barnacle.shutdown()
        assert trio.current_time() == 4
    assert [event.at for event in world.recorder.of(ShutDown)] == [1]


@pytest.mark.parametrize("crashes", [False, True])
async def test_shutdown_event_on_every_exit(crashes, autojump_clock):
    with suppress(ZeroDivisionError, BarnacleCrashed):
        async with open_connected(A, restart_policy=NO_RESTARTS) as world:
            if crashes:
                world.strategy.answer = ValueError("bug")
                await trio.sleep_forever()
            raise ZeroDivisionError
    assert isinstance(world.recorder.events[-1], ShutDown)
    assert len(world.recorder.of(ShutDown)) == 1
    world.recorder.send.close()
    with pytest.raises(trio.EndOfChannel):  # the clone was closed too
        await world.recorder.wait_for(Restarted)


@pytest.mark.parametrize(
    "bad_result",
    [
        ValueError("a bug"),
        lambda _local: None,
        lambda _local: "a@h",
        ExceptionGroup("bugs", [OSError("expected"), KeyError("not")]),
    ],
    ids=["raises", "None", "str", "group"],
)
async def test_strategy_bug_restarts_poller(bad_result, autojump_clock):
    async with open_connected(A, B, prune_after=0) as world:
        world.strategy.answer = bad_result
        await world.recorder.wait_for(Restarted)
        await trio.sleep(100)
        assert world.barnacle.nodes.value == {A, B}
        assert world.barnacle.status().restarts > 10
        assert isinstance(world.barnacle.status().last_error, Exception)
        world.transport.lose(A)
        await world.barnacle.wait_for_nodes(2)
        assert trio.current_time() < 107, "the last successful result is still used"
        with pytest.raises(DiscoveryError, match="crashed") as caught:
            await world.barnacle.refresh()
        assert caught.value.__cause__ is world.barnacle.status().last_error
        world.strategy.answer = [A, B]
        assert (await world.barnacle.refresh()).nodes == {A, B}


async def test_restart_backoff(autojump_clock):
    async with open_world(strategy=ScriptedStrategy(ValueError("bug")), poll_interval=3) as world:
        await trio.sleep(11)
        asked = world.strategy.asked
        assert asked == pytest.approx([0.0, 0.1, 0.3, 0.7, 1.5, 3.1, 6.3])
        world.strategy.answer = []
        await world.recorder.wait_for(Refreshed)
        world.strategy.answer = ValueError("bug")
        count = len(asked)
        await trio.sleep(3.5)
        assert asked[count + 1] - asked[count] == pytest.approx(0.1)


@pytest.mark.parametrize("outcome", [OSError("closed"), KeyError("bug"), None])
async def test_cancelled_round_sends_no_event(outcome, autojump_clock):
    async def strategy(_local):
        with suppress(trio.Cancelled):  # noqa: ASYNC102 - a careless strategy
            await trio.sleep_forever()
        if outcome is not None:
            raise outcome
        return []

    async with open_world(strategy=strategy) as world:
        await trio.sleep(1)
        await world.barnacle.pause()
    assert [type(event) for event in world.recorder.events] == [Paused, ShutDown]


async def test_round_that_is_cancelled_while_it_prunes_sends_no_result(autojump_clock):
    async def disconnect(_name):
        with suppress(trio.Cancelled):
            await trio.sleep_forever()

    transport = custom_transport(FakeTransport(reachable=[A, B]), disconnect=disconnect)
    async with open_connected(A, B, transport=transport, prune_after=0, dial_timeout=60) as world:
        world.strategy.answer = [A]
        await trio.sleep(20)
        world.recorder.clear()
        await world.barnacle.pause()
    assert [type(event) for event in world.recorder.events] == [Paused, ShutDown]


def test_status_after_trio_has_ended():
    async def main():
        async with open_connected(A) as world:
            return world.barnacle

    status = trio.run(main).status()
    assert (status.state, status.peers[A].state) == ("closed", "connected")


async def test_traceback_is_logged_once(autojump_clock, caplog):
    caplog.set_level(logging.WARNING)
    async with open_world(strategy=ScriptedStrategy(ValueError("bug"))) as world:
        await trio.sleep(100)
        world.strategy.answer = KeyError("another")
        await trio.sleep(100)
    assert [record.exc_info[0] for record in caplog.records] == [ValueError, KeyError]


async def test_log_says_what_follows_each_crash(autojump_clock, caplog):
    caplog.set_level(logging.DEBUG, "barnacle_trio")
    strategy = ScriptedStrategy(ValueError(), ValueError(), KeyError())
    with pytest.raises(BarnacleCrashed):
        async with open_world(strategy=strategy, restart_policy=RestartPolicy(max_restarts=2)):
            await trio.sleep(10)
    first, repeated, last = (record for record in caplog.records if "crashed" in record.message)
    assert [first.levelname, repeated.levelname, last.levelname] == ["ERROR", "DEBUG", "ERROR"]
    assert "retrying" in first.message
    assert "giving up" in last.message


async def test_too_many_crashes_end_the_block(autojump_clock):
    strategy = ScriptedStrategy(*[bug := ValueError("bug"), [A]] * 10)
    policy = RestartPolicy(max_restarts=3, within=60)
    with pytest.raises(BarnacleCrashed, match="more than 3 crashes within 60 s") as caught:
        async with open_world(strategy=strategy, restart_policy=policy):
            await trio.sleep(1000)
    assert caught.value.__cause__ is bug
    assert strategy.count == 7


async def test_crash_includes_body_error(autojump_clock):
    async def run():
        strategy = ScriptedStrategy(ValueError("bug"))
        async with open_world(strategy=strategy, restart_policy=NO_RESTARTS):
            try:
                await trio.sleep_forever()
            finally:
                raise KeyError("the body's own")

    with pytest.raises(BarnacleCrashed) as caught:
        await run()
    cause = caught.value.__cause__
    assert isinstance(cause, ExceptionGroup)
    assert [type(error) for error in cause.exceptions] == [BarnacleCrashed, KeyError]
