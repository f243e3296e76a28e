"""Each call starts from its own copy of the context variables and of the decimal context."""

import asyncio
import decimal
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar

import pytest

from barnacle_trio import aio, remote
from tests.calls.remote.shop import open_cluster, read

user = ContextVar("user")
user.set("import")

State = tuple[str, int]


def change_state() -> State:
    """Return the state that a call finds, and change it."""
    found = user.get(), decimal.getcontext().prec
    user.set("call")
    decimal.getcontext().prec = 3
    return found


async def on_loop() -> State:
    return change_state()


def plain_items() -> Iterator[State]:
    yield change_state()


async def async_items() -> AsyncIterator[State]:
    yield change_state()


def declared(number: int = 0) -> State: ...


def change_state_in_batch(numbers):
    return [change_state()] * len(numbers)


async def check_calls(node, function, expected):
    for _ in range(3):
        if function.name.endswith("items"):
            assert await read(node, function) == [expected]
        else:
            assert await node.run(function) == expected


def functions(**options):
    plain = [
        remote(change_state, **options),
        remote(plain_items, **options),
        remote(declared, **options).implement(change_state_in_batch, batch=4),
    ]
    return plain if options else [*plain, remote(on_loop), remote(async_items)]


@pytest.mark.parametrize("function", functions(), ids=lambda function: function.name)
async def test_calls_start_from_the_context_of_serve(function):
    user.set("serve")
    with decimal.localcontext(prec=20):
        async with open_cluster(function) as (caller, _):
            await check_calls(caller, function, ("serve", 20))
        assert decimal.getcontext().prec == 20


def test_calls_on_asyncio_start_from_the_context_of_serve(epmd_port, monkeypatch):
    monkeypatch.setenv("ERL_EPMD_PORT", str(epmd_port))

    async def main():
        async with aio.open_node("isolated@127.0.0.1", cookie="my_cookie") as node:
            user.set("serve")
            decimal.setcontext(decimal.Context(prec=20))
            serving = asyncio.create_task(node.serve(*functions()))
            for function in functions():
                await check_calls(node, function, ("serve", 20))
        await serving

    asyncio.run(main())


async def test_jobs_and_untyped_streams_have_their_own_decimal_context(single_node, nursery):
    def precision(_argument):
        return change_state()[1]

    def precisions(_argument):
        yield change_state()[1]

    user.set("serve")
    with decimal.localcontext(prec=20):
        await nursery.start(single_node.serve_jobs, "job", precision)
        await nursery.start(single_node.serve_stream, "stream", precisions)

    for _ in range(2):
        assert await single_node.run_job("job", 0) == 20
        async with single_node.stream(("stream", single_node.name), 0) as items:
            assert [item async for item in items] == [20]


@pytest.mark.slow
async def test_calls_in_a_process_start_from_the_context_after_the_import():
    user.set("serve")
    served = functions(in_process=True, max_concurrent=1)
    async with open_cluster(*served) as (caller, _):
        for function in served:
            await check_calls(caller, function, ("import", decimal.DefaultContext.prec))
