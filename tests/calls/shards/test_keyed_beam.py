"""Real Elixir and Gleam callers, which know nothing about shards."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from barnacle_trio import current_node, open_node, remote
from tests.calls.shards.keyed_cluster import TENANTS, key_of, where
from tests.project.test_elixir_remote import compiled, elixir, environment  # noqa: F401 - fixtures
from tests.project.test_gleam import binary, call, open_gleam, project, run  # noqa: F401
from tests.support.beam import COOKIE, unique
from tests.support.few_shards import few_shards

pytestmark = pytest.mark.slow


@remote(shards=TENANTS, raises=KeyError)
async def refuse(tenant: str) -> None:
    raise KeyError(tenant)


@remote(shards=TENANTS)
async def places(tenant: str) -> AsyncIterator[str]:
    for _ in range(3):
        yield str(current_node().name)


@pytest.fixture
async def workers(nursery):
    """Two workers, and a key of the second."""
    async with AsyncExitStack() as stack:
        stack.enter_context(few_shards(64))
        a, b = [await stack.enter_async_context(open_node(unique(n), cookie=COOKIE)) for n in "ab"]
        await a.connect(b.name)
        for node in (a, b):
            await nursery.start(node.serve, where, refuse, places)
        key = key_of(b, a)
        while await a.run(where, key) != b.name:
            pass
        yield SimpleNamespace(other=a, owner=b, key=key)


async def test_elixir_may_ask_any_worker(workers, elixir):  # noqa: F811
    for node in (workers.other, workers.owner):
        await elixir.check(f"""
            {{key, owner, node}} = {{"{workers.key}", "{workers.owner.name}", :"{node.name}"}}
            assert Python.run!(:where, [key], [], node: node) == owner
            assert Python.run!(:where, [], tenant: key) == owner
            assert :erpc.call(node, :python, :where, [key]) == owner
            items = Python.run_stream(:places, [key], [], node: node)
            assert Enum.to_list(items) == [owner, owner, owner]
            assert {{:error, %Python.Error{{type: "KeyError"}}}} =
                     Python.run(:refuse, [key], [], node: node)
            assert {{:error, error}} = Python.run(:where, [7], [], node: node)
            assert error.message =~ "tenant: expected"
        """)


async def test_gleam_may_ask_any_worker(workers, project, mapper):  # noqa: F811
    key, owner = binary(workers.key), binary(workers.owner.name)
    async with open_gleam(project) as gleam:
        for node in (workers.other, workers.owner):
            on_node = {"on_node": binary(node.name)}
            assert await gleam.eval(run("where", key, **on_node)) == f"{{ok,{owner}}}"
            collect = "[], fun(Items, Item) -> {continue, [Item | Items]} end"
            stream = f"python:fold({call('places', key, **on_node)}, {collect})"
            assert await gleam.eval(stream) == f"{{ok,[{owner},{owner},{owner}]}}"
