"""Overload and frozen workers with real processes, in real time.

The callers are blocking clients under gunicorn, or Elixir processes that use ``python.ex``.
"""

import itertools
import math
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from tempfile import TemporaryDirectory

import trio

from barnacle_trio.epmd import serve_epmd
from tests.lab.scenarios import Trial
from tests.support.beam import COOKIE, unique
from tests.support.elixir import elixir_environment
from tests.support.ports import free_port
from tests.support.process import ROOT, run_program

PROGRAM = "tests.support.overload_program"
START_TIMEOUT = 120
RUN_TIME = 0.25
CALL_TIMEOUT = 1.5
WARM_UP_SECONDS = 4  # The queue has reached its full length by then.

ELIXIR_CALLER = """
{:ok, _} = :pg.start_link()
for worker <- System.argv(), do: true = Node.connect(String.to_atom(worker))
Python.run!(:work, [0.0])
IO.puts("ready")

for line <- IO.stream() do
  [number, seconds, timeout] = String.split(line)

  spawn_link(fn ->
    case Python.run(:work, [String.to_float(seconds)], [], timeout: String.to_integer(timeout)) do
      {:ok, pid} -> IO.puts("#{number} #{pid}")
      {:error, %{reason: :timeout}} -> IO.puts("#{number} timeout")
    end
  end)
end
"""


@asynccontextmanager
async def open_gunicorn(env, processes, threads):
    async def call(seconds):
        async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
            await stream.send_all(f"GET /{seconds}/{CALL_TIMEOUT} HTTP/1.0\r\n\r\n".encode())
            response = b"".join([chunk async for chunk in stream]).decode()
        assert response.startswith("HTTP/1.0 200"), server.err
        return response.partition("\r\n\r\n")[2]

    port = free_port()
    command = (
        *(sys.executable, "-m", "gunicorn", f"--bind=127.0.0.1:{port}", "--timeout=0"),
        *(f"--workers={processes}", f"--threads={threads}", f"--config=python:{PROGRAM}", PROGRAM),
    )
    with TemporaryDirectory() as home:
        async with run_program(*command, **env, HOME=home) as server:
            try:
                for _ in range(processes):
                    await server.line("ready", seconds=START_TIMEOUT)
                yield call
            finally:
                with trio.CancelScope(shield=True):  # Killing it would leave its processes behind.
                    await server.end(seconds=START_TIMEOUT)


@asynccontextmanager
async def open_elixir(env, workers):
    async def call(seconds):
        number = next(numbers)
        async with writing:
            await program.write(f"{number} {seconds} {round(1000 * CALL_TIMEOUT)}\n")
        return (await program.take(lambda line: line.startswith(f"{number} "))).split()[1]

    numbers = itertools.count()
    writing = trio.Lock()
    command = (
        *("elixir", "--name", unique("elixir"), "--cookie", COOKIE),
        *("--erl", "-start_epmd false -connect_all false +sbwt none +S 1:1"),
        *("-r", ROOT / "examples/elixir/python.ex", "-e", ELIXIR_CALLER, "--", *workers),
    )
    async with run_program(*command, env=elixir_environment(extra=False), **env) as program:
        await program.line("ready", seconds=START_TIMEOUT)
        yield call


@asynccontextmanager
async def open_service(caller, *, workers, processes=1, threads=1):
    """Yield the programs of the workers, and a function that makes a call of some seconds.

    That function returns the pid of the worker as a string, or "timeout".
    """
    if caller not in ("gunicorn", "elixir"):
        raise ValueError(f"expected caller=gunicorn or caller=elixir, got {caller}")

    port = free_port()
    env = {"ERL_EPMD_PORT": str(port), "BARNACLE_COOKIE": COOKIE, "BARNACLE_STRATEGY": "local-epmd"}
    names = [unique("worker") for _ in range(workers)]

    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        stack.callback(nursery.cancel_scope.cancel)
        await nursery.start(partial(serve_epmd, port=port))
        programs = [
            await stack.enter_async_context(run_program(sys.executable, "-m", PROGRAM, name, **env))
            for name in names
        ]
        for program in programs:
            await program.line("ready", seconds=START_TIMEOUT)

        if caller == "elixir":
            yield programs, await stack.enter_async_context(open_elixir(env, names))
        else:
            yield programs, await stack.enter_async_context(open_gunicorn(env, processes, threads))


async def overload(seed=0, *, caller="gunicorn", load=1.5, processes=9, seconds=20):
    """Call one slot at ``load`` times its capacity, from gunicorn or from Elixir."""
    trial = Trial("overload", seed)
    interval = RUN_TIME / load
    threads = math.ceil(CALL_TIMEOUT / interval / processes)  # Enough for all calls in flight.
    successes = 0

    async def call_at(time):
        nonlocal successes
        await trio.sleep_until(time)
        if await call(RUN_TIME) != "timeout" and end - seconds < trio.current_time() <= end:
            successes += 1

    async with (
        open_service(caller, workers=1, processes=processes, threads=threads) as (_, call),
        trio.open_nursery() as nursery,
    ):
        start = trio.current_time()
        end = start + WARM_UP_SECONDS + seconds
        for number in range(int((end - start) / interval)):
            nursery.start_soon(call_at, start + (number + trial.rng.random()) * interval)

    trial.record("successful calls", successes, math.inf)
    trial.record("capacity that was lost, %", 100 - 100 * successes * RUN_TIME / seconds, 15)
    return trial


async def frozen_worker(seed=0, *, caller="gunicorn", calls=99):
    """Make one call at a time, while SIGSTOP holds one of two workers."""
    trial = Trial("frozen_worker", seed)

    async def wait_until_used(worker):
        with trio.fail_after(START_TIMEOUT):
            while await call(0.0) != str(worker.process.pid):
                pass

    async with open_service(caller, workers=2) as (workers, call):
        for worker in workers:
            await wait_until_used(worker)

        frozen = trial.rng.choice(workers)
        frozen.freeze()
        replies = [await call(0.0) for _ in range(calls)]
        frozen.thaw()
        await wait_until_used(frozen)

    trial.record("timeouts", replies.count("timeout"), 2)
    return trial
