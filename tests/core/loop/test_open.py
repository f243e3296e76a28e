"""Tests of the functions that run a barnacle: their validation, results and errors."""

import math
import subprocess
import sys
from functools import partial

import pytest
import trio

from barnacle_trio import barnacle_child, local_epmd, merge, open_barnacle, run_once, serve_barnacle
from barnacle_trio._base.errors import ConfigurationError, DiscoveryError
from barnacle_trio.testing import FakeTransport, ScriptedStrategy, open_memory_nodes
from tests.support.barnacles import A, B, C, settle
from tests.support.checkpoints import cancel_at_every_checkpoint
from tests.support.ports import free_port


def serve(strategy, transport, **options):
    trio.run(partial(serve_barnacle, strategy, transport, **options))


@pytest.mark.parametrize(
    ("option", "values"),
    [
        ("poll_interval", [0, -1, math.nan, math.inf, "5", True]),
        ("discovery_timeout", [0]),
        ("dial_timeout", [0, None]),
        ("prune", ["everybody", None]),
        ("prune_after", [-1]),
        ("max_prune", [-0.1, 1.1, math.nan, "0.5", True]),
        ("max_dials", [0, 1.5, True]),
        ("name", ["", 7]),
        ("registered_name", ["", "mine"]),  # A fake transport cannot serve a process.
    ],
)
def test_invalid_option(option, values):
    strategy = ScriptedStrategy()
    for value in values:
        for function in (open_barnacle, barnacle_child, serve):
            with pytest.raises(ConfigurationError, match=option):
                function(strategy, FakeTransport(), **{option: value})
    assert strategy.count == 0


def test_invalid_restart_policy():
    with pytest.raises(ConfigurationError, match="restart_policy must be a RestartPolicy"):
        serve(ScriptedStrategy(), FakeTransport(), restart_policy=3)


async def test_boundary_values_are_allowed(autojump_clock):
    for options in (
        {"prune_after": 0, "max_prune": 0, "max_dials": 1, "poll_interval": 0.001},
        {"prune_after": math.inf, "max_prune": 1, "dial_timeout": math.inf},
        {"discovery_timeout": math.inf},
    ):
        async with open_barnacle(ScriptedStrategy([A]), FakeTransport(), **options):
            await trio.sleep(0.01)


async def empty_strategy(_local):
    await trio.lowlevel.checkpoint()
    return []


async def generator(_local):
    await trio.lowlevel.checkpoint()
    yield A


@pytest.mark.parametrize(
    ("make_strategy", "advice"),
    [
        (lambda: ScriptedStrategy, "the class ScriptedStrategy: pass an instance"),
        (lambda: [A], r"use epmd\(\[...\]\)"),
        (lambda: [empty_strategy, local_epmd()], r"merge\(\*strategies\)"),
        (lambda: merge([empty_strategy, local_epmd()]), "unpack"),
        (lambda: A, "async function that takes the local node's name"),
        (lambda: None, "async function that takes the local node's name"),
        (lambda: generator, "async generator"),
        (lambda: empty_strategy(A), "without calling it"),
        (lambda: local_epmd, "call it first"),
        (lambda: lambda: None, "call it first"),
        (lambda: lambda: [A], "add the parameter"),
    ],
    ids=[
        "class",
        "list",
        "strategies",
        "merged_list",
        "str",
        "None",
        "generator",
        "coroutine",
        "function",
        "no_argument",
        "fix",
    ],
)
def test_invalid_strategy(make_strategy, advice):
    with pytest.raises(ConfigurationError, match=advice):
        open_barnacle(make_strategy(), FakeTransport())


async def test_invalid_transport():
    nameless = FakeTransport()
    nameless.name = "no name"
    for transport, advice in (
        (object(), "lacks name, connect"),
        (open_memory_nodes(A), "enter it first"),
        (nameless, "no '@'"),
    ):
        with pytest.raises(ConfigurationError, match=advice):
            open_barnacle(empty_strategy, transport)
        with pytest.raises(ConfigurationError, match=advice):
            await run_once(empty_strategy, transport)


@pytest.mark.parametrize(
    "error",
    [ZeroDivisionError(), ExceptionGroup("own", [KeyError()]), KeyboardInterrupt(), SystemExit(3)],
    ids=lambda error: type(error).__name__,
)
async def test_body_error_is_not_wrapped(error, autojump_clock):
    async def fail():
        async with open_barnacle(ScriptedStrategy([A]), FakeTransport()):
            await trio.sleep(1)
            raise error

    with pytest.raises(type(error)) as caught:
        await fail()
    assert caught.value is error


async def test_keyboard_interrupt_in_strategy(autojump_clock):
    with pytest.RaisesGroup(KeyboardInterrupt, flatten_subgroups=True):
        async with open_barnacle(ScriptedStrategy(KeyboardInterrupt()), FakeTransport()):
            await trio.sleep_forever()


@pytest.mark.parametrize("once", [False, True], ids=["open_barnacle", "run_once"])
async def test_cancellation_leaks_nothing(once, autojump_clock):
    transport = FakeTransport(reachable=[A])
    strategy = ScriptedStrategy([A, B])

    async def run():
        if once:
            await run_once(strategy, transport)
            return
        async with open_barnacle(strategy, transport) as barnacle:
            await barnacle.wait_for_nodes(1)
            await barnacle.refresh()

    async def assert_cleaned_up():
        await settle()
        assert transport._callbacks == []
        assert transport._dialling == 0
        for name in transport.connected:
            transport.lose(name)

    assert await cancel_at_every_checkpoint(run, assert_cleaned_up) > 1


async def test_run_once_connects_and_returns(autojump_clock, caplog):
    transport = FakeTransport(reachable=[A])
    transport.dial_in(C)
    result = await run_once(ScriptedStrategy([A, B]), transport)
    assert result.nodes == result.connected == {A}
    assert set(result.failed) == {B}
    assert transport.connected == {A, C}
    assert caplog.messages == [f"[run_once] cannot connect to {B}: it is not reachable"]


async def test_run_once_does_not_preempt(autojump_clock):
    """A single round cannot repeat a dial, so it must not preempt one."""
    names = [f"slow{n}@10.0.0.1" for n in range(100)]
    transport = FakeTransport(reachable=names)
    for name in names:
        transport.peer(name).delay = 3.0
    result = await run_once(ScriptedStrategy(names), transport)
    assert result.nodes == set(names)
    assert not result.failed
    assert len(transport.dials) == len(names)


async def test_run_once_prunes_immediately(autojump_clock):
    transport = FakeTransport(reachable=[A])
    transport.dial_in(A)
    transport.dial_in(B)
    transport.dial_in(C, hidden=True)
    result = await run_once(ScriptedStrategy([A]), transport, prune="all")
    assert result.disconnected == {B}
    assert transport.connected == {A, C}
    result = await run_once(ScriptedStrategy([]), transport, prune="all")
    assert result.disconnected == frozenset(), "an empty result prunes nothing"


@pytest.mark.parametrize(
    ("error", "error_type"), [(OSError("no route"), DiscoveryError), (KeyError("bug"), KeyError)]
)
async def test_run_once_error_is_not_wrapped(error, error_type, autojump_clock):
    with pytest.raises(error_type):
        await run_once(ScriptedStrategy(error), FakeTransport())


# -- Ctrl-C inside a task of the library, which is common during startup --------- ----------------

PROGRAM = """
import signal, sys, trio
from barnacle_trio import open_barnacle, open_node
from barnacle_trio.epmd import FixedPort

async def press_ctrl_c(_local):
    signal.raise_signal(signal.SIGINT)

class Mapper(FixedPort):
    async def serve_registration(self, *arguments, **options):
        await press_ctrl_c(self)

async def main(port, mapper=FixedPort):
    async with open_node("my_app@127.0.0.1", cookie="my_cookie", epmd=mapper(port)) as node:
        async with open_barnacle(press_ctrl_c, node) as barnacle:
            await barnacle.wait_for_nodes(1)
"""


@pytest.mark.parametrize("module", ["__main__", "barnacle_trio.inside"])
@pytest.mark.parametrize("mapper", ["FixedPort", "Mapper"])
def test_ctrl_c_in_any_task(module, mapper):
    program = {"__name__": module}  # The name makes it look like user or library code.
    exec(PROGRAM, program)  # noqa: S102
    with pytest.raises(KeyboardInterrupt):
        trio.run(program["main"], free_port(), program[mapper])


@pytest.mark.slow
def test_ctrl_c_traceback_shows_user_code():
    program = f"{PROGRAM}\ntrio.run(main, {free_port()})"
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert process.stderr.startswith("Traceback")
    assert process.stderr.endswith("KeyboardInterrupt\n")
    assert "Group" not in process.stderr
    assert "in press_ctrl_c" in process.stderr
    assert "poller.py" not in process.stderr


@pytest.mark.parametrize(
    "options",
    [
        {"prune_after": 5},
        {"registered_name": "barnacle"},
        {"listener": trio.open_memory_channel(1)[0]},
        {"lisener": None},
    ],
)
async def test_run_once_refuses_options_without_effect(options):
    [name] = options
    with pytest.raises(TypeError, match=f"unexpected keyword argument '{name}'"):
        await run_once(ScriptedStrategy([]), FakeTransport(), **options)


async def test_run_once_accepts_options_that_ask_for_nothing():
    options = {"listener": None, "registered_name": None}
    result = await run_once(ScriptedStrategy(["b@h"]), FakeTransport(reachable=["b@h"]), **options)
    assert result.nodes == {"b@h"}
