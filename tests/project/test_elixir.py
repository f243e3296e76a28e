"""What Elixir applications copy: `examples/elixir`, and what docs/models.md does with it."""

import re
from contextlib import asynccontextmanager
from functools import partial

import trio

from barnacle_trio import open_node
from tests.support.beam import COOKIE, unique
from tests.support.cli_lab import run_python
from tests.support.process import ROOT, run_program
from tests.support.programs import require_program

PATIENCE = 100
START = """
{:ok, _} = :pg.start_link()
wait = fn wait, group, size ->
  Process.sleep(10)
  if length(:pg.get_members(group)) < size, do: wait.(wait, group, size)
end
"""


async def elixir(code, name=None, cookie=COOKIE, peers=()):
    """Run code in an Elixir node that has the module `Python`; gives the lines that it prints."""
    require_program("erl")  # which it runs on
    lines = [START, *(f'true = Node.connect(:"{peer}")' for peer in peers), code]
    command = (
        *(require_program("elixir"), "--name", name or unique("elixir"), "--cookie", cookie),
        *("--erl", "-start_epmd false +S 1:1", "-r", ROOT / "examples/elixir/python.ex"),
        *("-e", "\n".join(lines)),
    )
    async with run_program(*command) as program:
        ended = await program.end(None, PATIENCE)
    assert ended.code == 0, ended
    return ended.out.splitlines()


@asynccontextmanager
async def workers(serve, *names):
    """Nodes that each run a task of the test's until the block ends."""
    async with trio.open_nursery() as nursery:
        for name in names:
            await nursery.start(serve, name)
        yield
        nursery.cancel_scope.cancel()


async def test_jobs_go_to_workers_that_are_idle_and_alive(mapper):
    names, done_by = (unique("one"), unique("two"), unique("leaves")), set()

    async def serve(name, task_status):  # noqa: ASYNC128 - passed on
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
            receive do: (_ -> exit(:crashed))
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


async def test_a_stream_from_any_node_or_a_certain_one(mapper):
    def count(to):
        yield from range(to)
        raise KeyError("fig")

    async def serve(name, task_status):  # noqa: ASYNC128 - passed on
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


async def test_the_application_of_docs_models(mapper, tmp_path):
    page = (ROOT / "docs/models.md").read_text()
    program, reader = re.findall(r"^```python\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    embed, write = re.findall(r"^```elixir\n(.*?)^```", page, re.MULTILINE | re.DOTALL)[-2:]
    (tmp_path / "models.py").write_text(program)
    (tmp_path / "reader.py").write_text(reader)
    start = partial(run_python, "models.py", cwd=tmp_path)
    async with start(), start():
        code = f"{embed}\nIO.inspect({{length(vectors), hd(vectors)}})\n{write}"
        printed = await elixir(code, "my_elixir@127.0.0.1", "my_cookie")
        async with run_python("reader.py", cwd=tmp_path) as python:
            assert (await python.end(None)).out == "200 vectors\n deep and wide"
    assert printed == ["{200, [1.0, 0.5]}", "The sea is deep and wide"]
