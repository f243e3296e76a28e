"""Measure how fast many processes form a full mesh, compared with BEAM. Takes ten minutes."""

import json
import math
import os
import re
import sys
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial
from tempfile import TemporaryDirectory

import trio

from tests.benchmarks.quota import cpu_seconds, limit_cpu
from tests.benchmarks.tables import median, print_table
from tests.support.beam import COOKIE
from tests.support.cluster_history import History
from tests.support.cluster_lab import Peer, beam_command
from tests.support.epmd_lab import real_epmd
from tests.support.erlang import require_erlangs
from tests.support.ports import free_port
from tests.support.process import run_program

SIZE = 100
RUNS = 3
MESH_TIMEOUT = 180.0
MAX_LOG_LINES = 5
MAX_LOG_LINE_LENGTH = 150
VARIABLE_PARTS = re.compile(r"\bn\d+@[\d.]+|(?<!within )\b\d[\d.:]*")
"""Node names and numbers other than timeouts, which are masked to group similar log lines."""


def python_command(name, names):
    """Return the command line of a Python node with default options."""
    spec = {"name": name, "cookie": COOKIE, "discover": names, "barnacle": {}, "log": "WARNING"}
    return [sys.executable, "-m", "tests.support.cluster_program", json.dumps(spec)]


def beam_node_command(name, names):
    others = [other for other in names if other != name]
    return beam_command(require_erlangs()[0], name, COOKIE, others)


KINDS = {
    "BEAM that dials every 5 s": (beam_node_command, True),
    "barnacle, no port mapper runs": (python_command, False),
    "barnacle, epmd runs": (python_command, True),
}
"""For each kind of cluster: the function that builds a command line, and whether epmd runs."""


async def run_cluster(command, size, *, with_epmd, share):
    """Run ``size`` processes until they form a full mesh or `MESH_TIMEOUT` expires.

    ``share`` limits each process to that fraction of a core. Return the elapsed seconds, the cells
    for the table, and a count of the log lines.
    """
    port = free_port()
    history = History()
    names = [f"n{number}@127.0.0.1" for number in range(size)]

    async with AsyncExitStack() as stack:
        folder = stack.enter_context(TemporaryDirectory())
        env = require_erlangs()[0].environ(
            ERL_EPMD_PORT=str(port),
            ERL_EPMD_ADDRESS="127.0.0.1",
            ERL_CRASH_DUMP_SECONDS="0",
            HOME=folder,
            # Cache bytecode, as an installed package would. The first process compiles it.
            PYTHONPYCACHEPREFIX=folder,
            PYTHONDONTWRITEBYTECODE="",
        )
        async with run_program(*python_command(names[0], []), env=env) as first:
            await first.line("start")

        if with_epmd:
            await stack.enter_async_context(real_epmd(port))
        started_at = history.now

        async with AsyncExitStack() as running:
            peers = []
            for name in names:
                kind = partial(Peer, name, history=history)
                opening = run_program(*command(name, names), kind=kind, env=env)
                peers.append(await running.enter_async_context(opening))

            nursery = await running.enter_async_context(trio.open_nursery())
            if share is not None:
                nursery.start_soon(limit_cpu, [peer.process.pid for peer in peers], share)

            def connections():  # Both ends report each connection.
                return sum(map(len, history.met.values())) // 2

            pairs = size * (size - 1) // 2
            with trio.move_on_after(MESH_TIMEOUT) as scope:
                await history.until(lambda: connections() == pairs, math.inf, "a full mesh")

            duration = history.now - started_at
            elapsed = math.inf if scope.cancelled_caught else duration
            alive = [peer.process for peer in peers if peer.process.returncode is None]
            cpu = sum(cpu_seconds(process.pid) for process in alive)
            nursery.cancel_scope.cancel("the run is over")
            connected = connections()
            starts = {event.node: event.at - started_at for event in history.since(0, "start")}
            failed = sum(
                peer.process.returncode is not None or peer.name not in starts for peer in peers
            )
            downs = len(history.since(0, "down"))
            lines = [line for peer in peers for line in (*peer.lines, *peer.err.splitlines())]

    figures = (
        f"{elapsed:.1f}" if elapsed < math.inf else f"{connected}/{pairs}",
        f"{max(starts.values()):.1f}" if len(starts) == size else "-",
        round(cpu),
        f"{cpu / duration:.1f}",
        failed,
        downs,
    )
    logged = (line.strip() for line in lines if line.split(" ")[0] not in Peer.EVENT_KINDS)
    return elapsed, figures, Counter(VARIABLE_PARTS.sub("_", line) for line in logged)


async def main(title="crowd", *, size=SIZE, runs=RUNS, share=None):
    """Run each kind of cluster in turn, and print a table and the most frequent log lines.

    The variables ``CROWD_SIZE`` and ``CROWD_RUNS`` override the arguments.
    """
    size = int(os.environ.get("CROWD_SIZE", size))
    runs = int(os.environ.get("CROWD_RUNS", runs))
    results_by_kind = {label: [] for label in KINDS}

    for _ in range(runs):
        for label, (command, with_epmd) in KINDS.items():
            results_by_kind[label].append(
                await run_cluster(command, size, with_epmd=with_epmd, share=share)
            )

    rows = []
    log_lines = []
    beam_time = None

    for label, results in results_by_kind.items():
        times, figures, logged = zip(*results, strict=True)
        elapsed = median(times)
        beam_time = beam_time or elapsed
        formed = (
            [elapsed, elapsed / beam_time] if max(elapsed, beam_time) < math.inf else [elapsed, "-"]
        )
        each_run = [" ".join(map(str, item)) for item in zip(*figures, strict=True)]
        rows.append((label, *formed, *each_run))
        log_lines += [(label, *item) for item in sum(logged, Counter()).most_common(MAX_LOG_LINES)]

    print_table(
        f"{title}: {size} processes in a full mesh, {runs} runs",
        ("", "seconds", "ratio", "each run", "all started", "CPU, s", "cores", "failed", "downs"),
        rows,
    )
    print(f"  each run: seconds, or the number of connections after {MESH_TIMEOUT:g} s")
    print("  all started: seconds until the last node was up; downs: counted at both ends")
    for label, line, times in log_lines:
        print(f"  {label}: {times} times {line[:MAX_LOG_LINE_LENGTH]}")


pods = partial(main, "pods, 0.1 of a core each", size=60, runs=1, share=0.1)
"""The same benchmark with each process limited to a tenth of a core, like a small container.

Everything takes ten times longer, which reveals timeouts that are too short.
"""
