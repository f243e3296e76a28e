"""A mistake in a function or by a caller affects only that call."""

import time
from contextlib import suppress
from functools import partial
from unittest.mock import ANY

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import Atom, ConnectError, ProcessDown, RemoteError
from barnacle_trio._beam.processes import exposed
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.frames import OUR_FLAGS
from barnacle_trio.testing import MemoryNetwork
from tests.support.intruder import open_intruder, reachable_node
from tests.support.memory_pairs import A, B

LIMIT = 50_000


async def numbers():
    with trio.move_on_after(0.1):
        yield 1  # noqa: ASYNC101, ASYNC119 - the mistake under test
        yield 2  # noqa: ASYNC101, ASYNC119 - the mistake under test


async def leaves_a_generator():
    return await anext(numbers())


async def in_nursery():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep, 5)
        yield 1  # noqa: ASYNC101, ASYNC119 - the mistake under test


async def leaves_a_nursery():
    return await anext(in_nursery())


async def leaves_a_generator_later():
    await trio.lowlevel.checkpoint()
    return await leaves_a_generator()


async def closes_itself():
    raise GeneratorExit


class Unprintable(BaseException):
    def __str__(self):
        raise SystemExit

    __repr__ = __str__


async def unprintable():
    raise Unprintable


async def exits():
    await trio.lowlevel.checkpoint()
    raise SystemExit(2)


# Python warns about a generator that cannot be closed.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize(
    "function",
    [
        leaves_a_generator,
        leaves_a_generator_later,
        leaves_a_nursery,
        closes_itself,
        exits,
        unprintable,
    ],
)
@pytest.mark.parametrize("way", ["rpc", "call", "concurrent call", "job"])
async def test_other_calls_are_answered(a, b, function, way, autojump_clock, nursery):
    async def work(what=b"f"):
        if what == b"f":
            return await function()
        await trio.sleep(1)
        return what

    width = 1 if way == "call" else 9
    serve = partial(b.serve_process, "work", work, max_concurrent=width, reply_errors=True)
    await nursery.start(serve)
    await nursery.start(partial(b.serve_jobs, "work_job", work, max_concurrent=9))
    ask = {"rpc": partial(a.rpc, B, "m", "f"), "job": partial(b.run_job, "work_job")}
    ask = ask.get(way, partial(a.call, ("work", B)))
    pid = b._runtime.processes.whereis("work").pid
    with b.expose({("m", "f"): work}):
        async with trio.open_nursery() as others:
            for _ in range(3):
                others.start_soon(ask, 7)
            await wait_all_tasks_blocked()
            with suppress(RemoteError):
                assert (await ask("f")) in (1, (Atom("error"), ANY))
            others.start_soon(ask, 7)
        assert await ask(7) == 7
    assert b._runtime.processes.whereis("work").pid == pid, "it must not restart"


async def test_reply_errors_covers_casts(a, b, nursery):
    class Stock:
        async def call(self, request, _sender):
            return request

        async def cast(self, message):
            int(message)

        info = cast

    pid = await nursery.start(partial(b.serve_process, "stock", Stock(), reply_errors=True))
    await a.cast(pid, "many")
    await a.send(pid, "more")
    assert await a.call(pid, 5) == 5


async def test_abandoned_call_is_skipped(a, b, nursery, autojump_clock):
    made = []

    class Handler:
        cancels_calls = True

        async def call(self, request, _sender):
            made.append(request)
            await trio.sleep(0.2)

    pid = await nursery.start(b.serve_process, "one", Handler())
    async with trio.open_nursery() as callers:
        callers.start_soon(a.call, pid, 1)
        await wait_all_tasks_blocked()
        with trio.move_on_after(0.05):
            await a.call(pid, 2)
        await a.call(pid, 3)
    assert made == [1, 3]


async def test_queued_calls_count_against_limit(a, b, monkeypatch, autojump_clock):
    monkeypatch.setattr(exposed, "MAX_CALLS", 3)
    refused = []

    async def call():
        try:
            await a.rpc(B, "m", "sleep")
        except RemoteError as error:
            refused.append(error.reason)

    with b.expose({("m", "sleep"): partial(trio.sleep, 0.1)}):
        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(call)
    assert refused == [(Atom("erpc"), Atom("system_limit"))] * 3


async def test_close_with_queued_thread_calls():
    network = MemoryNetwork()
    left = []

    async def call(node):
        with suppress(ProcessDown, RemoteError, ConnectError):
            while True:
                await node.rpc(B, "m", "nap")
        left.append(node)

    async with network.open_node(A) as a, trio.open_nursery() as nursery:
        async with network.open_node(B) as b:
            with b.expose({("m", "nap"): lambda: time.sleep(0.0001)}):
                for _ in range(100):
                    nursery.start_soon(call, a)
                await trio.sleep(0.1)
        await trio.sleep(0.1)
    assert len(left) == 100


@pytest.mark.parametrize("is_erpc", [True, False])
async def test_oversized_reply_tag_is_harmless(is_erpc, nursery):
    async def long(*_request):
        return bytes(1000)

    async with (
        reachable_node(max_message=LIMIT) as (node, port),
        open_intruder(node, port, flags=OUR_FLAGS) as peer,
    ):
        pid = await nursery.start(node.serve_process, "long", long)
        tag = bytes(LIMIT - 300)
        me = peer.pid(1)
        if is_erpc:
            ask = (Atom("erpc"), Atom("execute_call"), 4)
            arguments = [tag, Atom("m"), Atom("long"), []]
            ref = control.Identifiers(peer.name, 1).make_reference()
            sent = control.SpawnRequest(ref, me, me, ask, [Atom("monitor")], arguments)
        else:
            sent = control.Send(me, pid, (Atom("$gen_call"), (me, tag), 1))
        with node.expose({("m", "long"): long}):
            await peer.send(sent)
            assert await node.call(pid, 1) == bytes(1000)
            assert await node.rpc(node.name, "m", "long") == bytes(1000)


@pytest.mark.parametrize("max_concurrent", [1, 2])
async def test_call_and_demonitor_in_one_read(a, b, nursery, max_concurrent):
    handled = []

    class Handler:
        cancels_calls = True

        async def call(self, request, _sender):
            handled.append(request)

    pid = await nursery.start(
        partial(b.serve_process, None, Handler(), max_concurrent=max_concurrent)
    )
    await a.call(pid, 1)
    async with a.open_mailbox() as box:
        ref = box.monitor(pid)
        a.send_nowait(pid, (Atom("$gen_call"), (box.pid, ref), 2))
        box.demonitor(ref)
        await a.call(pid, 3)

    assert handled == [1, 3]
