"""The first call of a program that was paused for so long that its worker has disconnected it."""

import os
import signal
import time

import pytest
import trio

from barnacle_trio import NodeName, NodeOptions, ProcessDown, epmd, open_barnacle, open_node
from tests.blocking.worker import count, double, worker_pid
from tests.support.beam import unique
from tests.support.platforms import needs_linux
from tests.support.process import PYTHON, WAIT_TIMEOUT, run_program, until
from tests.support.tls_lab import Lab

pytestmark = [pytest.mark.real_time, needs_linux("the state of a TCP connection")]

PAUSES = 2  # The call races with the task that reads the closed connection.

PRELUDE = """
import asyncio, ctypes, time, trio
from barnacle_trio import aio, blocking, open_client_node
from tests.blocking.worker import count, double

def pause():
    print("paused", flush=True)
    ctypes.PyDLL(None).getchar()  # Unlike `input`, this keeps the GIL.

async def run(node):
    return await node.run(double, 21)

async def run_many(node):
    async with node.run_many(double, [20, 1]) as jobs:
        return sum([job.result async for job in jobs])

async def stream(node):
    async with node.stream(count, 42) as items:
        return len([item async for item in items])

async def main(open_client, sleep, call):
    async with open_client() as node:
        while True:
            print("result", await call(node), flush=True)
            await sleep(1.5)  # `failure_timeout` applies once the caller has answered a probe.
            pause()

def blocking_main():
    with blocking.Client(connect_timeout=30) as client:
        while True:
            print("result", client.run(double, 21), flush=True)
            time.sleep(1.5)
            pause()
"""

CALLERS = {
    "trio": "trio.run(main, open_client_node, trio.sleep, run)",
    "run_many": "trio.run(main, open_client_node, trio.sleep, run_many)",
    "stream": "trio.run(main, open_client_node, trio.sleep, stream)",
    "asyncio": "asyncio.run(main(aio.open_client_node, asyncio.sleep, run))",
    "blocking": "blocking_main()",
}


async def check_calls_after_pauses(kind):
    async with (
        open_node(unique("worker"), failure_timeout=3) as worker,
        run_program(*PYTHON, "-c", PRELUDE + CALLERS[kind]) as caller,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(worker.serve, double, count)
        assert await caller.line("result") == "result 42"

        for _ in range(PAUSES):
            await caller.line("paused")
            await until(lambda: not worker.hidden_nodes.value)
            await trio.sleep(0.5)  # The worker closes its socket a little later.
            await caller.write("\n")
            assert await caller.line("result") == "result 42"
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    "kind",
    [pytest.param(kind, marks=() if kind == "trio" else pytest.mark.slow) for kind in CALLERS],
)
async def test_first_call_after_pause_reconnects(client_env, kind):
    await check_calls_after_pauses(kind)


@pytest.mark.slow
async def test_first_call_after_pause_reconnects_with_tls(client_env, monkeypatch, tmp_path):
    tls = Lab(tmp_path).options()
    monkeypatch.setenv("BARNACLE_TLS_CERT", str(tls.cert))
    monkeypatch.setenv("BARNACLE_TLS_KEY", str(tls.key))
    monkeypatch.setenv("BARNACLE_TLS_CA", str(tls.ca))
    await check_calls_after_pauses("trio")


# -- a worker dies during the pause ----------------------------------------------------------------


@pytest.fixture
async def caller(client_env):
    """Provide a node that does not listen, so that its pauses freeze no port mapper."""
    options = NodeOptions(name=NodeName(unique("caller")), hidden=True, listens=False)
    async with open_node(options) as node:
        yield node


def kill_during_pause(worker):
    """Kill a worker, and block the event loop, so that it cannot notice."""
    worker.kill()
    time.sleep(2)


async def test_call_fails_if_nothing_reconnects(caller, start_worker):
    worker = await trio.to_thread.run_sync(start_worker)
    await caller.connect(worker.name)
    await caller.run(worker_pid)

    kill_during_pause(worker)
    with pytest.raises(ProcessDown):
        await caller.run(worker_pid.options(timeout=WAIT_TIMEOUT))


async def test_call_fails_if_barnacle_is_paused(caller, start_worker):
    worker = await trio.to_thread.run_sync(start_worker)
    async with open_barnacle(epmd([worker.name]), caller) as barnacle:
        await caller.run(worker_pid)
        await barnacle.pause()

        kill_during_pause(worker)
        with pytest.raises(ProcessDown):
            await caller.run(worker_pid.options(timeout=WAIT_TIMEOUT))


async def test_healthy_worker_gets_calls_without_delay(caller, start_worker):
    dying, healthy = [await trio.to_thread.run_sync(start_worker) for _ in range(2)]
    async with open_barnacle(epmd([dying.name, healthy.name]), caller):
        used = set()
        while len(used) < 2:
            used.add(await caller.run(worker_pid))

        kill_during_pause(dying)
        assert await caller.run(worker_pid.options(start_timeout=0.01)) == healthy.process.pid


async def test_call_for_given_node_needs_no_barnacle(caller, start_worker):
    worker = await trio.to_thread.run_sync(start_worker)
    await caller.run(worker_pid.options(node=worker.name))

    kill_during_pause(worker)
    restarted = start_worker(worker.name)
    assert await caller.run(worker_pid.options(node=worker.name)) == restarted.process.pid


async def test_last_grant_of_dead_worker_gets_no_call(caller, start_worker, nursery):
    async def grant_and_restart_during_pause():
        await trio.sleep(0.2)
        os.kill(worker.process.pid, signal.SIGCONT)
        time.sleep(0.5)  # noqa: ASYNC251 - this is the pause
        kill_during_pause(worker)
        start_worker(worker.name)

    worker = await trio.to_thread.run_sync(start_worker)
    async with open_barnacle(epmd([worker.name]), caller):
        await caller.run(worker_pid)
        os.kill(worker.process.pid, signal.SIGSTOP)
        nursery.start_soon(grant_and_restart_during_pause)
        assert await caller.run(double, 21) == 42  # A function's first call waits for a grant.
