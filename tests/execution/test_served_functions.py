"""The context, callers and memory of functions, in each way of serving them."""

import gc
import logging
import sysconfig
import time
import weakref
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from functools import partial
from inspect import iscoroutinefunction

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from barnacle_trio import ProcessDown, RemoteError
from barnacle_trio._beam.connections.writer import Writer
from barnacle_trio.testing import open_memory_nodes
from tests.support.memory_pairs import A, B
from tests.support.process import until


async def test_function_sees_serving_context(nodes, nursery):
    a, b = nodes
    variable = ContextVar("variable", default="unset")

    async def quick(_=None):
        before = variable.get()
        variable.set("by the call before")
        return before

    async def waits(_=None):
        await trio.sleep(0.001)
        return await quick()

    def in_thread(_=None):
        time.sleep(0.003)  # The first call shares a thread, and later ones get their own.
        return variable.get()

    for function in (quick, waits, in_thread):
        variable.set("served")
        pid = await nursery.start(partial(b.serve_process, None, function, max_concurrent=2))
        with b.expose({("m", "f"): function}):
            variable.set("called")
            for _ in range(3):
                assert await a.rpc(b.name, "m", "f") == b"served"
                assert await a.call(pid, 1) == b"served"


async def test_beam_caller_dies(stage, nursery):
    """Check the table in docs/guides/erlang/overview.md. A timeout sends the same signal."""
    node = stage.node
    fates = {}
    proceed = trio.Event()

    async def work(how, _request):
        fates[how] = "begun"
        try:
            await proceed.wait()
        except trio.Cancelled:
            fates[how] = "cancelled"
            raise
        fates[how] = "went on"

    async def items(request):
        yield await work("stream", request)

    calls = {
        "function": f"erpc:call('{node.name}', m, f, [1])",
        "process": f"gen_server:call({{process, '{node.name}'}}, 1, infinity)",
        "job": f"gen_server:call({{job, '{node.name}'}}, 1, infinity)",
        "stream": f"gen_server:call({{stream, '{node.name}'}}, {{open, make_ref(), 1}}, infinity)",
    }
    await nursery.start(node.serve_process, "process", partial(work, "process"))
    await nursery.start(node.serve_jobs, "job", partial(work, "job"))
    await nursery.start(node.serve_stream, "stream", items)
    with node.expose({("m", "f"): partial(work, "function")}):
        for how, call in calls.items():
            await stage.beam.eval(f"register({how}, spawn(fun() -> {call} end))")
            await until(lambda how=how: how in fates)
            await stage.beam.eval(f"exit(whereis({how}), kill)")
        await until(lambda: [*fates.values()].count("cancelled") == 2)
        proceed.set()  # The other two have got their signal by now.
        await until(lambda: "begun" not in fates.values())
    went_on = ["went on"] * 2
    cancelled = ["cancelled"] * 2
    assert fates == dict(zip(calls, went_on + cancelled, strict=True))


async def test_caller_lost_in_first_step():
    async def lose(seconds=None):
        if seconds is not None:
            b._runtime.peers.get(A).close("lost")
            await trio.sleep(seconds) if seconds else None

    async with open_memory_nodes(A, B) as (a, b):
        with b.expose({("m", "f"): lose}):
            for seconds in (0, 1000):
                await a.rpc(B, "m", "f")
                await a.rpc(B, "m", "f")
                with pytest.raises(ProcessDown):
                    await a.rpc(B, "m", "f", seconds)
                await until(lambda: not len(b._runtime.exposed))


class Data:
    """An object in a local variable of a function that fails."""


async def test_failure_frees_local_variables(nodes):
    a, b = nodes
    held = []

    def fail(_=None):
        data = Data()
        held.append(weakref.ref(data))
        raise ValueError("on purpose")

    async def quick(_=None):
        fail()

    async def waits(_=None):
        await trio.sleep(0.001)
        fail()

    async def group(_=None):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(waits)
            nursery.start_soon(waits)

    async def odd(_=None):
        data = Data()
        held.append(weakref.ref(data))
        return [data]  # without an encoding

    def yielding(function):
        def items(_):
            yield function()

        async def later(_):
            yield await function()

        return later if iscoroutinefunction(function) else items

    async def read(name):
        async with a.stream((name, b.name), 1) as items:
            await anext(items)

    logging.disable()  # pytest keeps what is logged
    gc.disable()
    try:
        async with trio.open_nursery() as nursery:
            for function in (fail, quick, waits, group, odd):
                name = function.__name__
                await nursery.start(partial(b.serve_process, name, function, reply_errors=True))
                await nursery.start(b.serve_jobs, f"{name} jobs", function)
                await nursery.start(b.serve_stream, f"{name} stream", yielding(function))
                with b.expose({("m", "f"): function}):
                    for call in (
                        partial(read, f"{name} stream"),
                        partial(a.rpc, b.name, "m", "f"),
                        partial(a.call, (name, b.name), 1),
                        partial(b.run_job, f"{name} jobs", 1),
                    ):
                        with suppress(RemoteError):
                            await call()
                        await wait_all_tasks_blocked()
                        assert held
                        if sysconfig.get_config_var("Py_GIL_DISABLED"):
                            gc.collect()  # Objects wait for the thread that created them.
                        assert [reference() for reference in held] == [None] * len(held), (
                            name,
                            call,
                        )
                        held.clear()
            nursery.cancel_scope.cancel()
    finally:
        gc.enable()
        logging.disable(logging.NOTSET)


async def test_each_error_kind_is_logged_once(nodes, caplog):
    a, b = nodes

    async def fail(number):
        if number == 1:
            raise ValueError("one")
        if number == 2:
            raise ValueError("two")
        return [][number]

    with b.expose({("m", "f"): fail}):
        for number in (0, 1, 2, 2, 1, 0):
            with pytest.raises(RemoteError):
                await a.rpc(b.name, "m", "f", number)
    logged = [str(record.exc_info[1]) for record in caplog.records if record.exc_info]
    assert logged == ["list index out of range", "one", "two"]


async def test_multicall_shares_large_argument(monkeypatch):
    """The connections queue the same bytes object, so memory does not grow with their number."""
    queued = []
    send_body = Writer.send_body

    def record(writer, body, parties, is_tracked=False):
        queued.extend(part for part in getattr(body, "parts", [body]) if len(part) > 100_000)
        send_body(writer, body, parties)

    monkeypatch.setattr(Writer, "send_body", record)
    async with open_memory_nodes("a@h", "b@h", "c@h") as (caller, *servers):
        with ExitStack() as stack:
            for server in servers:
                stack.enter_context(server.expose({("m", "len"): len}))
            names = [server.name for server in servers]
            for argument in (bytes(200_000), [1.5] * 200_000):
                queued.clear()
                values, _errors = await caller.multicall("m", "len", argument, nodes=names)

                assert values == dict.fromkeys(names, 200_000)
                assert len(queued) == 2
                assert queued[0] is queued[1]
