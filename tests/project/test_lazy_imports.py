"""Programs that import their own modules, or this package, only when they first need them."""

import importlib
import pkgutil
import re
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from textwrap import dedent

import pytest
import trio

from barnacle_trio import RemoteError, propagate_context, remote
from barnacle_trio._base.propagation import variables
from tests.calls.remote.shop import read
from tests.support.cli_lab import serving
from tests.support.platforms import needs_python_3_15
from tests.support.process import ROOT, run_program
from tests.support.signatures import NAMES

pytestmark = pytest.mark.real_time

needs_lazy = needs_python_3_15("lazy imports")


def write_modules(folder, **sources):
    for name, source in sources.items():
        (folder / f"{name}.py").write_text(dedent(source))


async def output_of(folder, source, *options):
    write_modules(folder, program=source)
    async with run_program(sys.executable, *options, "program.py", cwd=folder) as program:
        result = await program.end(None)
    assert (result.code, result.err) == (0, "")
    return result.out


# The package's own names


def test_only_epmd_is_both_a_name_and_a_submodule():
    """Python's lazy imports prefer the submodule, so another such name needs the same care."""
    clashes = {
        f"{package}.{module.name}"
        for package, names in NAMES.items()
        for module in pkgutil.iter_modules(importlib.import_module(package).__path__)
        if module.name in names
    }
    assert clashes == {"barnacle_trio.epmd"}


@needs_lazy
@pytest.mark.parametrize(
    "imports",
    [
        "lazy from barnacle_trio import epmd\nlazy from barnacle_trio.epmd import Epmd",
        "lazy from barnacle_trio.epmd import Epmd\nfrom barnacle_trio import epmd",
        "lazy from barnacle_trio.epmd import Epmd\nEpmd\nlazy from barnacle_trio import epmd",
        "from barnacle_trio.epmd import Epmd\nlazy from barnacle_trio import epmd",
        "from barnacle_trio import epmd\nlazy from barnacle_trio.epmd import Epmd",
        "lazy import barnacle_trio.epmd\nbarnacle_trio.epmd\n"
        "from barnacle_trio import epmd\nfrom barnacle_trio.epmd import Epmd",
        "__lazy_modules__ = ['barnacle_trio', 'barnacle_trio.epmd']\n"
        "from barnacle_trio.epmd import Epmd\nfrom barnacle_trio import epmd",
    ],
)
async def test_epmd_is_the_strategy_and_the_package(tmp_path, imports):
    uses = """
        print(epmd.__name__, Epmd.__name__)
        import barnacle_trio
        assert barnacle_trio.epmd is epmd is barnacle_trio.strategies.epmd
    """
    assert await output_of(tmp_path, imports + dedent(uses)) == "epmd Epmd\n"


@needs_lazy
async def test_every_public_name_can_be_imported_lazily(tmp_path):
    lines = ["import importlib"]
    pairs = [(package, name) for package, names in NAMES.items() for name in names]
    for number, (package, name) in enumerate(pairs):
        lines.append(f"lazy from {package} import {name} as name{number}")
    for number, (package, name) in enumerate(pairs):
        lines.append(f"assert name{number} is importlib.import_module({package!r}).{name}")
        lines.append(f"assert type(name{number}) is not type(importlib)")
    assert await output_of(tmp_path, "\n".join(lines)) == ""


@needs_lazy
async def test_documented_filter_lets_all_imports_be_lazy(tmp_path):
    page = (ROOT / "docs/reference/installing.md").read_text(encoding="utf-8")
    [set_filter] = re.findall(r"`(sys\.set_lazy_imports_filter\(.*?\))`", page)
    source = f"""
        import sys
        {set_filter}
        from barnacle_trio import remote
        from barnacle_trio.testing import open_client

        @remote(in_process=True, max_concurrent=1)
        def double(number: int) -> int:
            return 2 * number

        if __name__ == "__main__":
            with open_client(double) as client:
                print(client.run(double, 21))
    """
    assert await output_of(tmp_path, source, "-X", "lazy_imports=all") == "42\n"


# Conversions


@needs_lazy
@pytest.mark.parametrize("future", ["", "from __future__ import annotations"])
async def test_conversion_that_a_lazily_imported_module_registers(tmp_path, future):
    money = """
        from dataclasses import dataclass
        from barnacle_trio import register_conversion

        @dataclass
        class Money:
            cents: int

        register_conversion(Money, int, dump=lambda money: money.cents, load=Money)
    """
    source = f"""
        {future}
        from dataclasses import dataclass
        from barnacle_trio import from_term, to_term
        lazy from money import Money

        @dataclass
        class Order:
            prices: list[Money]

        order = from_term({{"prices": [5]}}, Order)
        print(order, *to_term(order, Order).values())
    """
    write_modules(tmp_path, money=money)
    assert await output_of(tmp_path, source) == "Order(prices=[Money(cents=5)]) [5]\n"


# Context variables

CONTEXT = """
    import time
    from contextvars import ContextVar
    from barnacle_trio import propagate_context

    time.sleep(0.2)  # The other calls start meanwhile.
    tenant = propagate_context(ContextVar("tenant", default="public"))
"""
LAZY_HELPER = """
    lazy from context import tenant

    def current_tenant():
        return tenant.get()
"""
HELPER_THAT_IMPORTS_IN_A_FUNCTION = """
    def current_tenant():
        from context import tenant
        return tenant.get()
"""
HELPERS = [
    pytest.param(LAZY_HELPER, id="lazy", marks=needs_lazy),
    pytest.param(HELPER_THAT_IMPORTS_IN_A_FUNCTION, id="in a function", marks=pytest.mark.slow),
]
TASKS = """
    from collections.abc import AsyncIterator, Iterator
    from barnacle_trio import remote
    from helper import current_tenant

    @remote(name="whose", {options})
    {definition}
"""
TOO_LATE = "'tenant' is registered during a call"
PLAIN = "def whose() -> str: return current_tenant()"
ASYNC = "async def whose() -> str: return current_tenant()"
STREAM = "def whose() -> Iterator[str]: yield current_tenant()"
ASYNC_STREAM = "async def whose() -> AsyncIterator[str]: yield current_tenant()"


@pytest.fixture
def tenant():
    yield propagate_context(ContextVar("tenant"))
    variables.clear()


@pytest.mark.parametrize("helper", HELPERS)
@pytest.mark.parametrize(
    ("definition", "options", "loop"),
    [
        (PLAIN, "max_concurrent=3", "trio"),
        (PLAIN, "in_process=True, max_concurrent=1", "trio"),
        (ASYNC, "", "asyncio"),
        (STREAM, "max_concurrent=3", "asyncio"),
        (STREAM, "in_process=True, max_concurrent=1", "trio"),
        (ASYNC_STREAM, "", "trio"),
    ],
    ids=["thread", "process", "asyncio", "stream", "stream in a process", "async stream"],
)
async def test_calls_that_import_the_variable_fail(
    tmp_path, node, tenant, helper, definition, options, loop
):
    @remote(name="whose")
    def whose() -> str: ...

    @remote(name="whose")
    def whose_stream() -> Iterator[str]: ...

    async def call_as(name):
        tenant.set(name)
        with pytest.raises(RemoteError, match=TOO_LATE):
            await (read(node, whose_stream) if "yield" in definition else node.run(whose))

    tasks = TASKS.format(definition=definition, options=options)
    write_modules(tmp_path, context=CONTEXT, helper=helper, tasks=tasks)
    async with serving("tasks", "--loop", loop, cwd=tmp_path) as worker:
        await node.connect(worker.name)
        async with trio.open_nursery() as nursery:
            for name in "ann", "bob", "eve":
                nursery.start_soon(call_as, name)
        await call_as("later")


@pytest.mark.parametrize("helper", HELPERS)
async def test_worker_process_repeats_a_registration_of_its_parent(tmp_path, node, tenant, helper):
    @remote(name="whose")
    def whose() -> str: ...

    app = """
        from barnacle_trio import propagate_context
        from context import tenant
        from tasks import whose

        propagate_context(tenant)
    """
    write_modules(
        tmp_path,
        context="import contextvars\ntenant = contextvars.ContextVar('tenant', default='public')",
        helper=helper,
        tasks=TASKS.format(definition=PLAIN, options="in_process=True, max_concurrent=1"),
        app=app,
    )
    async with serving("app:whose", cwd=tmp_path) as worker:
        await node.connect(worker.name)
        with tenant.set("ann"), pytest.raises(RemoteError, match=TOO_LATE):
            await node.run(whose)

        assert await node.run(whose) == "public"  # A call without a value may import it.
        with tenant.set("bob"):
            assert await node.run(whose) == "bob"
