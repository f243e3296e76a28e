"""How Python gen_servers crash, restart and end."""

import logging
from contextlib import AsyncExitStack
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Atom, Down, Pid, ProcessDown, ProcessExit, RestartPolicy
from barnacle_trio._beam.protocol import control
from barnacle_trio.testing import open_memory_nodes
from tests.support.gen_server_players import (
    KILLED,
    NOPROC,
    NORMAL,
    SHUTDOWN,
    ZERO_DIVISION,
    down,
    echo,
    serving,
)
from tests.support.memory_pairs import A, B


async def exit_signal(node, to, reason):
    """Deliver ``exit(Pid, Reason)`` as if a peer had sent it."""
    peer = next(iter(node.nodes.value), node.name)
    sender = Pid(node=Atom(peer), id=1, serial=0, creation=1)
    node._runtime.processes.handle(peer, control.Exit2(sender, to, reason))
    await wait_all_tasks_blocked()


async def divide(request):
    return 60 / request


def leave(reason):
    """Return a handler that ends its process."""

    async def handler(_request):
        raise ProcessExit(reason)

    return handler


async def test_crash_notifies_and_restarts(nodes, autojump_clock, caplog):
    a, b = nodes
    server = ("server", b.name)
    async with serving(b, divide) as pid, a.open_mailbox() as watcher, a.open_mailbox() as linked:
        ref = watcher.monitor(server)
        linked.link(pid)
        await wait_all_tasks_blocked()
        assert await down(a, pid, 0) == ZERO_DIVISION
        assert await watcher.receive() == Down(ref, server, ZERO_DIVISION)
        with pytest.raises(ProcessExit) as caught:
            await linked.receive()
        assert caught.value.reason == ZERO_DIVISION
        assert await down(a, pid, 1) is NOPROC
        await trio.sleep(0.2)
        assert await a.call(server, 6) == 10
        assert await down(a, pid, 1) is NOPROC, "the restarted process has another pid"
        assert await down(a, server, 0) == ZERO_DIVISION
    assert len([record for record in caplog.records if record.exc_info]) == 1, (
        "one kind of error is logged once"
    )


@pytest.mark.parametrize("width", [1, 10])
async def test_crash_fails_pending_calls(a, b, width):
    proceed = trio.Event()

    async def fail(request):
        if request:
            await trio.sleep_forever()
        await proceed.wait()
        return 1 / 0

    async def call(pid, request):
        assert await down(a, pid, request) == ZERO_DIVISION

    async with serving(b, fail, max_concurrent=width) as pid, trio.open_nursery() as nursery:
        for request in range(3):
            nursery.start_soon(call, pid, request)
            await wait_all_tasks_blocked()
        proceed.set()


async def test_exhausted_policy_raises_cause(single_node, autojump_clock):
    async def serve(handler, restarts, error, *, task_status):  # noqa: ASYNC128 - passed on
        policy = RestartPolicy(max_restarts=restarts, within=5.0)
        with pytest.raises(error) as caught:
            await single_node.serve_process(
                "server", handler, restart_policy=policy, task_status=task_status
            )
        assert getattr(caught.value, "reason", KILLED) is KILLED

    async with trio.open_nursery() as nursery:
        await nursery.start(serve, divide, 2, ZeroDivisionError)
        began = trio.current_time()
        for _ in range(3):
            assert await down(single_node, ("server", A), 0) == ZERO_DIVISION
            await wait_all_tasks_blocked()
        assert trio.current_time() == began, "a limited policy restarts immediately"
        assert not nursery.child_tasks
        assert await down(single_node, ("server", A), 1) is NOPROC
        pid = await nursery.start(serve, echo, 0, ProcessExit)
        await exit_signal(single_node, pid, Atom("kill"))


async def end_by_stop(node, pid, reason):
    """Send the message that ``GenServer.stop(pid, reason)`` sends."""
    async with node.open_mailbox() as mailbox:
        await node.send(pid, (Atom("system"), (mailbox.pid, 1), (Atom("terminate"), reason)))
        await mailbox.receive()


async def end_by_exception(node, pid, reason):
    assert await down(node, pid, reason) == reason


async def exit_with(reason):
    raise ProcessExit(reason)


@pytest.mark.parametrize(
    ("end", "reason", "is_reported"),
    [
        (end_by_stop, NORMAL, False),
        (end_by_stop, (SHUTDOWN, 1), False),
        (end_by_exception, SHUTDOWN, False),
        (end_by_exception, (SHUTDOWN, Atom("over")), False),
        (exit_signal, SHUTDOWN, False),
        (exit_signal, Atom("bad"), True),
        (end_by_exception, Atom("bad"), True),
        (end_by_exception, [SHUTDOWN, Atom("over")], True),
    ],
)
async def test_planned_last_exit_is_not_logged_as_a_crash(
    end, reason, is_reported, single_node, caplog
):
    async def serve(task_status):  # noqa: ASYNC128 - passed on
        with pytest.raises(ProcessExit) as caught:
            await single_node.serve_process(
                None,
                exit_with,
                restart_policy=RestartPolicy(max_restarts=0),
                task_status=task_status,
            )
        assert caught.value.reason == reason

    caplog.set_level(logging.INFO)
    async with trio.open_nursery() as nursery:
        await end(single_node, await nursery.start(serve), reason)

    assert ("allows no more restarts" in caplog.text) == is_reported


async def test_planned_exit_before_a_restart_is_logged(single_node, caplog):
    async with serving(single_node, echo) as pid:
        await exit_signal(single_node, pid, SHUTDOWN)

    assert "it restarts" in caplog.text


async def test_restart_delay_doubles_and_resets(single_node, autojump_clock):
    async def pause():
        assert await down(single_node, ("server", A), 0) == ZERO_DIVISION
        began = trio.current_time()
        while single_node._runtime.processes.whereis("server") is None:  # noqa: ASYNC110 - there is no event
            await trio.sleep(0.01)
        return round(trio.current_time() - began, 1)

    async with serving(single_node, divide):
        assert [await pause() for _ in range(6)] == [0.1, 0.2, 0.4, 0.8, 1.0, 1.0]
        assert await single_node.call(("server", A), 1) == 60
        assert await pause() == 0.1
        await pause()
        await trio.sleep(6)
        assert await pause() == 0.1
        # If another process has taken the name, the restart waits for it.
        assert await down(single_node, ("server", A), 0) == ZERO_DIVISION
        async with single_node.open_mailbox("server"):
            await trio.sleep(10)
        await trio.sleep(2)
        assert await single_node.call(("server", A), 1) == 60


class Watchman:
    """A handler that joins a group and monitors a process at each start."""

    def __init__(self, watched):
        self.watched = watched
        self.seen = []
        self.pids = []

    async def started(self, process):
        self.pids.append(process.pid)
        process.join_group("pg", Atom("watchmen"))
        process.monitor(self.watched)

    async def call(self, request, _sender):
        return 1 / request

    async def info(self, message):
        self.seen.append(message)


async def test_started_runs_after_each_restart(a, b, autojump_clock):
    await a.connect(B)
    handler = Watchman(("watched", B))
    async with serving(a, handler) as pid:
        async with b.open_mailbox("watched"):
            await wait_all_tasks_blocked()
            assert await a.group_members("pg", Atom("watchmen")) == [pid] == handler.pids
            with pytest.raises(ProcessDown):
                await a.call(pid, 0)
            await trio.sleep(5)
            assert len(handler.pids) == 2
            assert await a.group_members("pg", Atom("watchmen")) == handler.pids[1:]
        await trio.sleep(5)
        [reported] = handler.seen
        assert (type(reported), reported.item, reported.reason) == (Down, ("watched", B), NORMAL)


class FailsToStart:
    def __init__(self, *lives):
        self.lives = list(lives)

    async def started(self, _process):
        if error := self.lives.pop(0):
            raise error

    async def call(self, _request, _sender):
        raise OSError("no such file")


async def test_error_in_started(single_node):
    for error in (OSError("no such disk"), SystemExit("no such disk")):
        with pytest.raises(type(error), match="no such disk"):
            await single_node.serve_process("server", FailsToStart(error))
        assert single_node._runtime.processes.whereis("server") is None
    handler = FailsToStart(None, SystemExit("no such disk"), OSError("no such disk"))
    with pytest.RaisesGroup(pytest.RaisesExc(OSError, match="no such disk")):
        async with trio.open_nursery() as nursery:
            policy = RestartPolicy(max_restarts=2, within=5.0)
            serve = partial(single_node.serve_process, "server", handler, restart_policy=policy)
            pid = await nursery.start(serve)
            with pytest.raises(ProcessDown):
                await single_node.call(pid, 1)
    assert handler.lives == []


class KeepsNursery:
    async def started(self, _process):
        self.nursery = await AsyncExitStack().enter_async_context(trio.open_nursery())

    async def call(self, _request, _sender):
        self.nursery.start_soon(trio.sleep_forever)
        return len(self.nursery.child_tasks)


async def test_nursery_from_started_stays_open(single_node):
    handler = KeepsNursery()
    async with serving(single_node, handler):
        assert [await single_node.call(("server", single_node.name), 1) for _ in range(2)] == [1, 2]
    await wait_all_tasks_blocked()
    assert not handler.nursery.child_tasks


async def test_process_exit_sets_reason(nodes, autojump_clock):
    a, b = nodes
    reason = (Atom("because"), [1])
    async with serving(b, leave(reason)):
        for _ in range(2):
            assert await down(a, ("server", b.name), 1) == reason
            await trio.sleep(0.5)
    async with trio.open_nursery() as nursery:
        await nursery.start(b.serve_process, "server", leave(NORMAL))
        assert await down(a, ("server", b.name), 1) is NORMAL
        await wait_all_tasks_blocked()
        assert not nursery.child_tasks, "a normal exit is final"
        assert await down(a, ("server", b.name), 1) is NOPROC


@pytest.mark.parametrize("concurrent", [1, 5])
@pytest.mark.parametrize(
    ("signal", "reason"), [(Atom("kill"), KILLED), (SHUTDOWN, SHUTDOWN), (b"text", b"text")]
)
async def test_exit_signal_ends_process(signal, reason, concurrent, a, b, autojump_clock):
    cancelled = []

    async def hang(request):
        if request == 1:
            return request
        try:
            await trio.sleep_forever()
        finally:
            cancelled.append(request)

    async def call(to):
        assert await down(a, to, "hang") == reason

    async with serving(b, hang, max_concurrent=concurrent) as pid, a.open_mailbox() as box:
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(call, pid)
            await wait_all_tasks_blocked()
            await exit_signal(b, pid, NORMAL)  # which does nothing
            assert not cancelled
            await exit_signal(b, pid, signal)
        assert cancelled == [b"hang"] * min(concurrent, 2)
        await trio.sleep(0.2)
        assert await a.call(("server", B), 1) == 1
        idle = b._runtime.processes.whereis("server").pid
        ref = box.monitor(idle)
        await wait_all_tasks_blocked()
        await exit_signal(b, idle, signal)
        assert await box.receive() == Down(ref, idle, reason)
        await trio.sleep(0.3)
        assert await a.call(("server", B), 1) == 1


async def test_cancel_exits_with_shutdown(a, b):
    async with a.open_mailbox() as box:
        async with serving(b, echo) as pid:
            ref = box.monitor(pid)
            await wait_all_tasks_blocked()
        assert await box.receive() == Down(ref, pid, SHUTDOWN)
        assert await down(a, ("server", B), 1) is NOPROC


async def test_error_during_exit_is_logged(a, b, caplog):
    async def stubborn(_request):
        try:
            await trio.sleep_forever()
        finally:
            raise KeyError("too late")

    async def call(pid):
        assert await down(a, pid, "hang") is KILLED

    async with serving(b, stubborn) as pid, trio.open_nursery() as nursery:
        nursery.start_soon(call, pid)
        await wait_all_tasks_blocked()
        await exit_signal(b, pid, Atom("kill"))
    assert "crashed while shutting down" in caplog.text


@pytest.mark.parametrize("drains", [True, False])
@pytest.mark.parametrize("width", [1, 5])
async def test_queued_messages_outlive_node(width, drains, autojump_clock, caplog):
    handled = []
    proceed = trio.Event()

    class Handler:
        async def call(self, request, _sender):
            await proceed.wait()
            handled.append(request)
            return request

        async def cast(self, message):
            await proceed.wait()
            if message is Atom("fail"):
                raise trio.ClosedResourceError("my own database")
            handled.append(message)

    async def ask(node, number):
        assert await node.call(("server", A), number) == number

    async with trio.open_nursery() as nursery:
        async with open_memory_nodes(A) as (node,):
            serve = partial(node.serve_process, max_concurrent=width)
            for name in ("server", "faulty", "idle"):
                await nursery.start(serve, name, Handler())
            await node.cast(("faulty", A), Atom("fail"))
            for number in range(1, 4):
                nursery.start_soon(ask, node, number)  # noqa: ASYNC111 - it outlives the node
                await wait_all_tasks_blocked()
                if number == 1:
                    await node.cast(("server", A), 0)
            if drains:
                await node.drain(1)
        proceed.set()
    assert {*handled[:2]} == {0, 1}
    assert sorted(handled) == [0, 1, 2, 3]
    assert "my own database" in caplog.text
    assert "its node was closed" in caplog.text
    assert "idle" not in caplog.text
