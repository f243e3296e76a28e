"""A function that is not async, but uses Trio, runs once and fails with advice."""

import functools

import pytest
import trio

from barnacle_trio import RemoteError, remote, run_once

ADVICE = "define it with `async def`"


@pytest.fixture
def calls():
    return []


@pytest.fixture(params=["def", "lambda", "callable object", "method", "wrapper"])
def function(request, calls):
    """A function of each kind that records its call, and then uses Trio."""

    def plain(argument):
        calls.append(argument)
        return trio.sleep_until(trio.current_time())

    class Charge:
        def __call__(self, argument):
            return plain(argument)

    async def wrapped(argument): ...

    @functools.wraps(wrapped)
    def wrapper(argument):
        return plain(argument)

    return {
        "def": plain,
        "lambda": lambda argument: plain(argument),
        "callable object": Charge(),
        "method": Charge().__call__,
        "wrapper": wrapper,
    }[request.param]


@pytest.fixture
def generator(calls):
    def names(argument):
        calls.append(argument)
        trio.current_time()
        yield "b@host"

    return names


async def test_exposed_function(function, calls, nodes):
    caller, server = nodes
    with server.expose({("m", "f"): function}):
        for number in (1, 2):
            with pytest.raises(RemoteError, match=ADVICE):
                await caller.rpc(server.name, "m", "f", number)
    assert calls == [1, 2]


async def test_job(function, calls, nodes, nursery):
    caller, server = nodes
    await caller.connect(server.name)
    await nursery.start(server.serve_jobs, "charge", function)
    with pytest.raises(RemoteError, match=ADVICE):
        await caller.run_job("charge", 1)
    assert calls == [1]


async def test_remote_function(function, calls, nodes, nursery, caplog):
    @remote
    def charge(argument: int) -> None: ...

    caller, server = nodes
    await caller.connect(server.name)
    await nursery.start(server.serve, charge.implement(function))
    with pytest.raises(RemoteError, match=ADVICE):
        await caller.run(charge, 1)
    assert calls == [1]
    assert "trio.sleep_until(trio.current_time())" in caplog.text  # The traceback shows the line.


async def test_strategy(function, calls, nodes):
    node, _ = nodes
    with pytest.raises(RuntimeError, match=ADVICE):
        await run_once(function, node)
    assert calls == [node.name]


async def test_stream_function(function, calls, nodes, nursery):
    caller, server = nodes
    await nursery.start(server.serve_stream, "items", function)
    with pytest.raises(RemoteError, match=ADVICE):
        async with caller.stream(("items", server.name), 1) as stream:
            await anext(stream)
    assert calls == [1]


async def test_generator_as_stream(generator, calls, nodes, nursery):
    caller, server = nodes
    await nursery.start(server.serve_stream, "items", generator)
    with pytest.raises(RemoteError, match=ADVICE):
        async with caller.stream(("items", server.name), 1) as stream:
            await anext(stream)
    assert calls == [1]


async def test_generator_as_strategy(generator, calls, nodes):
    node, _ = nodes
    with pytest.raises(RuntimeError, match=ADVICE):
        await run_once(generator, node)
    assert calls == [node.name]


async def test_lambda_may_return_a_coroutine(nodes):
    async def add(a, b):
        await trio.lowlevel.checkpoint()
        return a + b

    caller, server = nodes
    with server.expose({("m", "f"): lambda number: add(number, 1)}):
        assert await caller.rpc(server.name, "m", "f", 1) == 2


async def test_other_errors_get_no_advice(nodes):
    def fail():
        raise RuntimeError("out of stock")

    caller, server = nodes
    with server.expose({("m", "f"): fail}), pytest.raises(RemoteError) as caught:
        await caller.rpc(server.name, "m", "f")
    assert caught.value.reason[2] == b"out of stock"
