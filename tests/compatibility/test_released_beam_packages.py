"""A release's copies of `python.ex` and of the Gleam package work against today's worker."""

from collections.abc import AsyncIterator

import pytest
import trio

from barnacle_trio import remote
from tests.compatibility.releases import MARKS, RELEASES, extract
from tests.support.beam import COOKIE, open_beam, unique
from tests.support.cli_lab import run_python
from tests.support.erlang import Erlang
from tests.support.process import ROOT, run_program
from tests.support.programs import require_program

pytestmark = [*MARKS, pytest.mark.parametrize("release", RELEASES)]

TIMEOUT_SECONDS = 100

# The last stream starts while the job worker restarts.
ELIXIR = """
{:ok, _} = :pg.start_link()
true = Node.connect(String.to_atom(hd(System.argv())))
IO.inspect(Python.run(:double, [21]))
IO.inspect(Enum.to_list(Python.run_stream(:count, [2])))

[worker | _] = :pg.get_members({:barnacle_jobs, 1, :"remote-stream:count"})
Process.exit(worker, :kill)
Process.sleep(10)
IO.inspect(Enum.to_list(Python.run_stream(:count, [3])))
"""

COUNT_IN_GLEAM = """
    python:fold(
        python:argument(python:function(<<"count">>), 3), 0, fun(Sum, N) -> {continue, Sum + N} end
    )
"""
KILL_JOB_WORKER = """
    exit(hd(pg:get_members({barnacle_jobs, 1, 'remote-stream:count'})), kill), timer:sleep(10)
"""


@remote
async def double(number: int) -> int:
    return 2 * number


@remote
async def count(to: int) -> AsyncIterator[int]:
    for number in range(to):
        yield number


@pytest.fixture
def examples(release, tmp_path):
    extract(release, "examples", tmp_path)
    return tmp_path / "examples"


async def test_elixir_module(examples, mapper, node, nursery):
    await nursery.start(node.serve, double, count)
    async with run_program(
        *(require_program("elixir"), "--name", unique("elixir"), "--cookie", COOKIE),
        *("--erl", "-start_epmd false", "-r", examples / "elixir/python.ex"),
        *("-e", ELIXIR, "--", node.name),
    ) as elixir:
        result = await elixir.end(None, TIMEOUT_SECONDS)

    assert result.out.splitlines() == ["{:ok, 42}", "[0, 1]", "[0, 1, 2]"], result


async def test_gleam_example(examples, mapper):
    flags = "-name my_gleam@127.0.0.1 -setcookie my_cookie -kernel start_pg true -start_epmd false"
    command = (require_program("gleam"), "dev")
    async with (
        run_python(ROOT / "examples/gleam/worker.py"),
        run_program(*command, cwd=examples / "gleam", ERL_FLAGS=flags) as gleam,
    ):
        result = await gleam.end(None, TIMEOUT_SECONDS)

    assert result.out.splitlines() == [
        *("90 cents", "fig: only 12 left", "KeyError: 'nut'"),
        *("THANK YOU", "come", "again"),
    ], result


async def test_gleam_stream_waits_for_a_job_worker_that_restarts(examples, mapper, node, nursery):
    project = examples / "gleam"
    command = [require_program("gleam"), "build"]
    await trio.run_process(command, cwd=project, capture_stdout=True, capture_stderr=True)
    await nursery.start(node.serve, count)

    flags = ("-pa", project / "build/dev/erlang/barnacle_trio/ebin", "-kernel", "start_pg", "true")
    async with open_beam(Erlang("", require_program("erl")), flags=flags) as gleam:
        await node.connect(gleam.name)
        assert await gleam.eval(COUNT_IN_GLEAM) == "{ok,3}"
        assert await gleam.eval(f"{KILL_JOB_WORKER}, {COUNT_IN_GLEAM}") == "{ok,3}"
