"""Tests of which exceptions crash a round, and of what follows a crash."""

import sys

import pytest
import trio

from barnacle_trio import (
    BarnacleCrashed,
    RestartPolicy,
    barnacle_child,
    epmd,
    fallback,
    merge,
    open_barnacle,
    run_once,
    supervise,
)
from barnacle_trio.testing import FakeTransport, ScriptedStrategy
from tests.support.barnacles import A, open_world


@pytest.mark.parametrize("combine", [fallback, merge])
@pytest.mark.parametrize(
    "error",
    [
        trio.BrokenResourceError("connection reset"),
        trio.ClosedResourceError(),
        trio.EndOfChannel(),
        ExceptionGroup("both", [trio.BrokenResourceError(), OSError()]),
    ],
    ids=lambda error: type(error).__name__,
)
async def test_network_error_is_not_a_crash(combine, error, autojump_clock):
    async with open_world(A, strategy=combine(ScriptedStrategy(error), epmd([A]))) as world:
        assert (await world.barnacle.refresh()).nodes == {A}
        assert world.barnacle.status().restarts == 0


async def crash_for_ten_minutes(policy):
    async with open_world(strategy=ScriptedStrategy(KeyError()), restart_policy=policy):
        await trio.sleep(600)


@pytest.mark.parametrize("limit", [6, 10])
async def test_delays_do_not_put_the_limit_out_of_reach(limit, autojump_clock):
    with pytest.raises(BarnacleCrashed):
        await crash_for_ten_minutes(RestartPolicy(max_restarts=limit))


@pytest.mark.parametrize("poll_interval", [1, 60])
async def test_restart_delay_does_not_depend_on_poll_interval(poll_interval, autojump_clock):
    strategy = ScriptedStrategy(KeyError())
    async with open_world(strategy=strategy, poll_interval=poll_interval):
        await trio.sleep(20)
    assert strategy.asked == pytest.approx([0, 0.1, 0.3, 0.7, 1.5, 3.1, 6.3, 11.3, 16.3])


async def test_cleanup_error_is_not_a_crash(autojump_clock, caplog):
    async def strategy(_local):
        try:
            await trio.sleep_forever()
        finally:
            raise KeyError("in the cleanup")

    async with open_world(strategy=strategy, restart_policy=RestartPolicy(max_restarts=0)) as world:
        await trio.sleep(1)
        await world.barnacle.pause()
        assert world.barnacle.status().restarts == 0
    assert "in the cleanup" in caplog.text


async def in_block(strategy, transport):
    async with open_barnacle(strategy, transport):
        await trio.sleep_forever()


async def as_child(strategy, transport):
    await supervise(barnacle_child(strategy, transport))


@pytest.mark.parametrize("run", [in_block, as_child, run_once])
@pytest.mark.parametrize("wrap", [lambda strategy: strategy, merge], ids=["alone", "merged"])
async def test_exit_in_strategy_is_not_wrapped(run, wrap):
    with pytest.raises(SystemExit) as caught:
        await run(wrap(lambda _local: sys.exit(3)), FakeTransport())
    assert caught.value.code == 3
