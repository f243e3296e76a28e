"""Python gen_servers with Python callers: dispatch, validation and concurrency."""

from contextvars import ContextVar
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Atom, ConfigurationError, ImproperList, Pid, Reference
from barnacle_trio._beam.processes import gen_server
from tests.support.checkpoints import cancel_at_every_checkpoint
from tests.support.gen_server_players import GEN_CALL, GEN_CAST, Recorder, down, echo, serving
from tests.support.memory_pairs import A, B
from tests.support.process import until


async def test_messages_are_handled_in_order(nodes):
    a, b = nodes
    recorder = Recorder()
    plain = [
        [GEN_CALL, [1, 2], 3],
        (GEN_CALL, (1, 2), 3),
        (GEN_CALL, 2),
        [GEN_CAST, 1],
        (GEN_CAST, 1, 2),
        (Atom("system"), 1, 2),
        (),
        None,
    ]
    async with serving(b, recorder) as pid:
        await a.cast(pid, 1)
        await a.send(("server", b.name), 2)
        await a.cast(("server", b.name), 3)
        answer = await a.call(pid, 4)
        assert answer == [(b"cast", 1), (b"info", 2), (b"cast", 3), (b"call", 4)]
        assert recorder.seen[-1] == ("call", 4, a.name)
        for message in plain:
            await a.send(pid, message)
        await a.call(pid, "done")
    assert recorder.seen[4:-1] == [("info", message) for message in plain]


async def test_queued_calls_share_a_time_slice(a, b, monkeypatch):
    opened = trio.Event()
    handled = 0
    per_tick = []
    monkeypatch.setattr(gen_server, "perf_counter", lambda: handled * 0.0004)

    async def handle(_request):
        nonlocal handled
        if not opened.is_set():
            await opened.wait()
        handled += 1

    async with serving(b, handle) as pid, trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(a.call, pid, None)
        await wait_all_tasks_blocked()
        opened.set()
        while handled < 20:
            before = handled
            await trio.lowlevel.checkpoint()
            per_tick.append(handled - before)
    assert 3 <= max(per_tick) <= 6, "Trio's random order can put two slices in a row"


async def test_missing_method_is_logged_once(a, b, caplog, autojump_clock):
    async with serving(b, echo) as pid:
        for _ in range(3):
            await a.cast(pid, "dropped")
            await a.send(pid, "dropped, too")
        assert await a.call(pid, "still here") == b"still here"
    assert [record.getMessage() for record in caplog.records] == [
        "['server'] does not handle cast: such messages are dropped",
        "['server'] does not handle info: such messages are dropped",
    ]


async def needs_sender(request, sender):
    raise AssertionError


class OnlyCasts:
    async def cast(self, message):
        raise AssertionError


class PlainStart(Recorder):
    def started(self, _process):
        raise AssertionError


@pytest.mark.parametrize(
    ("handler", "match"),
    [
        (Recorder, "pass an instance of it"),
        (OnlyCasts(), "object with `call`"),
        (None, "object with `call`"),
        (needs_sender, "only argument"),
        (PlainStart(), "is not an async function"),
    ],
)
async def test_invalid_handler_is_refused(handler, match, single_node):
    with pytest.raises(ConfigurationError, match=match):
        await single_node.serve_process("server", handler)


async def test_invalid_arguments_are_refused(single_node):
    with pytest.raises(ConfigurationError, match="without calling it"):
        await single_node.serve_process("server", echo(1))
    for option in ("max_concurrent", "max_length"):
        for bad in (0, True, 1.5, None):
            with pytest.raises(ConfigurationError, match=option):
                await single_node.serve_process("server", echo, **{option: bad})
    async with serving(single_node, echo):
        for name in ("server", "net_kernel"):
            with pytest.raises(ConfigurationError, match="already"):
                await single_node.serve_process(name, echo)
        assert await single_node.call(("server", A), 1) == 1


_cast = ContextVar("_cast", default=None)


class Gate:
    """A handler whose calls wait until the gate opens. It records which are running."""

    def __init__(self):
        self.inside = []
        self.begun = []
        self.open = trio.Event()

    async def call(self, request, _sender):
        self.begun.append(request)
        self.cast_before = _cast.get()
        self.inside.append(request)
        await self.open.wait()
        self.inside.remove(request)
        return request

    async def cast(self, message):
        await trio.sleep(1)
        _cast.set(message)
        self.begun.append(message)


@pytest.mark.parametrize("limit", [1, 3])
async def test_max_concurrent(limit, a, b):
    gate = Gate()
    async with serving(b, gate, max_concurrent=limit) as pid, trio.open_nursery() as nursery:
        for number in range(10):
            nursery.start_soon(a.call, pid, number)
            await wait_all_tasks_blocked()
        assert gate.inside == list(range(limit))
        gate.open.set()
        await wait_all_tasks_blocked()
        assert gate.begun == list(range(10))


async def test_calls_wait_for_earlier_casts(a, b, autojump_clock):
    gate = Gate()
    gate.open.set()
    async with serving(b, gate, max_concurrent=10) as pid:
        assert await a.call(pid, 1) == 1
        for message in ("first", "second"):
            await a.cast(pid, message)
        assert await a.call(pid, 2) == 2
        assert gate.begun == [1, b"first", b"second", 2]
        assert gate.cast_before == b"second", "a context variable, too"


async def test_cancelled_call_leaves_no_state(nodes):
    a, b = nodes
    async with serving(b, echo) as pid:

        async def check():
            await wait_all_tasks_blocked()
            assert not a._runtime.processes.calls
            assert not a._runtime.processes.monitors
            # The demonitor of an answered call is sent with the next frame, or half a second later.
            await until(lambda: not b._runtime.processes.table.by_pid[pid].watchers)

        async def dial_and_call():
            await a.disconnect(B)
            await a.call(("server", b.name), 1)

        for dest in (pid, ("server", b.name)):
            assert await cancel_at_every_checkpoint(partial(a.call, dest, 1), check) >= 1
        assert await cancel_at_every_checkpoint(dial_and_call, check) >= 2
        await a.call(pid, 1)
        await check()


async def test_reply_to_lost_node_is_dropped(a, b):
    gate = Gate()

    async def call(pid):
        assert await down(a, pid, 1) is Atom("noconnection")

    async with serving(b, gate) as pid, trio.open_nursery() as nursery:
        nursery.start_soon(call, pid)
        await wait_all_tasks_blocked()
        await a.disconnect(B)
        await wait_all_tasks_blocked()
        gate.open.set()
        await wait_all_tasks_blocked()
        assert b.nodes.value == frozenset()
        assert await b.call(pid, 2) == 2


async def test_forged_callers_are_harmless(a, b):
    """A tag or a pid can contain any node name, including an invalid one."""
    async with serving(b, echo) as pid:
        for node in ("", "nonsense", "a@b@c", "nobody@memory", A, B):
            liar = Pid(node=Atom(node), id=1, serial=0, creation=1)
            ref = Reference(node=Atom(node), creation=1, ids=(1, 2, 3))
            alias = ImproperList((Atom("alias"),), ref)
            tags = [ref, alias, ImproperList((alias,), 1), ImproperList((1,), 2), [], "tag"]
            for tag in tags:
                await a.send(pid, (GEN_CALL, (liar, tag), "request"))
        assert await a.call(pid, "honest") == b"honest"
        assert b.nodes.value == {A}
