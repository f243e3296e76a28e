"""Remote functions in real worker programs, which are killed, frozen and drained."""

import itertools
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
import trio

from barnacle_trio import Atom, ConfigurationError, ProcessDown, RemoteError, open_node, remote
from tests.calls.remote import worker_program
from tests.calls.remote.shop import nap, read
from tests.calls.remote.worker_program import (
    COOKIE,
    Negative,
    Origin,
    compute,
    count,
    predict,
    work,
)
from tests.support.process import PYTHON, ROOT, run_program, until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
async def _own_port_mapper(mapper, monkeypatch):
    monkeypatch.setenv("ERL_EPMD_PORT", str(mapper.port))


@asynccontextmanager
async def open_workers(number, **options):
    """Yield a calling node, and the programs that it is connected to."""
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        caller = await enter(open_node("caller@127.0.0.1", cookie=COOKIE, **options))
        names = [f"worker{index}@127.0.0.1" for index in range(number)]
        command = (*PYTHON, worker_program.__file__)
        programs = [
            await enter(run_program(*command, name, PYTHONPATH=str(ROOT))) for name in names
        ]
        for name, program in zip(names, programs, strict=True):
            await program.line("ready")
            await caller.connect(name)
        await caller.wait_for_members("pg", Atom("remote:work"), 4 * number)
        yield caller, programs


def started(*programs):
    lines = [line for program in programs for line in program.lines]
    return [int(line.split()[1]) for line in lines if line.startswith("started")]


@pytest.mark.parametrize("fault", ["kill", "freeze"])
async def test_lost_call_runs_again_only_with_retries(fault):
    outcomes = {}

    async def call(retries):
        function = work.options(retries=retries)
        try:
            outcomes[retries] = await caller.run(function, retries, hangs_in_pid=victim.process.pid)
        except ProcessDown as error:
            outcomes[retries] = error.reason

    async with open_workers(2, failure_timeout=4) as (caller, (victim, survivor)):
        await caller.disconnect("worker1@127.0.0.1")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, 0)
            nursery.start_soon(call, 1)
            await victim.wait(lambda: len(started(victim)) == 2)
            if fault == "kill":
                await victim.kill()
            else:
                victim.freeze()
            await caller.connect("worker1@127.0.0.1")

        assert outcomes == {0: Atom("noconnection"), 1: Origin(1, survivor.process.pid)}
        await survivor.line("started")
        assert started(survivor) == [1]


async def test_drains_lose_and_repeat_no_call():
    numbers = itertools.count()
    finished = []
    is_over = False

    def next_numbers():
        while not is_over:
            yield next(numbers)

    async def call_one_by_one():
        for number in next_numbers():
            finished.append((await caller.run(work, number)).number)

    async def call_many():
        async with caller.run_many(work, next_numbers()) as done:
            finished.extend([job.result.number async for job in done])

    async with open_workers(3) as (caller, programs):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call_one_by_one)
            for program in programs[:2]:  # The first drains when idle, the second under load.
                await program.wait(partial(started, program))
                await program.write("drain\n")
                assert (await program.end(None)).code == 0
                nursery.start_soon(call_many)
                await trio.sleep(0.3)
            is_over = True

        expected = list(range(next(numbers)))
        assert sorted(finished) == expected
        await until(lambda: len(started(*programs)) >= len(expected))
        assert sorted(started(*programs)) == expected


async def test_in_process_from_a_main_module():
    async with open_workers(1) as (caller, (worker,)):
        results = [
            await caller.run(compute, Origin(4, 0)),
            await caller.run(predict, 2),
            *await read(caller, count, 2),
        ]
        assert [result.number for result in results] == [25, 6, 0, 1]
        assert worker.process.pid not in [result.pid for result in results]

        with pytest.raises(Negative, match="-1"):
            await caller.run(compute, Origin(-1, 0))
        with pytest.raises(RemoteError, match="ZeroDivisionError") as caught:
            await caller.run(compute, Origin(0, 0))
        assert "100 // origin.number" in caught.value.traceback


async def test_functions_that_cannot_run_in_a_process(single_node):
    @remote(in_process=True)
    def nested() -> None: ...

    with pytest.raises(ConfigurationError, match="top level of a module"):
        await single_node.serve(nested)
    with pytest.raises(ConfigurationError, match="is async"):
        await single_node.serve(remote(nap.implementation, in_process=True))
