"""The state of each singleton in the status of its node."""

import asyncio
import copy
import json
import pickle  # noqa: TID251 - only the test's own pickles are loaded
from contextlib import asynccontextmanager
from dataclasses import dataclass
from enum import Enum
from functools import partial

import pytest
import trio

from barnacle_trio import Atom, ConfigurationError, aio, open_barnacle, open_node
from barnacle_trio._node.node import runtime_of
from barnacle_trio._status.render import render_text
from barnacle_trio.etf import EncodeError
from barnacle_trio.testing import HANG, MemoryNetwork, ScriptedStrategy
from tests.support.beam import COOKIE, unique
from tests.support.process import until

A, B, HUB = "a@memory", "b@memory", "hub@memory"
BOSS = Atom("boss")

RUNNING = ("running", None)
REGISTERING = ("waiting", "it is trying to get its name")


def states(node):
    """Return the state of each listed singleton, with its owner or its reason."""
    info = node.status().singletons
    return [(item.state, item.owner or item.reason) for item in info.listed] if info else []


async def echo(request):
    return request


async def run_job(node, name=BOSS, **options):
    await node.run_singleton(name, trio.sleep_forever, **options)


async def run_server(node, name=BOSS, **options):
    await node.serve_singleton(name, echo, **options)


@pytest.fixture(params=[run_job, run_server])
def singleton(request):
    return request.param


@pytest.fixture(params=[True, False], ids=["members", "guests"])
def member(request):
    return request.param


@asynccontextmanager
async def open_cluster(network, member):
    """Yield two nodes that are connected to each other and to a member, and a nursery."""
    async with (
        network.open_node(HUB, member=True),
        network.open_node(A, member=member) as a,
        network.open_node(B, member=member) as b,
        trio.open_nursery() as nursery,
    ):
        await a.connect(HUB)
        await b.connect(HUB)
        await a.connect(B)
        await trio.sleep(5)
        yield a, b, nursery
        nursery.cancel_scope.cancel()


async def start(nursery, function, *args):
    """Run a function in a task, give it a second, and return the task's cancel scope."""
    scope = trio.CancelScope()

    async def run():
        with scope:
            await function(*args)

    nursery.start_soon(run)
    await trio.sleep(1)
    return scope


class StateRecorder(trio.abc.Instrument):
    """Records the distinct states of a node's singletons, after every step of every task."""

    def __init__(self, node):
        self._candidates = runtime_of(node).cluster.singletons.candidates
        self.seen = set()

    def after_task_step(self, _task):
        if info := self._candidates.info():
            self.seen.update((item.state, item.owner or item.reason) for item in info.listed)


async def states_during(node, seconds):
    recorder = StateRecorder(node)
    trio.lowlevel.add_instrument(recorder)
    await trio.sleep(seconds)
    trio.lowlevel.remove_instrument(recorder)
    return recorder.seen


# -- The three states ------------------------------------------------------------------------------


async def test_standby_takes_over_after_cancellation(autojump_clock, network, member, singleton):
    async with open_cluster(network, member) as (a, b, nursery):
        owner = await start(nursery, singleton, a)
        await start(nursery, singleton, b)
        assert [item.name for item in b.status().singletons.listed] == ["boss"]
        assert (states(a), states(b)) == ([RUNNING], [("standby", A)])

        # A standby node tries to get the name every 10 s, which must not show.
        assert await states_during(b, 35) == {("standby", A)}

        owner.cancel()
        await trio.sleep(1)
        assert (states(a), states(b)) == ([], [RUNNING])
        assert "singletons" not in a.status().as_json()


async def test_winner_does_not_stand_by_for_itself(autojump_clock, network, member, singleton):
    async with open_cluster(network, member) as (a, _b, nursery):
        nursery.start_soon(singleton, a)
        assert await states_during(a, 1) == {REGISTERING, RUNNING}


async def test_server_stands_by_when_start_returns(autojump_clock, network, member):
    async with open_cluster(network, member) as (a, b, nursery):
        await nursery.start(a.serve_singleton, BOSS, echo)
        assert states(a) == [RUNNING]
        await nursery.start(b.serve_singleton, BOSS, echo)
        assert b.status().singletons.standby == 1


async def test_waiting_has_the_reason_of_the_log(
    autojump_clock, network, member, singleton, caplog
):
    async with network.open_node(A, member=member) as node, trio.open_nursery() as nursery:
        before = node.status().headline
        nursery.start_soon(partial(singleton, node, at_least=3))
        await trio.sleep(12)

        [(state, reason)] = states(node)
        assert state == "waiting"
        assert reason.startswith("it needs 3 members" if member else "no visible BEAM node")
        assert f" is waiting: {reason}\n" in caplog.text
        assert node.status().headline == before
        nursery.cancel_scope.cancel()


async def test_waiting_for_the_join(autojump_clock, network):
    async with (
        network.open_node(A, member=True) as node,
        open_barnacle(ScriptedStrategy(HANG), node),
        trio.open_nursery() as nursery,
    ):
        await start(nursery, run_job, node)
        assert states(node) == [("waiting", "this node is still joining the cluster")]
        await trio.sleep(11)
        assert states(node) == [
            ("waiting", "discovery has not answered yet, and no peer has connected")
        ]
        nursery.cancel_scope.cancel()


async def test_waiting_because_the_member_fails_to_register(autojump_clock, network, caplog):
    async with (
        network.open_node(HUB, member=True),
        network.open_node(A) as guest,
        trio.open_nursery() as nursery,
    ):
        await guest.connect(HUB)
        await start(nursery, run_job, guest, "x" * 2000)  # Only members limit a name's size.

        [(state, reason)] = await states_during(guest, 5)
        assert state == "waiting"
        assert reason.startswith("it cannot get its name: ")
        assert reason.removeprefix("it ")[:100] in caplog.text
        nursery.cancel_scope.cancel()


async def test_ordinary_process_has_the_name(autojump_clock, network, member, singleton):
    async with open_cluster(network, member) as (a, b, nursery):
        async with a.open_mailbox() as mailbox:
            assert await a.register_name(BOSS, mailbox)
            await start(nursery, singleton, b)
            # A guest's server only learns that its name was refused.
            owner = None if singleton is run_server and not member else A
            assert await states_during(b, 2) == {("standby", owner)}

        await trio.sleep(1)
        assert states(b) == [RUNNING]


async def test_two_calls_with_the_same_name(autojump_clock, network, member, singleton):
    async with open_cluster(network, member) as (a, _b, nursery):
        first = await start(nursery, singleton, a)
        await start(nursery, singleton, a)
        assert states(a) == [RUNNING, ("standby", A)]

        first.cancel()
        await trio.sleep(1)
        assert states(a) == [RUNNING]


# -- No state is stale -----------------------------------------------------------------------------


async def test_ended_calls_are_not_listed(autojump_clock, network):
    async def finish():
        return states(node)

    async def crash():
        raise KeyError("x")

    async with network.open_node(A, member=True) as node:
        assert await node.run_singleton(BOSS, finish) == [RUNNING]
        with pytest.raises(KeyError):
            await node.run_singleton(BOSS, crash)
        with pytest.raises(EncodeError):
            await node.run_singleton(object(), finish)
        with trio.move_on_after(1):
            await node.run_singleton(BOSS, finish, at_least=2)
        assert node.status().singletons is None


async def test_job_runs_until_its_cleanup_has_ended(autojump_clock, network):
    async def job():
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(5)

    async with (
        network.open_node(A, member=True) as a,
        network.open_node(B, member=True) as b,
        trio.open_nursery() as nursery,
    ):
        await a.connect(B)
        await start(nursery, partial(a.run_singleton, BOSS, job, at_least=2))
        await b.drain(0)
        await trio.sleep(1)
        assert states(a) == [RUNNING]

        await trio.sleep(5)
        [(state, reason)] = states(a)
        assert (state, reason[:18]) == ("waiting", "it needs 2 members")
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("leaving", [A, B], ids=["owner", "standby"])
async def test_drained_node_lists_nothing(autojump_clock, network, member, singleton, leaving):
    async with open_cluster(network, member) as (a, b, nursery):
        await start(nursery, singleton, a)
        await start(nursery, singleton, b)
        drained, other = (a, b) if leaving == A else (b, a)

        await drained.drain(1)
        assert states(drained) == []
        await trio.sleep(2)
        assert states(other) == [RUNNING]


async def test_lost_owner_is_not_shown(autojump_clock, network, member, singleton):
    """The standby node cannot take over yet, because a member does not answer."""
    async with open_cluster(network, member) as (a, b, nursery):
        owner = await start(nursery, singleton, a)
        await start(nursery, singleton, b)

        network.cut(B, HUB)
        owner.cancel()
        await trio.sleep(3)
        assert states(b) == [REGISTERING]


async def test_member_sees_the_loss_during_its_own_attempt(autojump_clock, network):
    async with open_cluster(network, member=True) as (a, b, nursery):
        owner = await start(nursery, run_job, a)
        await start(nursery, run_job, b)

        await trio.sleep(8)
        network.cut(B, HUB)
        await trio.sleep(2)  # The next attempt has begun, and waits for the hub.
        assert states(b) == [("standby", A)]

        owner.cancel()
        await trio.sleep(0.1)
        assert states(b) == [REGISTERING]


async def test_guest_forgets_a_disconnected_owner(autojump_clock, network):
    async with open_cluster(network, member=False) as (a, b, nursery):
        await start(nursery, run_job, a)
        await start(nursery, run_job, b)

        await b.disconnect(A)
        await trio.testing.wait_all_tasks_blocked()
        assert states(b) == [REGISTERING]


async def test_guest_stands_by_for_an_owner_that_it_cannot_reach(autojump_clock, network):
    async with (
        network.open_node(HUB, member=True),
        network.open_node(A, allow=[HUB]) as a,
        network.open_node(B) as b,
        trio.open_nursery() as nursery,
    ):
        await a.connect(HUB)
        await b.connect(HUB)
        await start(nursery, run_job, a)
        await start(nursery, run_job, b)
        await trio.sleep(2)
        assert await states_during(b, 20) == {("standby", A)}
        nursery.cancel_scope.cancel()


async def test_standby_without_quorum_is_waiting(autojump_clock, network):
    async with open_cluster(network, member=False) as (a, b, nursery):
        owner = await start(nursery, run_job, a)
        await start(nursery, run_job, b)

        await b.disconnect(HUB)
        [(state, reason)] = states(b)
        assert (state, reason[:20]) == ("waiting", "no visible BEAM node")

        await trio.sleep(20)
        owner.cancel()
        nursery.start_soon(b.connect, HUB)
        assert "standby" not in dict(await states_during(b, 5))


# -- Names and limits ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("größe", "größe"),
        ("", "''"),
        (Enum("Job", {"REPORTS": "reports"}, type=str).REPORTS, "reports"),
        (b"boss", "b'boss'"),
        ((Atom("shard"), 7), "(Atom('shard'), 7)"),
        ("a\nb\x1b[2J\u202e", r"a b\x1b[2J\u202e"),
        ("x" * 900, "x" * 100 + "..."),
        (b"x" * 900, "b'" + "x" * 98 + "..."),
    ],
    ids=["string", "empty", "enum", "bytes", "tuple", "controls", "long string", "long bytes"],
)
async def test_name_is_short_text(autojump_clock, network, name, text):
    async with network.open_node(A, member=True) as node, trio.open_nursery() as nursery:
        await start(nursery, run_job, node, name)
        status = node.status().as_json()
        assert status["singletons"] == {
            "waiting": 0,
            "running": 1,
            "standby": 0,
            "listed": [{"name": text, "state": "running", "owner": None, "reason": None}],
        }
        assert f"\nsingleton {text}: running here\n" in render_text(status)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("count", [150, pytest.param(10_000, marks=pytest.mark.slow)])
async def test_list_is_bounded(autojump_clock, network, count):
    async with network.open_node(A, member=True) as node, trio.open_nursery() as nursery:
        await start(nursery, run_job, node)
        for number in range(count):
            nursery.start_soon(partial(run_job, node, number, at_least=2))
        await trio.testing.wait_all_tasks_blocked()

        info = node.status().singletons
        assert (info.waiting, info.running, info.standby) == (count, 1, 0)
        assert [item.state for item in info.listed] == ["waiting"] * 100

        for all_peers, rows in ((False, 20), (True, 100)):
            text = render_text(node.status().as_json(), all_peers=all_peers)
            assert text.count("\nsingleton ") == rows + 1
            rest = count - rows
            assert f"singleton {rest + 1} more: {rest} waiting, 1 running here\n" in text
        nursery.cancel_scope.cancel()


async def test_singletons_do_not_crowd_out_peers(autojump_clock, network):
    missing = [f"missing{number}@memory" for number in range(10)]
    async with (
        network.open_node(A) as node,
        open_barnacle(ScriptedStrategy(missing), node),
        trio.open_nursery() as nursery,
    ):
        for number in range(100):
            nursery.start_soon(run_job, node, number)
        await trio.sleep(11)

        encoded = runtime_of(node).view.encoded(16_000)
        status = json.loads(encoded)
        assert len(encoded) <= 16_000
        assert len(status["peers"]) == 10
        assert 0 < len(status["singletons"]["listed"]) < status["singletons"]["waiting"] == 100
        nursery.cancel_scope.cancel()


async def test_status_can_be_copied_and_pickled(autojump_clock, network):
    async with network.open_node(A, member=True) as node, trio.open_nursery() as nursery:
        await start(nursery, run_job, node)
        status = node.status()
        nursery.cancel_scope.cancel()

    assert status.singletons.running == 1
    assert copy.deepcopy(status) == copy.copy(status) == status
    assert pickle.loads(pickle.dumps(status)) == status  # noqa: S301


@dataclass
class Reporter:
    token: str

    def send(self): ...


def report(token): ...


@pytest.mark.parametrize(
    ("job", "subject"),
    [
        (partial(report, "s3cret"), "report is not an async function"),
        (Reporter("s3cret").send, "Reporter.send is not an async function"),
        (Reporter("s3cret"), "an object of type Reporter cannot be called"),
    ],
    ids=["partial", "method", "object"],
)
async def test_error_for_a_wrong_job_shows_only_its_name(network, job, subject):
    async with network.open_node(A) as node:
        with pytest.raises(ConfigurationError, match=f"async function; {subject}") as caught:
            await node.run_singleton(BOSS, job)
    assert "s3cret" not in str(caught.value)


# -- On asyncio, and beside BEAM nodes -------------------------------------------------------------


def test_states_on_asyncio():
    async def wait_for(node, *expected):
        await aio.run(until, lambda: states(node) == [*expected])

    async def main():
        job = aio.in_asyncio(asyncio.Event().wait)
        async with MemoryNetwork().open_node(A, member=True) as node:
            first = asyncio.create_task(node.run_singleton(BOSS, job))
            await wait_for(node, RUNNING)
            second = asyncio.create_task(node.run_singleton(BOSS, job))
            server = asyncio.create_task(node.serve_singleton("echo", aio.in_asyncio(echo)))
            await wait_for(node, RUNNING, RUNNING, ("standby", A))

            for task in (first, second, server):
                task.cancel()
            await asyncio.wait([first, second, server])
            assert node.status().singletons is None

            with pytest.raises(ConfigurationError, match="; report is not an async function"):
                await node.run_singleton(BOSS, partial(report, "s3cret"))

    asyncio.run(main())


@pytest.mark.real_time
async def test_owner_on_a_beam_node(beam, member):
    async with (
        open_node(unique("py"), cookie=COOKIE, member=member) as node,
        trio.open_nursery() as nursery,
    ):
        register = "global:register_name(boss, spawn(timer, sleep, [infinity]))"
        assert await beam.eval(register) == "yes"
        await node.connect(beam.name)
        await until(lambda: node.whereis_name(BOSS))

        nursery.start_soon(run_job, node)
        await until(lambda: states(node) == [("standby", beam.name)])

        await beam.eval("exit(global:whereis_name(boss), kill)")
        await until(lambda: states(node) == [RUNNING])
        assert await beam.eval("node(global:whereis_name(boss))") == f"'{node.name}'"
        nursery.cancel_scope.cancel()
