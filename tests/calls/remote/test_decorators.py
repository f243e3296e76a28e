"""Other decorators above and below `@remote`."""

import asyncio
import functools
import threading
from collections.abc import Iterator

import pytest
import trio

from barnacle_trio import ConfigurationError, RemoteError, remote
from barnacle_trio._calls.remote.function import with_max_concurrent
from tests.calls.remote.shop import ONE, open_cluster, read

wrapt = pytest.importorskip("wrapt", reason="it needs wrapt (pip install wrapt)")


@wrapt.decorator
def admins_only(function, _instance, args, kwargs):
    if args[0] != "admin":
        raise PermissionError("denied")
    return function(*args, **kwargs)


@admins_only
@remote
def salary(user: str) -> int:
    return 42


@admins_only
@remote
async def salary_async(user: str) -> int:
    await trio.lowlevel.checkpoint()
    return 42


@admins_only
@remote(in_process=True)
def salary_in_process(user: str) -> int:
    return 42


@wrapt.decorator
def traced(function, _instance, args, kwargs):
    return function(*args, **kwargs)


class Forwarding:
    def __init__(self, function):
        self._function = function

    def __getattr__(self, name):
        return getattr(self._function, name)


@Forwarding
@remote
def forwarded(user: str) -> int:
    return 42


def define_nested():
    @admins_only
    @remote
    def nested(user: str) -> int:
        return 42

    return nested


@remote
def declared(user: str) -> int:
    raise NotImplementedError


@pytest.mark.parametrize(
    "function",
    [
        pytest.param(salary, id="plain"),
        pytest.param(salary_async, id="async"),
        pytest.param(salary_in_process, id="in_process", marks=pytest.mark.slow),
        pytest.param(with_max_concurrent(salary, 2), id="with_max_concurrent"),
        pytest.param(admins_only(declared.implement(lambda _user: 42)), id="implemented"),
        pytest.param(declared.implement(salary), id="as implementation"),
        pytest.param(salary.implement(salary, max_concurrent=2), id="as its own implementation"),
    ],
)
async def test_worker_calls_through_a_proxy(function, caplog):
    async with open_cluster(function) as (caller, _):
        assert await caller.run(function, "admin") == 42
        assert caplog.messages == []
        with pytest.raises(RemoteError, match="PermissionError: denied"):
            await caller.run(function, "guest")
        with pytest.raises(RemoteError, match="PermissionError: denied"):
            await caller.rpc(ONE, "python", function.name, "guest")


async def test_worker_streams_through_a_proxy():
    @admins_only
    @remote
    def salaries(user: str) -> Iterator[int]:
        yield 42

    async with open_cluster(salaries) as (caller, _):
        assert await read(caller, salaries, "admin") == [42]
        with pytest.raises(RemoteError, match="denied"):
            await read(caller, salaries, "guest")


async def test_proxy_of_a_batched_function_gets_single_calls(caplog):
    checked = admins_only(declared.implement(lambda users: [42] * len(users), batch=8))
    async with open_cluster(checked) as (caller, _):
        assert await caller.run(declared, "admin") == 42
        with pytest.raises(RemoteError, match="denied"):
            await caller.run(declared, "guest")
    assert "declared() runs in batches of one" in caplog.text


@pytest.mark.parametrize(
    "function",
    [
        pytest.param(salary.implement(len), id="implement"),
        pytest.param(salary.options(timeout=5), id="options"),
        pytest.param(admins_only(salary_in_process), id="not importable"),
        pytest.param(traced(salary.implement(len)), id="inside another proxy"),
        pytest.param(forwarded.implement(len), id="without wrapt"),
        pytest.param(define_nested().implement(len), id="nested, implement"),
        pytest.param(define_nested().options(timeout=5), id="nested, options"),
    ],
)
async def test_skipped_proxy_is_refused(function, single_node, nursery):
    with pytest.raises(ConfigurationError, match=f"skip a decorator, because {function.name}"):
        await nursery.start(single_node.serve, function)


def with_asyncio_run(function):
    @functools.wraps(function)
    def wrapper(*args):
        return asyncio.run(function(*args))

    return wrapper


def with_own_loop(function):
    @functools.wraps(function)
    def wrapper(*args):
        loop = asyncio.new_event_loop()
        try:
            return loop.run_until_complete(function(*args))
        finally:
            loop.close()

    return wrapper


def through_a_helper(function):
    def finish(coroutine):
        return asyncio.run(coroutine)

    return functools.wraps(function)(lambda *args: finish(function(*args)))


def passing(function):
    return functools.wraps(function)(lambda *args: function(*args))


@pytest.mark.parametrize(
    "decorator",
    [
        with_asyncio_run,
        with_own_loop,
        through_a_helper,
        lambda f: passing(with_asyncio_run(f)),
    ],
)
async def test_wrapper_that_runs_an_event_loop_gets_a_thread(decorator):
    @remote
    @decorator
    async def thread() -> int:
        await asyncio.sleep(0)
        return threading.get_ident()

    async with open_cluster(thread) as (caller, _):
        assert await caller.run(thread) != threading.get_ident()


def test_decorator_without_wraps_is_refused():
    def careless(function):
        def wrapper(*args, **kwargs):
            return function(*args, **kwargs)

        return wrapper

    def careful(function):
        return functools.wraps(function)(careless(function))

    def price(item: str) -> int: ...

    assert remote(careless(price), name="price").name == "price"
    assert remote(careful(price)).name == "price"
    with pytest.raises(ConfigurationError, match=r"use functools\.wraps"):
        remote(careless(price))


@pytest.mark.parametrize("name", [None, "price"])
def test_wrapper_with_parameters_of_its_own_is_refused(name):
    def requires(role):
        def decorate(function):
            def wrapper(user, *args):
                return function(user, *args) if user == role else None

            return wrapper

        return decorate

    with pytest.raises(ConfigurationError, match=r"use functools\.wraps"):

        @remote(name=name)
        @requires("admin")
        def price(user: str, item: str) -> int:
            return 1
