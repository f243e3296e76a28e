"""Tests of strategies' background services, and of user code whose cleanup fails."""

import logging

import pytest
import trio
import trio.lowlevel

from barnacle_trio import ChildSpec, custom_transport, merge, open_barnacle, run_once, supervise
from barnacle_trio._base.errors import BarnacleCrashed
from barnacle_trio._core.supervision.restarts import RestartPolicy
from barnacle_trio.testing import FakeTransport, ScriptedStrategy
from tests.support.barnacles import A, B, open_connected, open_world


class ServiceStrategy(ScriptedStrategy):
    def __init__(self, *answers, start_after=0.0, error=None):
        super().__init__(*answers)
        self.start_after = start_after
        self.error = error
        self.changed = None
        self.fail = trio.Event()
        self.starts = []
        self.running = 0

    async def serve(self, local, *, changed, task_status=trio.TASK_STATUS_IGNORED):
        self.starts.append(trio.current_time())
        await trio.sleep(self.start_after)
        self.changed = changed
        task_status.started()
        self.running += 1
        try:
            await self.fail.wait()
            self.fail = trio.Event()
            if self.error is not None:
                raise self.error
        finally:
            self.running -= 1


@pytest.mark.parametrize(("start_after", "asked"), [(3, 3.0), (1000, 4.0)])
async def test_first_round_waits_for_service(start_after, asked, autojump_clock):
    strategy = ServiceStrategy([A], start_after=start_after)
    async with open_world(A, strategy=strategy, discovery_timeout=4) as world:
        assert trio.current_time() == 0, "entering does not wait for it"
        await world.barnacle.wait_for_nodes(1)
        assert strategy.asked == [asked]
        strategy.start_after = 0
        await trio.sleep(10)
        assert strategy.running == 1
    assert strategy.running == 0


async def test_service_that_starts_too_slowly_is_logged(autojump_clock, caplog):
    async with open_world(A, strategy=ServiceStrategy([A], start_after=1000), discovery_timeout=4):
        await trio.sleep(5)
    [message] = caplog.messages
    assert "did not start within 4 s" in message


@pytest.mark.parametrize("is_wrapped", [False, True])
async def test_service_may_return_before_it_has_started(is_wrapped, autojump_clock, caplog):
    class NothingToWatch(ScriptedStrategy):
        async def serve(self, local, *, changed, task_status):
            starts.append(trio.current_time())

    starts = []
    strategy = merge(NothingToWatch([A])) if is_wrapped else NothingToWatch([A])
    async with open_connected(A, strategy=strategy):
        await trio.sleep(60)
    assert starts == [0]
    assert caplog.messages == []


async def test_started_takes_its_value_by_keyword(autojump_clock, caplog):
    class Served(ScriptedStrategy):
        async def serve(self, local, *, changed, task_status):
            task_status.started(value=None)
            await trio.sleep_forever()

    async with open_connected(A, strategy=Served([A])):
        assert "crashed" not in caplog.text


async def test_change_triggers_a_round(autojump_clock):
    strategy = ServiceStrategy([A])
    async with open_connected(A, strategy=strategy, poll_interval=60) as world:
        await trio.sleep(30)
        world.transport.come_back(B)
        strategy.answer = [A, B]
        strategy.changed()
        await world.barnacle.wait_for_nodes(2)
        assert trio.current_time() == 30
        asked = strategy.count
        for _ in range(1000):
            await trio.sleep(0.01)
            strategy.changed()
        assert strategy.count - asked <= 105, "rounds are rate-limited"


async def test_change_during_round_is_not_lost(autojump_clock):
    async def slow(_local):
        await trio.sleep(2)
        return [A]

    strategy = ServiceStrategy(slow)
    async with open_world(A, B, strategy=strategy, poll_interval=60) as world:
        await trio.sleep(1)
        strategy.changed()
        strategy.answer = [A, B]
        await world.barnacle.wait_for_nodes(2)
        assert trio.current_time() == 2


async def test_service_survives_a_pause(autojump_clock):
    strategy = ServiceStrategy([A])
    async with open_connected(A, strategy=strategy) as world:
        await world.barnacle.pause()
        await trio.sleep(100)
        assert strategy.running == 1
        count = strategy.count
        strategy.changed()
        await trio.sleep(100)
        assert strategy.count == count
        await world.barnacle.resume()
        await trio.sleep(1)
        assert strategy.starts == [0.0]


@pytest.mark.parametrize(("error", "starts"), [(OSError("the socket broke"), 4), (None, 1)])
async def test_crashed_service_is_restarted(error, starts, autojump_clock, caplog):
    caplog.set_level(logging.WARNING)
    strategy = ServiceStrategy([A], error=error)
    async with open_connected(A, strategy=strategy, poll_interval=60) as world:
        for _ in range(3):
            strategy.fail.set()
            await trio.sleep(10)
        assert strategy.running == (error is not None)
        assert len(strategy.starts) == strategy.count == starts, "a round after each start"
        assert world.barnacle.status().restarts == 0
        assert world.barnacle.status().state == "running"
    assert len(caplog.records) == (error is not None)


@pytest.mark.parametrize(
    ("error", "is_bug"), [(OSError("the socket broke"), False), (KeyError(), True)]
)
async def test_repeated_crash_of_a_service_is_logged_briefly(error, is_bug, autojump_clock, caplog):
    caplog.set_level(logging.DEBUG, "barnacle_trio.strategies")
    strategy = ServiceStrategy([A], error=error)
    async with open_connected(A, strategy=strategy, poll_interval=60):
        for seconds in (10, 700, 1):
            strategy.fail.set()
            await trio.sleep(seconds)

    logged = [(record.levelname, bool(record.exc_info)) for record in caplog.records]
    assert logged == [("WARNING", is_bug), ("DEBUG", False), ("WARNING", is_bug)]
    assert "1 more like it" in caplog.messages[-1]


async def test_service_restart_limit(autojump_clock, nursery):
    async def crash_every_ten_seconds():
        while True:
            await trio.sleep(10)
            strategy.fail.set()

    strategy = ServiceStrategy([A], error=ValueError("bug"))
    nursery.start_soon(crash_every_ten_seconds)
    policy = RestartPolicy(max_restarts=3, within=60)
    with pytest.raises(BarnacleCrashed, match="service") as caught:
        async with open_world(strategy=strategy, restart_policy=policy):
            await trio.sleep(1000)
    assert caught.value.__cause__ is strategy.error
    assert strategy.starts == pytest.approx([0, 10.1, 20.1, 30.1])


async def test_run_once_runs_the_service(autojump_clock):
    strategy = ServiceStrategy([A], start_after=1)
    result = await run_once(strategy, FakeTransport(reachable=[A]))
    assert result.nodes == {A}
    assert strategy.asked == [1.0]
    assert strategy.running == 0


# -- User code that has its own nursery and fails while it is being cancelled ----------------------


async def fail_when_cancelled(*_args):
    """On cancellation, raise a group of `trio.Cancelled` and a task's cleanup error."""

    async def clean_up_badly():
        try:
            await trio.sleep_forever()
        finally:
            raise OSError("the clean-up failed")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(clean_up_badly)
        await trio.sleep_forever()


class FailingService(ScriptedStrategy):
    async def serve(self, local, *, changed, task_status=trio.TASK_STATUS_IGNORED):
        task_status.started()
        await fail_when_cancelled()


class FailingLeave(ScriptedStrategy):
    leave = fail_when_cancelled


def make_transport(**functions):
    return custom_transport(FakeTransport(reachable=[A]), **functions)


SCENARIOS = {
    "strategy": lambda: (fail_when_cancelled, make_transport()),
    "service": lambda: (FailingService([A]), make_transport()),
    "dial": lambda: (ScriptedStrategy([A]), make_transport(connect=fail_when_cancelled)),
    "listing": lambda: (ScriptedStrategy([A]), make_transport(list_nodes=fail_when_cancelled)),
}
LONG_TIMEOUTS = {"discovery_timeout": 1000, "dial_timeout": 1000}


async def pause(barnacle):
    await barnacle.pause()
    await trio.sleep(10)
    assert barnacle.status().state == "paused"
    await barnacle.resume()
    await trio.sleep(10)
    assert barnacle.status().state == "running"


@pytest.mark.parametrize("world", SCENARIOS)
@pytest.mark.parametrize(
    "leave",
    [pause, lambda barnacle: barnacle.drain(grace=1), lambda barnacle: barnacle.resume()],
    ids=["pause", "drain", "nothing"],
)
async def test_cleanup_error_is_only_logged(world, leave, autojump_clock, caplog):
    caplog.set_level(logging.WARNING)
    async with open_barnacle(*SCENARIOS[world](), **LONG_TIMEOUTS) as barnacle:
        await trio.sleep(1)
        await leave(barnacle)
    assert barnacle.status().restarts == 0
    assert "the clean-up failed" in caplog.text, "the error is logged"


@pytest.mark.parametrize("world", SCENARIOS)
async def test_cleanup_error_keeps_body_error(world, autojump_clock):
    with pytest.raises(KeyError, match="mine"):  # noqa: PT012
        async with open_barnacle(*SCENARIOS[world](), **LONG_TIMEOUTS):
            await trio.sleep(1)
            raise KeyError("mine")


async def test_cleanup_error_in_leave(autojump_clock, caplog):
    async with open_connected(A, strategy=FailingLeave([A])) as world:
        await world.barnacle.drain(grace=1)
    assert "the clean-up failed" in caplog.text
    assert "leave() timed out" in caplog.text


async def test_cleanup_error_in_disconnect(autojump_clock):
    transport = make_transport(disconnect=fail_when_cancelled)
    strategy = ScriptedStrategy([A])
    async with open_barnacle(strategy, transport, prune_after=0, max_prune=1.0) as barnacle:
        await barnacle.wait_for_nodes(1)
        strategy.answer = ["b@10.0.0.9"]
        await trio.sleep(100)
        assert barnacle.nodes.value == {A}
        assert barnacle.status().restarts == 0


async def test_cleanup_error_in_supervisor(autojump_clock, caplog):
    async def crash(task_status):
        task_status.started()
        await trio.sleep(1)
        raise ValueError("a bug")

    async def sibling(task_status):
        task_status.started()
        await fail_when_cancelled()

    children = ChildSpec("crash", crash), ChildSpec("sibling", sibling)
    with pytest.raises(BarnacleCrashed, match="crash ended more than"):
        await supervise(*children, restart_policy=RestartPolicy(max_restarts=0))
    assert "the clean-up failed" in caplog.text
