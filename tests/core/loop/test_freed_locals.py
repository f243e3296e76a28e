"""A restart frees the local variables of the run that crashed, as a plain loop does."""

from contextlib import suppress
from functools import partial
from traceback import walk_tb

import pytest
import trio

from barnacle_trio import (
    BarnacleCrashed,
    ChildSpec,
    RestartPolicy,
    epmd,
    open_barnacle,
    open_node,
    supervise,
)
from barnacle_trio.testing import FakeTransport
from tests.support.barnacles import A
from tests.support.beam import COOKIE, unique
from tests.support.lifetimes import Resource, tracking_resources

NO_RESTARTS = RestartPolicy(max_restarts=0)
TWO_RESTARTS = RestartPolicy(max_restarts=2, within=60)


@pytest.fixture
def resources():
    with tracking_resources() as resources:
        yield resources


async def crash(resources, *, task_status=trio.TASK_STATUS_IGNORED):
    _resource = resources.create()
    task_status.started()
    await trio.sleep(1)
    raise ValueError("one bad input")


async def supervise_until_it_gives_up(child):
    with suppress(BarnacleCrashed):
        await supervise(child, restart_policy=TWO_RESTARTS)


async def test_child_is_freed_before_its_restart(resources, autojump_clock):
    await supervise_until_it_gives_up(ChildSpec("child", partial(crash, resources)))
    assert resources.alive_at_creation == [0, 0, 0]


async def test_child_is_freed_during_the_restart_delay(resources, autojump_clock, nursery):
    child = ChildSpec("child", partial(crash, resources))
    await nursery.start(partial(supervise, child, restart_policy=RestartPolicy()))
    await trio.sleep(1.05)
    assert resources.alive_at_creation == [0]
    assert resources.alive == 0


async def test_child_that_crashes_before_it_is_ready_is_freed(resources, autojump_clock):
    async def child(*, task_status):
        if not resources.alive_at_creation:  # Only a child that has started once is restarted.
            task_status.started()
        await crash(resources)

    await supervise_until_it_gives_up(ChildSpec("child", child))
    assert resources.alive_at_creation == [0, 0, 0]


async def test_child_and_its_crashed_on_start_are_freed(resources, autojump_clock):
    async def child(*, task_status):
        _resource = resources.create()
        task_status.started()
        await trio.sleep_forever()

    spec = ChildSpec("child", child, on_start=lambda _value: crash(resources))
    await supervise_until_it_gives_up(spec)
    assert resources.alive_at_creation == [0, 1, 0, 1, 0, 1]


async def test_temporary_child_is_freed(resources, autojump_clock):
    await supervise(ChildSpec("child", partial(crash, resources), restart="temporary"))
    assert resources.alive_at_creation == [0]
    assert resources.alive == 0


async def test_child_of_a_nested_supervisor_is_freed(resources, autojump_clock):
    child = ChildSpec("child", partial(crash, resources))
    inner = ChildSpec("inner", partial(supervise, child, restart_policy=NO_RESTARTS))
    await supervise_until_it_gives_up(inner)
    assert resources.alive_at_creation == [0, 0, 0]


@pytest.mark.parametrize(
    "open_block",
    [
        pytest.param(lambda: open_barnacle(epmd([A]), FakeTransport()), id="barnacle"),
        pytest.param(
            lambda: open_node(unique("py"), cookie=COOKIE), id="node", marks=pytest.mark.real_time
        ),
    ],
)
async def test_child_that_crashes_inside_a_block_is_freed(resources, open_block):
    async def child(*, task_status):
        _resource = resources.create()
        async with open_block():
            task_status.started()
            raise ValueError("one bad input")

    await supervise_until_it_gives_up(ChildSpec("child", child))
    assert resources.alive_at_creation == [0, 0, 0]


async def test_last_crash_keeps_its_variables_until_it_is_handled(resources, autojump_clock):
    """Debuggers and error trackers read the variables."""

    def crashed_resource(error):
        *_, (frame, _line) = walk_tb(error.__traceback__)
        return frame.f_locals["_resource"]

    try:
        await supervise(ChildSpec("child", partial(crash, resources)), restart_policy=NO_RESTARTS)
    except BarnacleCrashed as error:
        cause = error.__cause__

    assert isinstance(crashed_resource(cause), Resource)
    del cause
    assert resources.alive == 0


async def test_service_of_a_strategy_is_freed_before_its_restart(resources, autojump_clock):
    class Strategy:
        async def __call__(self, local):
            return []

        async def serve(self, local, *, changed, task_status):
            await crash(resources, task_status=task_status)

    async with open_barnacle(Strategy(), FakeTransport()):
        await trio.sleep(3)
    assert resources.alive_at_creation == [0, 0, 0]


async def test_crashed_round_is_freed_after_a_later_round(resources, autojump_clock):
    async def strategy(local):
        if not resources.alive_at_creation:
            await crash(resources)
        return []

    async with open_barnacle(strategy, FakeTransport()) as barnacle:
        await trio.sleep(60)
        assert barnacle.status().restarts == 1
        assert resources.alive == 0
