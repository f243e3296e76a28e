"""Contend for locks, names and singletons while nodes randomly join, leave, die and are cut off.

`schedules` runs in memory on a virtual clock: thousands of schedules take minutes, and a seed
reproduces each of them. `owners` and `takeover` use real Python and BEAM nodes.
"""

import json
import logging
import os
import random
import sys
from collections import Counter
from contextlib import contextmanager, suppress
from itertools import product
from math import inf
from signal import SIGTERM

import trio
from trio.testing import MockClock

from barnacle_trio import ConnectError
from barnacle_trio._beam.connections import writer
from barnacle_trio._beam.processes import gen_server
from barnacle_trio._execution import shared_tasks
from barnacle_trio.testing import MemoryNetwork
from tests.lab.scenarios import Trial, hosts, scenario
from tests.support.cluster_history import Fault, History, choose_cut
from tests.support.erlang import require_erlangs
from tests.support.owners import THINGS, Judge, contend
from tests.support.process import KILL_SIGNAL, ROOT

FAILURE_TIMEOUT = 2.0
NODE_OPTIONS = ({"member": True}, {"member": True}, {}, {"hidden": True})


class Schedule:
    """One random sequence of faults, during which all nodes contend for the same resource."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.resource = THINGS[seed % 3]
        self.network = MemoryNetwork()
        self.history = History(trio.current_time)
        self.names = [
            f"{letter}@memory" for letter in self.rng.sample("abcde", self.rng.choice([3, 3, 4]))
        ]
        # One member never leaves, so that global names are always available.
        self.permanent_node, *others = self.names
        self.kinds = {
            self.permanent_node: NODE_OPTIONS[0],
            **{name: self.rng.choice(NODE_OPTIONS) for name in others},
        }
        self.nodes = {}
        self.stoppers = {}
        self.leaving = set()

    async def run(self):
        async with trio.open_nursery() as self.nursery:
            for name in self.names:
                await self.nursery.start(self.run_node, name)

            async with trio.open_nursery() as events:
                for _ in range(self.rng.choice([1, 1, 2, 3])):
                    await trio.sleep(self.rng.choice([0, 0.01, 1, 2]) * self.rng.random())
                    events.start_soon(self.rng.choice([self.restart] * 3 + [self.cut]))

            await trio.sleep(2 * FAILURE_TIMEOUT if self.history.faults else 1)
            self.nursery.cancel_scope.cancel()

        return Judge(self.history, self.resource, self.history.faults)

    async def run_node(self, name, *, task_status):
        """Run a node that connects to all others and contends for the resource."""
        stopped = trio.Event()
        with trio.CancelScope() as scope:
            opening = self.network.open_node(
                name,
                failure_timeout=FAILURE_TIMEOUT,
                connect_timeout=FAILURE_TIMEOUT,
                **self.kinds[name],
            )

            async with opening as node, trio.open_nursery() as nursery:
                self.nodes[name] = node
                self.stoppers[name] = (scope, stopped)

                def report(what, resource):
                    if self.nodes.get(name) is node:  # A killed node reports nothing more.
                        self.history.record(what, name, reason=resource)

                await self.connect_all(node)
                nursery.start_soon(self.keep_connecting, node)
                report("start", "")
                task_status.started()
                await contend(node, self.resource, report, self.rng)
                nursery.cancel_scope.cancel()

        stopped.set()

    async def connect_all(self, node):
        for other in tuple(self.nodes):
            if other not in node._runtime.peers:
                with suppress(ConnectError):
                    await node.connect(other)

    async def keep_connecting(self, node):
        with suppress(trio.ClosedResourceError):
            while True:
                await trio.sleep(0.3)
                await self.connect_all(node)

    async def restart(self):
        """Drain, kill or close a random node, and start it again."""
        candidates = [
            name for name in self.names if name not in (self.permanent_node, *self.leaving)
        ]
        if not candidates:
            return

        name = self.rng.choice(candidates)
        self.leaving.add(name)
        how = self.rng.choice(["SIGTERM", "SIGTERM", "SIGKILL", "closed"])
        self.history.record("fault", name, reason=how)
        node = self.nodes[name]
        scope, stopped = self.stoppers[name]
        if how == "SIGTERM":
            await node.drain(5)

        if how == "SIGKILL":
            del self.nodes[name]
            # Its tasks take a moment to stop, and must not make connections meanwhile.
            node._runtime.phase.is_draining = True
            node._runtime.dialler.cancel_dials()
            node._runtime.handshake_server.refuse()

            for pair, wires in self.network._wires.items():
                for wire in tuple(wires) if name in pair else ():
                    wire.send.close()
                    wire.receive.close()

        scope.cancel()
        await stopped.wait()
        self.nodes.pop(name, None)
        await trio.sleep(self.rng.choice([0, 1]) * self.rng.random())
        await self.nursery.start(self.run_node, name)
        self.leaving.discard(name)

    async def cut(self):
        """Partition the network for a random time."""
        cut = choose_cut(self.rng.choice(["partition", "alone"]), self.names, self.rng)
        fault = Fault({frozenset(pair) for pair in cut}, begin=self.history.now)
        self.history.faults.append(fault)
        for pair in cut:
            self.network.cut(*pair)

        await trio.sleep(self.rng.choice([1, 4]) * FAILURE_TIMEOUT * self.rng.random())
        fault.end = self.history.now

        # The judge relies on the recorded faults, so do not end another cut that is still open.
        open_cuts = [other.pairs for other in self.history.faults if other.end == inf]
        for pair in cut:
            if not any(frozenset(pair) in pairs for pairs in open_cuts):
                self.network.heal(*pair)


def run_schedule(seed):
    """Run the schedule for a seed deterministically. Return the schedule and its judge."""
    random.seed(seed)
    for module in (shared_tasks, gen_server, writer):
        module.perf_counter = trio.current_time

    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True
    trio._core._run._r.seed(seed)

    async def run():
        schedule = Schedule(seed)
        return schedule, await schedule.run()

    return trio.run(run, clock=MockClock(autojump_threshold=0))


async def schedules(seed=0, *, count=100, jobs=2):
    """Run reproducible random schedules in memory, and check that there are never two owners."""
    trial = Trial("schedules", seed)
    begun = 0
    failures = []
    longest = {}

    async def run_some(first):
        nonlocal begun
        command = [sys.executable, "-m", "tests.lab.owners", *map(str, (first, seed + count, jobs))]
        # A fixed hash seed makes the iteration order of sets reproducible.
        env = {**os.environ, "PYTHONHASHSEED": "0"}
        result = await trio.run_process(command, capture_stdout=True, env=env, cwd=ROOT)

        for line in result.stdout.splitlines():
            resource, number, gaps, wrong = json.loads(line)
            begun += number
            if wrong:
                failures.append(wrong)

            for how, gap in gaps.items():
                longest[resource, how] = max(gap, longest.get((resource, how), 0))

    async with trio.open_nursery() as nursery:
        for number in range(jobs):
            nursery.start_soon(run_some, seed + number)

    trial.history = "\n".join(failures)
    trial.record("schedules", count, inf)
    trial.record("owners", begun, inf)
    trial.record("failed schedules", len(failures), 0)
    record_gaps(trial, longest)
    return trial


def record_gaps(trial, longest, prefix=""):
    for (resource, how), gap in sorted(longest.items()):
        if how in ("SIGTERM", "SIGKILL"):
            trial.record(f"{prefix}no {resource} after {how}, worst, s", gap, inf)


# -- real nodes -----------------------------------------------------------------------------------


@contextmanager
def frozen(program):
    program.freeze()
    yield
    program.thaw()


@scenario
async def owners(trial, *, seconds=40, nodes=3, mixed=1):
    """Check for single ownership while real nodes leave, crash, freeze and are partitioned."""
    kinds = hosts(nodes, mixed=mixed)
    separations = []

    async with trial.cluster(kinds, members="ab", owns=THINGS, turns={"hold": 0.5}) as cluster:
        while cluster.history.now < seconds:
            await trio.sleep(trial.rng.uniform(1, 5))
            host = trial.rng.choice([*kinds])
            how = trial.rng.choice(["restart", "restart", "cut", "freeze"])

            if how == "restart":
                with cluster.record_fault(f"{host} is restarted", whole=[host]):
                    await cluster.end(host, trial.rng.choice([SIGTERM, KILL_SIGNAL]))
                    await trio.sleep(trial.rng.uniform(0, 2))
                    await cluster.start(host)

                continue

            if how == "cut":
                cut = choose_cut("partition", cluster.members, trial.rng)
                recording = cluster.record_fault("partition", between=cut)
                injection = cluster.lan.cut(*cut)
            else:
                recording = cluster.record_fault(f"{host} is frozen", whole=[host])
                injection = frozen(cluster[host].program)

            with recording as fault, injection:
                separations.append(fault)
                await trio.sleep(trial.rng.uniform(0.5, 15))

        longest = {}
        for resource in THINGS:
            judge = Judge(cluster.history, resource, separations, idle=10, settle=30)
            print(*judge.wrong, sep="\n")
            trial.record(f"acquisitions of the {resource}", judge.begun, inf)
            trial.record(f"violations for the {resource}", len(judge.wrong), 0)
            longest |= {(resource, how): gap for how, gap in judge.longest.items()}

    record_gaps(trial, longest)


@scenario
async def takeover(trial, *, rounds=3):
    """Time the takeover of a lock or singleton after a drain or kill, compared with OTP."""
    turns = {"hold": 3600, "ending": 0}
    owned = THINGS[::2]
    beams = dict.fromkeys("xyz", require_erlangs()[-1])

    for kind, kinds in (("Python", hosts(3)), ("OTP", beams)):
        longest = Counter()
        async with trial.cluster(kinds, members=kinds, owns=owned, turns=turns) as cluster:
            history = cluster.history
            host_of = {cluster[host].name: host for host in kinds}

            async def wait_event(what, resource, since, node="", history=history):
                """Wait for a matching event, from any node by default, and return the latest."""

                def find():
                    events = [
                        event for event in history.since(since, what) if event.reason == resource
                    ]
                    return [event for event in events if node in ("", event.node)]

                await history.until(find, 60, f"{what} {resource}")
                return find()[-1]

            for resource, how in rounds * [*product(owned, (SIGTERM, KILL_SIGNAL))]:
                name = (await wait_event("begins", resource, 0)).node
                with cluster.record_fault(f"{name} ends", whole=[host_of[name]]) as fault:
                    await cluster.end(host_of[name], how)
                    gap = (await wait_event("begins", resource, fault.begin)).at - fault.begin
                    longest[resource, how.name] = max(gap, longest[resource, how.name])
                    await cluster.start(host_of[name])
                    for wanted in owned:
                        await wait_event("wants", wanted, fault.begin, name)

        record_gaps(trial, longest, f"{kind}: ")


if __name__ == "__main__":
    logging.disable()
    for number in range(*map(int, sys.argv[1:])):
        schedule, judge = run_schedule(number)
        lines = []
        if judge.wrong:
            lines = [f"seed {number}, {schedule.resource}", *judge.wrong, str(schedule.history)]
        print(
            json.dumps([schedule.resource, judge.begun, judge.longest, "\n".join(lines)]),
            flush=True,
        )
