"""`propagate_context`: the values of registered context variables travel with calls."""

import asyncio
from contextvars import ContextVar, copy_context
from itertools import islice

import pytest
import trio

from barnacle_trio import (
    Atom,
    ConfigurationError,
    ConversionError,
    RemoteError,
    aio,
    propagate_context,
    remote,
)
from barnacle_trio._base.propagation import CallValues, current_values, variables
from barnacle_trio._calls.remote.propagation import MAX_VALUE_BYTES, add_context
from barnacle_trio.testing import open_client
from tests.calls.remote.request_ids import (
    FUNCTIONS,
    STREAMS,
    fail,
    fail_in_worker_process,
    in_task,
    in_worker_process,
    plain,
    process_stream,
    request_id,
)
from tests.calls.remote.shop import open_cluster, read
from tests.support.process import until

# After two different values comes none, which must not reveal the value of an earlier call.
VALUES = {"first": "first", "zwölf": "zwölf", "": "", None: "-"}


@pytest.fixture(autouse=True)
def registration():
    assert propagate_context(request_id) is request_id
    yield
    variables.clear()


async def check_node(node, functions=FUNCTIONS, streams=STREAMS):
    for value, expected in VALUES.items():
        request_id.set(value)
        for function in functions:
            assert await node.run(function) == expected
            async with node.run_many(function, range(3)) as done:
                assert [job.result async for job in done] == [expected] * 3
        for function in streams:
            assert set(await read(node, function)) == {expected}


async def test_node_does_not_keep_the_value_of_its_first_call(autojump_clock):
    async def call():
        request_id.set("first")
        await caller.run(in_task.options(node=worker.name))

    def tasks_below(task):
        for nursery in task.child_nurseries:
            for child in nursery.child_tasks:
                yield from (child, *tasks_below(child))

    async with open_cluster(in_task) as (caller, worker):
        await caller.disconnect(worker.name)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
        await trio.sleep(1)

        tasks = tasks_below(trio.lowlevel.current_root_task())
        assert [task.name for task in tasks if request_id in task.context] == []


async def test_value_travels_on_trio():
    async with open_cluster(*FUNCTIONS, *STREAMS) as (caller, worker):
        await check_node(caller)
        await check_node(worker)


def test_value_travels_on_asyncio(epmd_port, monkeypatch):
    monkeypatch.setenv("ERL_EPMD_PORT", str(epmd_port))

    async def main():
        async with aio.open_node("context@127.0.0.1", cookie="my_cookie") as node:
            serving = asyncio.create_task(node.serve(*FUNCTIONS, *STREAMS))
            await check_node(node)
        await serving

    asyncio.run(main())


def test_value_travels_from_the_blocking_client():
    def check(client):
        for value, expected in VALUES.items():
            request_id.set(value)
            for function in FUNCTIONS:
                assert client.run(function) == expected
                with client.run_many(function, range(3)) as done:
                    assert [job.result for job in done] == [expected] * 3
            for function in STREAMS:
                with client.stream(function) as items:
                    assert set(items) == {expected}

    with open_client(*FUNCTIONS, *STREAMS) as client:
        copy_context().run(check, client)


def test_iterable_of_a_blocking_run_many_sees_what_the_body_sets():
    def rows():
        while request_id.get() != "stop":
            yield 0

    def check(client):
        with client.run_many(plain, islice(rows(), 100)) as done:
            results = []
            for job in done:
                results.append(job.result)
                request_id.set("stop")
        assert set(results) == {"-"}
        assert len(results) < 100

    with open_client(plain) as client:
        copy_context().run(check, client)


@pytest.mark.slow
async def test_value_travels_into_worker_processes():
    async with open_cluster(in_worker_process, process_stream) as (caller, _):
        await check_node(caller, [in_worker_process], [process_stream])


@pytest.mark.parametrize(
    "function", [fail, pytest.param(fail_in_worker_process, marks=pytest.mark.slow)]
)
async def test_log_filters_see_the_value(function, caplog, monkeypatch):
    seen = set()

    def see(record):
        seen.add((record.levelname, request_id.get()))

    monkeypatch.setattr(caplog.handler, "filters", [see])
    async with open_cluster(function) as (caller, _):
        request_id.set("abc")
        with pytest.raises(RemoteError):
            await caller.run(function)
        await until(lambda: seen >= {("WARNING", "abc"), ("ERROR", "abc")})


def test_worker_process_carries_values_of_variables_that_it_has_not_imported():
    def in_child():
        CallValues({"tenant": "ann"}).end()
        return current_values()

    assert copy_context().run(in_child) == {"tenant": "ann"}


@pytest.mark.parametrize(("values", "expected"), [("aaa", "a"), ("aba", "-"), (["a", None], "-")])
async def test_batch_has_the_value_only_if_all_calls_agree(values, expected):
    batches = []

    async def model(numbers):
        batches.append((len(numbers), request_id.get()))
        return [""] * len(numbers)

    async def call(value):
        request_id.set(value)
        await caller.run(in_task, 1)

    served = in_task.implement(model, batch=8)
    async with open_cluster(served) as (caller, _), trio.open_nursery() as nursery:
        for value in values:
            nursery.start_soon(call, value)
    assert batches == [(len(values), expected)]


async def test_changes_reach_nested_calls_but_not_the_caller():
    @remote
    async def change() -> str:
        request_id.set(request_id.get() + "/inner")
        return await worker.run(plain)

    async with open_cluster(change, plain) as (caller, worker):
        request_id.set("outer")
        assert (await caller.run(change), request_id.get()) == ("outer/inner", "outer")


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (7, "a string, got int"),
        ("é" * MAX_VALUE_BYTES, "4096 bytes, got 8192"),
        ("\ud800", "valid"),
    ],
    ids=["type", "size", "surrogate"],
)
async def test_unfit_value_raises_at_the_caller(value, problem):
    refused = pytest.raises(ConversionError, match=f"'request_id' cannot travel.*{problem}")
    async with open_cluster(plain, *STREAMS) as (caller, _):
        request_id.set(value)
        with refused:
            await caller.run(plain)
        with refused:
            await read(caller, STREAMS[0])
        with refused:
            async with caller.run_many(plain, [1]) as done:
                _ = (await done.receive()).result


async def test_peer_sets_only_registered_variables_to_valid_strings():
    role = ContextVar("role", default="guest")

    @remote
    async def both() -> str:
        return f"{request_id.get()} {role.get()}"

    async def call(context):
        return await caller.run_job("remote:both", {Atom("context"): context})

    async with open_cluster(both) as (caller, _):
        assert await call({"request_id": "a", "role": "admin"}) == b"a guest"
        for value in 7, [], b"\xff", b"x" * (MAX_VALUE_BYTES + 1):
            assert await call({"request_id": value}) == b"- guest"
        assert await call(7) == b"- guest"


async def test_variables_of_one_name_count_as_one():
    async with open_cluster(plain) as (caller, _):
        propagate_context(ContextVar("request_id")).set("reloaded")
        assert await caller.run(plain) == "reloaded"


def test_default_is_not_sent():
    request = {}
    add_context(request)
    assert request == {}


def test_only_context_variables_can_be_registered():
    with pytest.raises(ConfigurationError, match="ContextVar, got str"):
        propagate_context("request_id")
