"""`examples/elixir/python.ex` and the application in docs/guides/models.md, run by real Elixir."""

import itertools
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from barnacle_trio import Atom, open_node
from barnacle_trio._calls.jobs import scheduler
from tests.support import models
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import run_python
from tests.support.elixir import elixir_environment
from tests.support.pages import blocks
from tests.support.process import ROOT, run_program, until
from tests.support.programs import require_program

pytestmark = pytest.mark.real_time

ELIXIR_TIMEOUT = 100
START = """
{:ok, _} = :pg.start_link()
wait = fn wait, group, size ->
  Process.sleep(10)
  if length(:pg.get_members(group)) < size, do: wait.(wait, group, size)
end
"""


async def elixir(code, name=None, cookie=COOKIE, peers=()):
    """Run code in an Elixir node that has the module `Python`, and return its output lines."""
    require_program("erl")
    lines = [START, *(f'true = Node.connect(:"{peer}")' for peer in peers), code]
    command = (
        *("elixir", "--name", name or unique("elixir"), "--cookie", cookie),
        *("--erl", "-boot no_dot_erlang -start_epmd false +S 1:1"),
        *("-r", ROOT / "examples/elixir/python.ex", "-e", "\n".join(lines)),
    )
    async with run_program(*command, env=elixir_environment(extra=False)) as program:
        ended = await program.end(None, ELIXIR_TIMEOUT)
    assert ended.code == 0, ended
    return ended.out.splitlines()


@asynccontextmanager
async def workers(serve, *names):
    """Run ``serve(name)`` for every name during the block."""
    async with trio.open_nursery() as nursery:
        for name in names:
            await nursery.start(serve, name)
        yield
        nursery.cancel_scope.cancel()


@pytest.fixture
def reservations(node, monkeypatch):
    """The reservations that other nodes have made at `node`. Their grants do not expire."""
    seen = set()
    reserve = scheduler.Scheduler.reserve

    def record(self, reservation, demand):
        if demand and reservation.lane.node != node.name:
            seen.add(reservation)
        reserve(self, reservation, demand)

    monkeypatch.setattr(scheduler.Scheduler, "reserve", record)
    monkeypatch.setattr(scheduler, "GRANT_TIMEOUT", ELIXIR_TIMEOUT)
    return seen


async def test_jobs_go_to_live_workers(mapper):
    names = (unique("one"), unique("two"), unique("leaves"))
    done_by = set()

    async def serve(name, task_status):  # noqa: ASYNC128 - the server calls `started`
        async def work(job):
            if name == names[2]:
                node_scope.cancel()
                await trio.sleep_forever()
            done_by.add(name)
            await trio.sleep(0.02)
            return 1 / job

        with trio.CancelScope() as node_scope:
            async with open_node(name, cookie=COOKIE) as node:
                await node.serve_jobs("work", work, task_status=task_status)

    code = """
        wait.(wait, :work, 3)
        do_job = &Python.run_job(:work, &1)
        jobs = Task.async_stream(1..50, do_job, max_concurrency: 9, timeout: :infinity)
        IO.inspect(Enum.count(jobs, &match?({:ok, {:ok, _}}, &1)))
        IO.inspect(Python.run_job(:work, 0))
        for _ <- 1..12 do
          spawn(fn ->
            :pg.join(:bad, self())
            receive do: (_ -> :pg.leave(:bad, self()))
            exit(:crashed)
          end)
        end
        wait.(wait, :bad, 12)
        try do
          Python.run_job(:bad, 1)
        catch
          :exit, {reason, _} -> IO.inspect({reason, length(:pg.get_members(:bad))})
        end
    """
    async with workers(serve, *names):
        printed = await elixir(code, peers=names)
    failed = '{:error, {:python_error, "ZeroDivisionError", "division by zero"}}'
    assert printed == ["50", failed, "{:crashed, 2}"]
    assert done_by == {*names[:2]}


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 100_000])
async def test_turns_beside_endless_submitter(node, mapper, nursery, reservations, size):
    order = []

    async def work(job):
        order.append(job)
        await until(lambda: len(reservations) == 5, ELIXIR_TIMEOUT)
        # After a stall, a single sleep could end before the worker notices that the turn is over.
        for _ in range(2):
            await trio.sleep(0.1 if job is None else 0)

    async def submit_endlessly():
        async with node.run_jobs("work", itertools.repeat(None)) as done:
            async for _job in done:
                pass

    await nursery.start(node.serve_jobs, "work", work)
    nursery.start_soon(submit_endlessly)

    code = f"""
        wait.(wait, :work, 1)
        argument = :binary.copy("x", {size})
        do_job = fn _ -> Python.run_job(:work, argument) end
        Task.async_stream(1..5, do_job, max_concurrency: 5, timeout: :infinity)
        |> Enum.each(fn {{:ok, {{:ok, nil}}}} -> :ok end)
    """
    await elixir(code, peers=[node.name])

    turns = [index for index, job in enumerate(order) if job is not None]
    assert [later - earlier for earlier, later in itertools.pairwise(turns)] == [2] * 4


@pytest.mark.slow
async def test_callers_share_batches(node, mapper, nursery, reservations):
    sizes = []

    async def work(numbers):
        sizes.append(len(numbers))
        await until(lambda: len(reservations) >= 32)  # Enough for this batch and a full one.
        return [ValueError("odd") if number == 7 else 2 * number for number in numbers]

    await nursery.start(partial(node.serve_jobs, "work", work, batch=16))
    code = """
        wait.(wait, :work, 1)
        do_job = &Python.run_job(:work, &1)
        Task.async_stream(1..64, do_job, max_concurrency: 64, timeout: :infinity)
        |> Enum.with_index(1)
        |> Enum.reject(fn {{:ok, reply}, number} -> reply == {:ok, 2 * number} end)
        |> IO.inspect()
    """
    [printed] = await elixir(code, peers=[node.name])

    assert printed == '[{{:ok, {:error, {:python_error, "ValueError", "odd"}}}, 7}]'
    assert max(sizes) == 16


@pytest.mark.slow
async def test_ending_the_caller_cancels_job(node, mapper, nursery):
    async def work(observer):
        if observer is not None:
            await node.send(observer, Atom("started"))
            await trio.sleep_forever()
        return node.status().processes.jobs["work"].failed

    await nursery.start(node.serve_jobs, "work", work)
    code = """
        wait.(wait, :work, 1)
        observer = self()
        running = Task.async(fn -> Python.run_job(:work, observer) end)
        receive do: (:started -> :ok)
        waiting = Task.async(fn -> Python.run_job(:work, observer) end)
        Process.sleep(100)
        Task.shutdown(waiting, :brutal_kill)
        Process.sleep(100)
        Task.shutdown(running, :brutal_kill)
        IO.inspect({Python.run_job(:work, nil), Process.info(self(), :messages)})
    """
    assert await elixir(code, peers=[node.name]) == ["{{:ok, 1}, {:messages, []}}"]


@pytest.mark.slow
async def test_gen_server_shares_the_jobs(node, mapper, nursery):
    await nursery.start(node.serve_jobs, "work", lambda _job: "python")
    code = """
        defmodule Worker do
          use GenServer
          def init(_), do: {:pg.join(:work, self()), nil}
          def handle_call(_, _, state), do: {:reply, {:ok, "elixir"}, state}
        end
        GenServer.start_link(Worker, nil)
        wait.(wait, :work, 2)
        IO.inspect(Enum.sort(Enum.uniq(for _ <- 1..50, do: Python.run_job(:work, 0))))
    """
    assert await elixir(code, peers=[node.name]) == ['[ok: "elixir", ok: "python"]']


@pytest.mark.slow
async def test_stream_by_name_or_node(mapper):
    def count(to):
        yield from range(to)
        raise KeyError("fig")

    async def serve(name, task_status):  # noqa: ASYNC128 - the server calls `started`
        async with open_node(name, cookie=COOKIE) as node:
            await node.serve_stream("count", count, task_status=task_status)

    name = unique("py")
    code = f"""
        IO.inspect(Python.stream(:count, 1000) |> Enum.take(3))
        try do
          Python.stream({{:count, :"{name}"}}, 2) |> Enum.each(&IO.inspect/1)
        catch
          :error, reason -> IO.inspect(reason)
        end
    """
    async with workers(serve, name):
        printed = await elixir(code, peers=[name])
    assert printed == ["[0, 1, 2]", "0", "1", '{:python_error, "KeyError", "\'fig\'"}']


@pytest.mark.slow
async def test_models_application_with_fake_models(mapper, tmp_path):
    embed, write = [block.text for block in blocks("elixir") if block.page == models.PAGE][-2:]
    models.save_programs(tmp_path)
    start = partial(run_python, "-m", "barnacle_trio", *models.COMMANDS["serve"], cwd=tmp_path)
    async with start(), start():
        code = f"{embed}\nIO.inspect({{length(vectors), hd(vectors)}})\n{write}"
        printed = await elixir(code, "my_elixir@127.0.0.1", "my_cookie")
    assert printed == ["{200, [10.0, 0.5]}", "The sea is deep and wide"]
