"""Functions that are not `async def`, but call Trio before they return a coroutine."""

from functools import partial, wraps
from threading import get_ident

import pytest
import sniffio
import trio

from barnacle_trio import Atom, RemoteError, run_once
from barnacle_trio.testing import open_memory_nodes

A, B = "a@127.0.0.1", "b@127.0.0.1"


async def list_b(_argument):
    await trio.lowlevel.checkpoint()
    return [B]


def timed(function):
    def wrapper(argument):
        trio.current_time()
        return function(argument)

    return wrapper


class Timed:
    def __call__(self, argument):
        trio.current_time()
        return list_b(argument)


def timed_with_slots():
    # The move to the event loop is recorded for the class, so each test needs a new one.
    class TimedWithSlots:
        __slots__ = ()
        __call__ = Timed.__call__

    return TimedWithSlots()


def plain(_argument):
    return trio.current_time()


@pytest.fixture(
    params=[
        pytest.param(lambda: lambda x: list_b(trio.current_time()), id="lambda"),
        pytest.param(lambda: lambda x: list_b(sniffio.current_async_library()), id="sniffio"),
        pytest.param(lambda: partial(lambda _, x: list_b(trio.current_time()), 1), id="partial"),
        pytest.param(lambda: wraps(list_b)(timed(lambda x: list_b(x))), id="wraps"),
        pytest.param(lambda: timed(list_b), id="closure"),
        pytest.param(Timed, id="object"),
        pytest.param(timed_with_slots, id="slots"),
    ]
)
def function(request):
    return request.param()


def count_notices(caplog):
    return caplog.text.count("is called in the event loop from now on")


async def test_strategy(function, caplog):
    async with open_memory_nodes(A, B) as (a, _):
        for _ in range(2):
            await run_once(function, a)

        assert a.nodes.value == {B}

    assert count_notices(caplog) == 1


async def test_strategy_tries_a_thread_only_once():
    @wraps(list_b)
    def strategy(local):
        in_loop.append(trio.lowlevel.in_trio_task())
        trio.current_time()
        return list_b(local)

    in_loop = []
    async with open_memory_nodes(A, B) as (a, _):
        for _ in range(2):
            await run_once(strategy, a)
    assert in_loop == [False, True, True]


async def test_concurrent_exposed_calls(function, nodes):
    caller, server = nodes
    results = []

    async def call():
        results.append(await caller.rpc(server.name, "m", "f", 1))

    with server.expose({("m", "f"): function}):
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(call)
        await call()

    assert results == [[B.encode()]] * 6


async def test_handler_and_job(function, nodes, nursery):
    caller, server = nodes
    await nursery.start(server.serve_process, "handler", function)
    await nursery.start(server.serve_jobs, "job", function)
    await caller.connect(server.name)

    assert await caller.call(("handler", server.name), 1) == [B.encode()]
    assert await caller.run_job("job", 1) == [B.encode()]


async def test_only_first_call_is_repeated(nodes, caplog):
    caller, server = nodes
    in_loop = []
    loop_thread = get_ident()

    def record():
        in_loop.append(get_ident() == loop_thread)
        return trio.current_time()

    with server.expose({("m", "f"): lambda: list_b(record())}):
        for _ in range(3):
            await caller.rpc(server.name, "m", "f")

    assert in_loop == [False, True, True, True]
    assert count_notices(caplog) == 1


async def test_lambda_that_starts_a_task(nodes, nursery):
    caller, server = nodes
    started = trio.Event()

    async def task():
        started.set()

    with server.expose({("m", "f"): lambda: nursery.start_soon(task)}):
        await caller.rpc(server.name, "m", "f")

    await started.wait()


@pytest.mark.parametrize("is_async", [True, False])
async def test_stream(is_async, nodes, nursery):
    caller, server = nodes
    loop_thread = get_ident()

    async def async_items(_now):
        yield True

    def blocking_items(_now):
        yield get_ident() != loop_thread

    items = async_items if is_async else blocking_items
    await nursery.start(server.serve_stream, "items", lambda _: items(trio.current_time()))

    for _ in range(2):
        async with caller.stream(("items", server.name), 1) as stream:
            assert [item async for item in stream] == [True]


async def test_plain_function_gets_advice(nodes, nursery):
    caller, server = nodes

    def generator(_argument):
        yield trio.current_time()

    with server.expose({("m", "f"): plain}), pytest.raises(RemoteError) as caught:
        await caller.rpc(server.name, "m", "f", 1)
    assert b"async def" in caught.value.reason[2]

    await nursery.start(server.serve_stream, "items", generator)
    with pytest.raises(RemoteError) as caught:
        async with caller.stream(("items", server.name), 1) as stream:
            await anext(stream)
    assert b"async def" in caught.value.reason[2]

    with pytest.raises(RuntimeError, match="async def"):
        await run_once(plain, caller)


async def test_other_errors_are_not_retried(nodes):
    caller, server = nodes
    calls = []

    def fail():
        calls.append(1)
        raise RuntimeError("out of paper")

    with server.expose({("m", "f"): lambda: fail()}), pytest.raises(RemoteError) as caught:
        await caller.rpc(server.name, "m", "f")

    assert caught.value.reason == (Atom("python_error"), b"RuntimeError", b"out of paper")
    assert calls == [1]
