"""`propagate_context` in a module that a worker imports only while calls are running."""

import gc
import sys
import threading
from contextvars import Context, ContextVar, copy_context
from functools import cache, partial

import pytest
import trio

from barnacle_trio import Atom, ConfigurationError, propagate_context, remote
from barnacle_trio._base import context_reads
from barnacle_trio._base.context_reads import TOOL_IDS
from barnacle_trio._base.propagation import _read_hook, current_values, set_values, variables
from barnacle_trio._calls.remote.propagation import MAX_VALUE_BYTES, MAX_WAITING_VALUES
from tests.calls.remote.shop import open_cluster

TENANTS = ["ann", "bob", "eve"]


@pytest.fixture
def import_tenant():
    """A function that acts like the import of a module that registers the variable ``tenant``."""
    yield cache(lambda: propagate_context(ContextVar("tenant", default="public")))
    variables.clear()


def is_monitoring():
    return "barnacle_trio" in map(sys.monitoring.get_tool, TOOL_IDS)


async def call(caller, function, **context):
    """Call like another program, which has registered the variables."""
    return (await caller.run_job(f"remote:{function.name}", {Atom("context"): context})).decode()


async def call_concurrently(function):
    """Call a function once for each tenant, and return the results in that order."""
    results = {}

    async def call_as(tenant):
        results[tenant] = await call(caller, function, tenant=tenant)

    async with open_cluster(function) as (caller, _), trio.open_nursery() as nursery:
        for tenant in TENANTS:
            nursery.start_soon(call_as, tenant)
    return [results[tenant] for tenant in TENANTS]


async def test_threads_that_started_before_the_import_get_their_values(import_tenant):
    all_started = threading.Barrier(len(TENANTS), action=import_tenant)

    @remote(max_concurrent=len(TENANTS))
    def whose() -> str:
        all_started.wait(timeout=60)
        return import_tenant().get()

    assert await call_concurrently(whose) == TENANTS


@pytest.mark.parametrize("read", ["directly", "by a bound method", "by a callback", "in a thread"])
async def test_tasks_that_started_before_the_import_get_their_values(import_tenant, read):
    started = []
    all_started = trio.Event()

    @remote
    async def whose() -> str:
        started.append(None)
        if len(started) == len(TENANTS):
            all_started.set()
        await all_started.wait()

        tenant = import_tenant()
        get = tenant.get
        if read == "in a thread":
            return await trio.to_thread.run_sync(get)
        if read == "by a callback":  # Compiled code makes this read, as pydantic's factories do.
            return partial(get)()
        return tenant.get() if read == "directly" else get()

    assert await call_concurrently(whose) == TENANTS


async def test_import_in_a_thread_of_the_call(import_tenant):
    @remote
    async def whose() -> str:
        return (await trio.to_thread.run_sync(import_tenant)).get()

    async with open_cluster(whose) as (caller, _):
        assert await call(caller, whose, tenant="ann") == "ann"
        assert await call(caller, whose) == "public"


async def test_function_that_never_imports_the_variable_passes_the_value_on(import_tenant):
    @remote
    async def outer() -> str:
        return await worker.run(inner)

    @remote
    async def inner() -> str:
        return import_tenant().get()

    async with open_cluster(outer, inner) as (caller, worker):
        assert await call(caller, outer, tenant="ann") == "ann"


@pytest.mark.parametrize("own_value", ["own", None])
def test_value_that_the_call_has_set_stays(import_tenant, own_value):
    def run_call():
        set_values({"tenant": "ann"})
        tenant = Context().run(import_tenant)
        token = tenant.set(own_value)
        assert tenant.get() == own_value
        assert current_values().get("tenant") == own_value
        tenant.reset(token)
        assert tenant.get() == "ann"

    copy_context().run(run_call)


def test_monitoring_ends_with_the_calls_that_need_it(import_tenant):
    context = copy_context()
    context.run(set_values, {"tenant": "ann"})
    tenant = import_tenant()
    assert tenant.get() == "public"
    assert is_monitoring()

    del context
    gc.collect()
    assert tenant.get() == "public"
    assert not is_monitoring()


def test_monitoring_ends_once_each_task_has_its_value(import_tenant):
    gc.collect()
    call_context = copy_context()
    call_context.run(set_values, {"tenant": "ann"})
    child_context = call_context.copy()
    tenant = import_tenant()

    assert call_context.run(lambda: tenant.get()) == "ann"
    assert is_monitoring()
    assert child_context.run(lambda: tenant.get()) == "ann"
    assert not is_monitoring()


@pytest.fixture
def all_calls_phase_is_over(monkeypatch):
    monkeypatch.setattr(context_reads, "ALL_CALLS_SECONDS", 0)


@pytest.mark.usefixtures("all_calls_phase_is_over")
def test_task_that_sleeps_for_ever_does_not_keep_the_process_slow(import_tenant, monkeypatch):
    context = copy_context()
    context.run(set_values, {"tenant": "ann"})
    import_tenant()
    hook_runs = []
    monkeypatch.setattr(_read_hook, "_is_needed", lambda: hook_runs.append(None) is None)

    for number in range(1000):
        abs(number)
    assert 0 < len(hook_runs) < 100


@pytest.mark.usefixtures("all_calls_phase_is_over")
def test_task_that_wakes_much_later_gets_its_value(import_tenant):
    context = copy_context()
    context.run(set_values, {"tenant": "ann"})
    run_in_copy = context.copy().run
    compiled_read = partial(import_tenant().get)

    assert context.run(compiled_read) == "ann"
    assert run_in_copy(compiled_read) == "ann"


@pytest.mark.usefixtures("all_calls_phase_is_over")
def test_thread_that_continues_much_later_gets_its_value(import_tenant):
    def run_call():
        set_values({"tenant": "ann"})
        tenant = Context().run(import_tenant)
        with tenant.set("own"):
            assert tenant.get() == "own"
        return tenant.get()

    assert copy_context().run(run_call) == "ann"


def test_second_variable_reaches_a_call_that_has_the_first(import_tenant):
    context = copy_context()
    context.run(set_values, {"tenant": "ann", "user": "bob"})
    tenant = import_tenant()
    assert context.run(lambda: tenant.get()) == "ann"

    user = propagate_context(ContextVar("user", default="nobody"))
    assert context.run(lambda: user.get()) == "bob"


def test_registration_fails_if_it_cannot_reach_the_running_calls(import_tenant, monkeypatch):
    gc.collect()
    copy_context()  # This removes the hook of an earlier test.
    monkeypatch.setattr(sys.monitoring, "get_tool", lambda _tool_id: "another tool")
    context = copy_context()
    context.run(set_values, {"tenant": "ann"})
    with pytest.raises(ConfigurationError, match=r"'tenant' cannot get .* before serving"):
        import_tenant()


async def test_waiting_values_are_bounded(import_tenant):
    @remote
    async def names() -> str:
        return " ".join(current_values())

    many = {f"name{number}": "" for number in range(1000)}
    async with open_cluster(names) as (caller, _):
        assert len((await call(caller, names, **many)).split()) == MAX_WAITING_VALUES
        assert await call(caller, names, **{"x" * (MAX_VALUE_BYTES + 1): ""}) == ""

        import_tenant()  # The other names do not crowd out a registered one.
        assert "tenant" in (await call(caller, names, **many, tenant="ann")).split()
