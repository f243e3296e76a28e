"""Advice is a note on the user's own exception, and reaches the worker's log and each caller."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass

import pytest
import trio

from barnacle_trio import DiscoveryError, RemoteError, open_barnacle, remote, run_once
from barnacle_trio._base.errors import add_advice
from tests.calls.remote.clients import in_each_client, worker  # noqa: F401 - a fixture
from tests.calls.remote.shop import open_cluster, read

pytestmark = pytest.mark.real_time

NO_TRIO = "must be called from async context"
NO_ASYNCIO = "no running event loop"


@remote
def uses_trio() -> None:
    trio.current_time()


@remote
def stream_uses_trio() -> Iterator[float]:
    yield trio.current_time()


@remote
async def uses_asyncio() -> None:
    await asyncio.sleep(0.001)


@remote
async def stream_uses_asyncio() -> AsyncIterator[None]:
    yield await asyncio.sleep(0.001)


@remote(in_process=True)
def process_gets_advice() -> None:
    """This library gives advice in a worker process only if the function uses it there."""
    error = RuntimeError("no luck")
    add_advice(error, "try again")
    raise error


def call(client, function):
    is_stream = function in (stream_uses_trio, stream_uses_asyncio)
    return read(client, function) if is_stream else client.run(function)


def logged_errors(caplog):
    return [record.exc_info[1] for record in caplog.records if record.exc_info]


@pytest.mark.parametrize(
    ("function", "message", "advice"),
    [
        (uses_trio, NO_TRIO, "`async def`"),
        (stream_uses_trio, NO_TRIO, "`async def`"),
        (uses_asyncio, NO_ASYNCIO, "--loop asyncio"),
        (stream_uses_asyncio, NO_ASYNCIO, "--loop asyncio"),
        pytest.param(process_gets_advice, "no luck", "try again", marks=pytest.mark.slow),
    ],
)
async def test_worker_logs_the_original_error_with_a_note(function, message, advice, caplog):
    async with open_cluster(function) as (caller, _):
        with pytest.raises(RemoteError) as caught:
            await call(caller, function)

    [error] = logged_errors(caplog)
    assert (type(error), error.args) == (RuntimeError, (message,))
    [note] = error.__notes__
    assert advice in note
    assert note in caplog.text
    assert caught.value.message.startswith(f"{message} (")
    assert caught.value.message.count(advice) == 1


@in_each_client
async def test_each_client_gets_the_advice(client):
    functions = {uses_trio: "`async def`", stream_uses_trio: "`async def`"}
    if client.worker.library == "trio":
        functions |= {uses_asyncio: "--loop asyncio", stream_uses_asyncio: "--loop asyncio"}

    client.serve(*functions)
    for function, advice in functions.items():
        with pytest.raises(RemoteError) as caught:
            await call(client, function)
        assert caught.value.type_name == "RuntimeError"
        assert advice in str(caught.value)


async def test_nested_call_passes_the_advice_on():
    @remote
    async def outer() -> None:
        await caller.run(uses_trio)

    async with open_cluster(outer, uses_trio) as (caller, _):
        with pytest.raises(RemoteError) as caught:
            await caller.run(outer)
    assert caught.value.message.count("`async def`") == 1


async def test_strategy_raises_its_own_error_with_one_note(nodes):
    error = RuntimeError(NO_TRIO)

    def strategy(_name):
        raise error

    for _ in range(2):
        with pytest.raises(RuntimeError, match="`async def`") as caught:
            await run_once(strategy, nodes[0])
        assert caught.value is error
    assert (error.args, len(error.__notes__)) == ((NO_TRIO,), 1)


async def test_refresh_reports_the_advice_for_a_crashed_strategy(nodes):
    def strategy(_name):
        trio.current_time()

    async with open_barnacle(strategy, nodes[0]) as barnacle:
        with pytest.raises(DiscoveryError) as caught:
            await barnacle.refresh()
    assert "`async def`" in str(caught.value)


async def test_notes_of_the_program_stay_at_the_worker():
    @remote
    def fail() -> None:
        error = RuntimeError(NO_TRIO)
        error.add_note("the token is 1234")
        raise error

    async with open_cluster(fail) as (caller, _):
        with pytest.raises(RemoteError, match="`async def`") as caught:
            await caller.run(fail)
    assert "token is" not in caught.value.message


@dataclass(frozen=True)
class FrozenError(RuntimeError):
    text: str


class ResponseError(RuntimeError):
    def __getattr__(self, name):
        return {"status": 500}[name]


@pytest.mark.parametrize("cls", [FrozenError, ResponseError])
async def test_exception_that_refuses_a_note_arrives_without_advice(cls):
    @remote
    def fail() -> None:
        raise cls(NO_TRIO)

    async with open_cluster(fail) as (caller, _):
        with pytest.raises(RemoteError) as caught:
            await caller.run(fail)
    assert caught.value.message == NO_TRIO
