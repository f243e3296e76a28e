"""Let the contestants take turns at each workload, and print their times and ratios."""

import os
import random
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter

from tests.benchmarks.compare.programs import ask, cpu_seconds, read_reply, start, with_children
from tests.benchmarks.compare.settings import environment
from tests.benchmarks.compare.workloads import CONTESTANTS, SCRIPTS, Workload
from tests.benchmarks.tables import median, print_table

FIRST_EPMD_PORT = 4480
MAX_OPERATIONS = 100_000
FUNCTION_LABELS = {
    "plain": "def",
    "coroutine": "async def",
    "plain_length": "def",
    "coroutine_length": "async def",
}


class Player:
    """The running processes of a contestant. It has its own port mapper, so its own cluster."""

    def __init__(self, stack, name, epmd_port):
        contestant = CONTESTANTS[name]
        self.name = name
        variables = environment(contestant.setting, stack.enter_context(TemporaryDirectory()))
        self.env = {**os.environ, **variables, "ERL_EPMD_PORT": str(epmd_port)}
        self.server, self.client = (
            program and stack.enter_context(start(program, env=self.env))
            for program in (contestant.server, contestant.client)
        )

    def processes(self):
        parents = filter(None, [self.client, self.server])
        return [process for parent in parents for process in with_children(parent)]

    def measure(self, method, function, operations, *arguments):
        """Return the wall seconds and the CPU seconds of one operation."""
        processes = self.processes()
        cpu_before = cpu_seconds(processes)
        seconds = ask(self.client, method, function, operations, *arguments)
        return seconds, (cpu_seconds(processes) - cpu_before) / operations

    def run_script(self):
        """Return the wall seconds and the CPU seconds until the script reaches its end."""
        script = f"{SCRIPTS[self.name]}\nimport time; print(time.process_time(), flush=True)"
        command = [sys.executable, "-c", script]
        started_at = perf_counter()
        with subprocess.Popen(command, env=self.env, stdout=subprocess.PIPE) as process:
            cpu = float(process.stdout.readline())
            return perf_counter() - started_at, cpu

    def reset_peak_memory(self):
        for process in self.processes():
            Path(f"/proc/{process.pid}/clear_refs").write_text("5")

    def peak_memory(self):
        """Return the sum of the processes' peaks, in bytes."""
        reports = [Path(f"/proc/{process.pid}/status").read_text() for process in self.processes()]
        return sum(1024 * int(size) for size in re.findall(r"VmHWM:\s*(\d+)", "".join(reports)))


@dataclass
class Entry:
    """A player's runs of one workload with one function: a row of the table."""

    workload: Workload
    player: Player
    function: str
    operations: int = 0
    base_memory: int = 0
    wall_times: list[float] = field(default_factory=list)
    cpu_times: list[float] = field(default_factory=list)

    def run(self, operations):
        if self.workload.method == "script":
            runs = [self.player.run_script() for _ in range(operations)]
            return [median(times) for times in zip(*runs, strict=True)]
        size = [self.workload.megabytes] if self.workload.megabytes else []
        return self.player.measure(self.workload.method, self.function, operations, *size)

    def prepare(self, seconds):
        """Warm up, and choose the number of operations that takes ``seconds`` of CPU time.

        With wall time, a busy machine would shorten the runs.
        """
        self.player.reset_peak_memory()
        self.base_memory = self.player.peak_memory()
        self.operations = step = self.workload.step
        self.run(step)  # The first use connects, imports, or starts processes.
        if self.workload.method == "script" or self.workload.max_copies:
            return

        def is_long_enough(operations):
            _, cpu = self.run(operations)
            self.operations = max(step, min(int(seconds / cpu), MAX_OPERATIONS) // step * step)
            return cpu * operations > seconds / 5 or operations >= MAX_OPERATIONS

        # One run can be long only because it started more threads or processes, so check twice.
        operations = step
        while not (is_long_enough(operations) and is_long_enough(operations)):
            operations *= 4

    def run_round(self):
        wall, cpu = self.run(self.operations)
        self.wall_times.append(wall)
        self.cpu_times.append(cpu)

    def copies(self):
        """Return the peak memory in copies of the array, including the caller's own."""
        return (self.player.peak_memory() - self.base_memory) / (self.workload.megabytes * 1e6)


def ratio(ours, theirs):
    """Return the median of the ratios of the rounds."""
    return median(our / their for our, their in zip(ours, theirs, strict=True))


def print_times(workload, ours, peers):
    def figures(entry):
        return entry.operations, 1e6 * median(entry.wall_times), 1e6 * median(entry.cpu_times)

    fastest = min(peers.values(), key=lambda entry: median(entry.wall_times), default=None)
    rows = []
    for entry in ours:
        label = entry.player.name
        if len(workload.functions) > 1:
            label += f", {FUNCTION_LABELS[entry.function]}"

        peer_name = workload.ours[entry.player.name]
        wall_ratio = cpu_ratio = fastest_ratio = "-"
        if peer := peers.get(peer_name):
            wall_ratio = ratio(entry.wall_times, peer.wall_times)
            cpu_ratio = ratio(entry.cpu_times, peer.cpu_times)
        if fastest:
            fastest_ratio = ratio(entry.wall_times, fastest.wall_times)
        goal = str(workload.own_goals.get(entry.player.name, workload.goal) or "-")
        rows.append((label, *figures(entry), peer_name, wall_ratio, goal, cpu_ratio, fastest_ratio))

    rows += [(name, *figures(entry), *[""] * 5) for name, entry in peers.items()]
    head = ("", "n", "wall us", "CPU us", "peer", "ratio", "goal", "CPU ratio", "to fastest")
    title = workload.title + (f" (fastest peer: {fastest.player.name})" if fastest else "")
    print_table(title, head, rows)


def print_memory(workload, ours, peers):
    rows = []
    for entry in ours:
        peer = peers[workload.ours[entry.player.name]]
        copies = (entry.copies(), str(workload.max_copies))
        beside = (peer.player.name, peer.copies(), entry.copies() / peer.copies())
        rows.append((entry.player.name, *copies, *beside))
    head = ("", "copies", "goal", "peer", "copies", "ratio")
    print_table(f"{workload.title}: peak memory of both sides", head, rows)


def run_workload(workload, players, rounds, seconds):
    ours = [
        Entry(workload, players[name], function)
        for name in workload.ours
        for function in workload.functions
    ]
    peers = {
        name: Entry(workload, players[name], workload.functions[0])
        for name in workload.peers
        if name in players
    }

    entries = [*ours, *peers.values()]
    for entry in entries:
        entry.prepare(seconds * workload.length)
    for _ in range(rounds):
        for entry in random.sample(entries, len(entries)):
            entry.run_round()

    print_times(workload, ours, peers)
    if workload.max_copies:
        print_memory(workload, ours, peers)


def find_missing(contestant):
    """Return a module or a program that the contestant needs, and that is not installed."""
    if contestant.program and not shutil.which(contestant.program):
        return contestant.program
    return next((module for module in contestant.needs if not find_spec(module)), None)


def run(workloads, rounds, seconds):
    wanted = {name for workload in workloads for name in (*workload.ours, *workload.peers)}
    with ExitStack() as stack:
        players = {}
        for epmd_port, name in enumerate(sorted(wanted), FIRST_EPMD_PORT):
            if missing := find_missing(CONTESTANTS[name]):
                print(f"{name} is left out, because {missing} is not installed", flush=True)
            else:
                players[name] = Player(stack, name, epmd_port)

        for player in players.values():
            if player.client:
                read_reply(player.client)
        for workload in workloads:
            run_workload(workload, players, rounds, seconds)
