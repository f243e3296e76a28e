"""Real Elixir and Gleam callers, which know nothing about shards."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from itertools import count
from types import SimpleNamespace

import pytest
import trio

from barnacle_trio import current_node, open_node, remote
from tests.calls.shards.keyed_cluster import TENANTS, key_of, where
from tests.project.test_elixir_remote import compiled, elixir, environment  # noqa: F401 - fixtures
from tests.project.test_gleam import binary, call, open_gleam, project, run  # noqa: F401
from tests.support.beam import COOKIE, unique
from tests.support.few_shards import few_shards
from tests.support.process import WAIT_TIMEOUT

pytestmark = pytest.mark.slow


@remote(shards=TENANTS, raises=KeyError)
async def refuse(tenant: str) -> None:
    raise KeyError(tenant)


@remote(shards=TENANTS)
async def places(tenant: str) -> AsyncIterator[str]:
    for _ in range(3):
        yield str(current_node().name)


class LongCall:
    """``function`` keeps its key busy until ``may_end`` is set."""

    def __init__(self):
        self.has_started, self.may_end, self.has_ended = trio.Event(), trio.Event(), trio.Event()

        @remote(shards=TENANTS)
        async def hold(tenant: str) -> None:
            self.has_started.set()
            await self.may_end.wait()
            self.has_ended.set()

        self.function = hold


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


@pytest.mark.parametrize("asked", ["owner", "other"])
async def test_call_runs_to_its_end_after_elixir_has_timed_out(workers, elixir, nursery, asked):  # noqa: F811
    long_call = LongCall()
    for node in (workers.other, workers.owner):
        await nursery.start(node.serve, long_call.function)

    async def time_out(function):
        await elixir.check(f"""
            options = [node: :"{getattr(workers, asked).name}", timeout: 200]
            assert {{:error, %{{reason: :timeout}}}} =
                     Python.run(:{function}, ["{workers.key}"], [], options)
        """)

    with trio.fail_after(WAIT_TIMEOUT):
        while not long_call.has_started.is_set():  # A busy machine may not start it in time.
            await time_out("hold")
    await time_out("where")  # The key is still busy.

    long_call.may_end.set()
    assert await workers.other.run(where, workers.key) == workers.owner.name
    assert long_call.has_ended.is_set()


async def test_elixir_calls_a_shard_whose_move_waits_for_a_long_call(workers, elixir, nursery):  # noqa: F811
    holder, joiner, long_call = workers.other, workers.owner, LongCall()
    shard_of = TENANTS._keys.shard_of
    shard = shard_of(workers.key)
    neighbour = next(key for key in map(str, count()) if shard_of(key) == shard)
    moving = (key_of(joiner, holder, skip=skip) for skip in count())
    other = next(key for key in moving if shard_of(key) != shard)

    async def wait_for_move(key):
        with trio.fail_after(WAIT_TIMEOUT):
            while await holder.run(where, key) != joiner.name:
                pass

    await joiner.cordon()
    await nursery.start(holder.serve, long_call.function)
    nursery.start_soon(holder.run, long_call.function, workers.key)
    await long_call.has_started.wait()
    await joiner.uncordon()
    await wait_for_move(other)

    for node in (holder, joiner):
        await elixir.check(f"""
            assert Python.run!(:where, ["{neighbour}"], [], node: :"{node.name}") == "{holder.name}"
        """)

    long_call.may_end.set()
    await wait_for_move(neighbour)
    assert long_call.has_ended.is_set()


async def test_gleam_may_ask_any_worker(workers, project, mapper):  # noqa: F811
    key, owner = binary(workers.key), binary(workers.owner.name)
    async with open_gleam(project) as gleam:
        for node in (workers.other, workers.owner):
            on_node = {"on_node": binary(node.name)}
            assert await gleam.eval(run("where", key, **on_node)) == f"{{ok,{owner}}}"
            collect = "[], fun(Items, Item) -> {continue, [Item | Items]} end"
            stream = f"python:fold({call('places', key, **on_node)}, {collect})"
            assert await gleam.eval(stream) == f"{{ok,[{owner},{owner},{owner}]}}"
