"""A release's callers lose no call to a cordon, and use the worker again after it."""

import json
from collections import Counter
from collections.abc import AsyncIterator

import pytest
import trio

from barnacle_trio import current_node, open_node, remote
from tests.compatibility.releases import MARKS, RELEASES, extract
from tests.support.beam import COOKIE, unique
from tests.support.process import run_program, until
from tests.support.programs import require_program

pytestmark = [*MARKS, pytest.mark.parametrize("release", RELEASES)]

TIMEOUT_SECONDS = 100
ROUNDS = 5

# Both callers keep making calls, and read streams, until `record` returns false.
PYTHON = """
import itertools, sys, trio
from collections.abc import AsyncIterator
from barnacle_trio import open_node, remote

@remote
async def record(number: int) -> bool: ...

@remote
async def record_streamed(number: int) -> AsyncIterator[bool]:
    yield False

numbers = itertools.count()

async def keep_calling(node):
    while await node.run(record, next(numbers)):
        async with node.stream(record_streamed, next(numbers)) as items:
            [_] = [item async for item in items]

async def main(name, cookie, *workers):
    async with open_node(name, cookie=cookie) as node, trio.open_nursery() as nursery:
        for worker in workers:
            await node.connect(worker)
        for _ in range(6):
            nursery.start_soon(keep_calling, node)
    print(next(numbers))

trio.run(main, *sys.argv[1:])
"""

ELIXIR = """
{:ok, _} = :pg.start_link()
for worker <- System.argv(), do: true = Node.connect(String.to_atom(worker))
numbers = :atomics.new(1, [])
next = fn -> :atomics.add_get(numbers, 1, 1) - 1 end

keep_calling = fn again ->
  {:ok, continues} = Python.run(:record, [next.()])
  if continues do
    [_] = Enum.to_list(Python.run_stream(:record_streamed, [next.()]))
    again.(again)
  end
end

tasks = for _ <- 1..6, do: Task.async(fn -> keep_calling.(keep_calling) end)
Task.await_many(tasks, :infinity)
IO.puts(next.())
"""


@pytest.mark.parametrize("language", ["python", "elixir"])
async def test_each_call_runs_once(release, language, run_version, node, nursery, tmp_path):
    numbers = []
    runs = Counter()
    is_over = trio.Event()

    @remote(max_concurrent=2)
    async def record(number: int) -> bool:
        numbers.append(number)
        runs[current_node().name] += 1
        await trio.sleep(0.005)
        return not is_over.is_set()

    @remote(max_concurrent=2)
    async def record_streamed(number: int) -> AsyncIterator[bool]:
        yield await record(number)

    async def wait_for_runs(worker):
        goal = runs[worker.name] + 20
        await until(lambda: runs[worker.name] >= goal)

    def run_caller(*workers):
        if language == "python":
            return run_version(release, PYTHON, unique("caller"), COOKIE, *workers)
        extract(release, "examples", tmp_path)
        return run_program(
            *(require_program("elixir"), "--name", unique("elixir"), "--cookie", COOKIE),
            *("--erl", "-start_epmd false", "-r", tmp_path / "examples/elixir/python.ex"),
            *("-e", ELIXIR, "--", *workers),
        )

    async with open_node(unique("other"), cookie=COOKIE) as other:
        for worker in node, other:
            await nursery.start(worker.serve, record, record_streamed)

        async with run_caller(node.name, other.name) as caller:
            for _ in range(ROUNDS):
                await wait_for_runs(node)
                assert await node.cordon(grace=TIMEOUT_SECONDS)
                before = runs[node.name]
                await wait_for_runs(other)
                assert runs[node.name] == before

                # Calls that wait while both workers are cordoned must continue too.
                await other.cordon(grace=0)
                await node.uncordon()
                await wait_for_runs(node)
                await other.uncordon()
            is_over.set()
            result = await caller.end(None, TIMEOUT_SECONDS)

    assert result.code == 0, result
    assert sorted(numbers) == list(range(json.loads(result.out)))
