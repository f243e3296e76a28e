"""`propagate_context` in a module that a worker imports only while calls are running."""

import re
import threading
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar
from functools import cache

import pytest
import trio

from barnacle_trio import Atom, ConfigurationError, RemoteError, propagate_context, remote
from barnacle_trio._base.propagation import current_values, variables
from barnacle_trio._calls.remote.propagation import MAX_UNREGISTERED_VALUES, MAX_VALUE_BYTES
from tests.calls.remote.shop import open_cluster, read

TOO_LATE = r"'tenant' is registered during a call .* at the top of the remote function's module"


@pytest.fixture
def import_tenant():
    """Acts like the import of a module that registers ``tenant``: it is repeated if it fails."""
    yield cache(lambda: propagate_context(ContextVar("tenant", default="public")))
    variables.clear()


async def call(caller, function, **context):
    """Call like another program, which has registered the variables."""
    return (await caller.run_job(f"remote:{function.name}", {Atom("context"): context})).decode()


@pytest.mark.parametrize("place", ["thread", "task", "thread of a task", "batch"])
async def test_every_call_that_imports_the_variable_fails(import_tenant, place):
    @remote
    def whose(number: int = 0) -> str: ...

    def in_thread(number):
        return import_tenant().get()

    async def in_task(number):
        return import_tenant().get()

    async def in_thread_of_task(number):
        return (await trio.to_thread.run_sync(import_tenant)).get()

    served = {
        "thread": whose.implement(in_thread),
        "task": whose.implement(in_task),
        "thread of a task": whose.implement(in_thread_of_task),
        "batch": whose.implement(lambda numbers: [import_tenant().get()], batch=4),
    }
    async with open_cluster(served[place]) as (caller, _):
        for tenant in "ann", "bob", "eve":
            with pytest.raises(RemoteError, match=TOO_LATE):
                await call(caller, whose, tenant=tenant)
    assert len(variables) == 1  # The failed imports do not pile up.


@pytest.mark.parametrize("kind", ["plain", "async"])
async def test_stream_that_imports_a_second_variable_of_the_name_fails(import_tenant, kind):
    @remote
    def plain() -> Iterator[str]:
        yield "first"
        yield import_tenant().get()

    @remote
    async def awaited() -> AsyncIterator[str]:
        yield "first"
        yield import_tenant().get()

    function = plain if kind == "plain" else awaited
    async with open_cluster(function) as (caller, _):
        propagate_context(ContextVar("tenant")).set("ann")
        with pytest.raises(RemoteError, match=TOO_LATE):
            await read(caller, function)


async def test_import_fails_for_the_sake_of_another_call(import_tenant):
    has_started, may_continue = threading.Event(), threading.Event()

    @remote
    def slow() -> str:
        has_started.set()
        may_continue.wait(60)
        return import_tenant().get()

    @remote
    def quick() -> str:
        return import_tenant().get()

    async def call_slow():
        with pytest.raises(RemoteError, match=TOO_LATE):
            await call(caller, slow, tenant="ann")

    async with open_cluster(slow, quick) as (caller, _):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call_slow)
            await trio.to_thread.run_sync(has_started.wait, 60)
            try:
                with pytest.raises(RemoteError, match=TOO_LATE):
                    await call(caller, quick)
                with pytest.raises(ConfigurationError, match=TOO_LATE):
                    import_tenant()
            finally:
                may_continue.set()

        assert await call(caller, quick, user="bob") == "public"  # No call has a tenant now.
        assert await call(caller, quick, tenant="eve") == "eve"


@pytest.mark.usefixtures("import_tenant")
async def test_later_calls_set_a_variable_that_outlives_its_refusal():
    tenant = ContextVar("tenant", default="public")

    @remote
    async def register() -> str:
        with pytest.raises(ConfigurationError, match=TOO_LATE):
            propagate_context(tenant)
        return propagate_context(tenant).get()

    @remote
    async def whose() -> str:
        return tenant.get()

    @remote
    async def register_again() -> str:
        return propagate_context(tenant).get()

    async with open_cluster(register, whose, register_again) as (caller, _):
        with pytest.raises(RemoteError, match=TOO_LATE):
            await call(caller, register, tenant="ann")
        assert await call(caller, whose, tenant="bob") == "bob"
        assert await call(caller, register_again, tenant="eve") == "eve"


async def test_task_that_outlives_its_call_cannot_import_the_variable(import_tenant):
    call_has_ended = trio.Event()

    async def send_mail():
        await call_has_ended.wait()
        with pytest.raises(ConfigurationError, match=TOO_LATE):
            import_tenant()

    @remote
    async def sign_up() -> str:
        nursery.start_soon(send_mail)
        return ""

    async with open_cluster(sign_up) as (caller, _), trio.open_nursery() as nursery:
        await call(caller, sign_up, tenant="ann")
        call_has_ended.set()


async def test_function_that_never_imports_the_variable_passes_the_value_on(import_tenant):
    @remote
    async def outer() -> str:
        return await worker.run(inner)

    @remote
    async def inner() -> str:
        return current_values()["tenant"]

    async with open_cluster(outer, inner) as (caller, worker):
        assert await call(caller, outer, tenant="ann") == "ann"


async def test_unregistered_values_are_bounded(import_tenant):
    @remote
    async def names() -> str:
        return " ".join(current_values())

    many = {f"name{number}": "" for number in range(1000)}
    async with open_cluster(names) as (caller, _):
        assert len((await call(caller, names, **many)).split()) == MAX_UNREGISTERED_VALUES
        assert await call(caller, names, **{"x" * (MAX_VALUE_BYTES + 1): ""}) == ""

        import_tenant()  # The other names do not crowd out a registered one.
        assert "tenant" in (await call(caller, names, **many, tenant="ann")).split()


async def test_log_filter_that_imports_the_variable_does_not_end_the_worker(
    import_tenant, caplog, capsys, monkeypatch
):
    @remote
    async def fail() -> str:
        raise ValueError("no stock")

    monkeypatch.setattr(caplog.handler, "filters", [lambda record: import_tenant()])
    caplog.set_level("ERROR")
    async with open_cluster(fail) as (caller, _):
        for tenant in "ann", "bob":
            with pytest.raises(RemoteError, match="no stock"):
                await call(caller, fail, tenant=tenant)
    assert re.search(TOO_LATE, capsys.readouterr().err)
