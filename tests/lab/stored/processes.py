"""Runs the witness with real processes, in real time."""

import json
import random
import signal
import statistics
import sys
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from barnacle_trio import epmd, open_client_node
from barnacle_trio.epmd import Epmd, serve_epmd
from tests.calls.stored.stores import create_store
from tests.lab.scenarios import Trial
from tests.lab.stored import accounts, proxy
from tests.lab.stored.audit import Audit
from tests.lab.stored.callers import Callers, Watch
from tests.support.beam import COOKIE
from tests.support.cli_lab import command, environ
from tests.support.ports import free_port
from tests.support.postgres_server import postgres_cluster
from tests.support.process import run_program

CLUSTERS = {side: [f"{side}{number}@127.0.0.1" for number in (1, 2)] for side in "ab"}
SETTINGS = ("fsync=on", "max_connections=100")
FAULTS = ("kill", "kill", "drain", "freeze", "freeze", "cut", "cut", "cut", "restart_database")
TIMEOUT = 180  # seconds, for a start or a recovery on a busy machine


class Site:
    """The database and both clusters. Each fault returns when all keys answer again.

    Attributes:
      clients: a node for each cluster.
      recoveries: for each kind of fault, the seconds until all keys have answered.
    """

    def __init__(self, stack, nursery, database, journal, callers):
        self.clients = []
        self.recoveries = defaultdict(list)
        self.programs = []
        self._stack = stack
        self._nursery = nursery
        self._database = database
        self._callers = callers
        self._epmd_port = free_port()
        self._env = environ(
            ERL_EPMD_PORT=str(self._epmd_port), **{accounts.JOURNAL_VARIABLE: str(journal)}
        )
        self._workers = {}
        self._proxies = {
            name: proxy.Proxy(database.port) for names in CLUSTERS.values() for name in names
        }

    async def start(self):
        await self._database.start(*SETTINGS)
        await create_store(self._database.dsn())
        await self._nursery.start(partial(serve_epmd, port=self._epmd_port))

        for name, link in self._proxies.items():
            await link.start(self._nursery)
            await self._launch(name)
        for worker in self._workers.values():
            await worker.line(" serves ", TIMEOUT)
        for names in CLUSTERS.values():
            client = open_client_node(epmd(names), cookie=COOKIE, epmd=Epmd(port=self._epmd_port))
            self.clients.append(await self._stack.enter_async_context(client))

    async def _launch(self, name):
        words = command(
            *("serve", accounts.__name__, "--name", name),
            *("--strategy", f"epmd:{','.join(CLUSTERS[name[0]])}"),
        )
        store = self._database.dsn(port=self._proxies[name].port)
        program = run_program(*words, env=self._env, BARNACLE_STORE=store)
        self._workers[name] = await self._stack.enter_async_context(program)
        self.programs.append(self._workers[name])

    async def replace_exited_workers(self):
        for name, worker in self._workers.items():
            if worker.process.returncode is not None:
                problem = f"{name} has exited with {worker.process.returncode}:\n{worker.err}"
                print(problem, file=sys.stderr)
                self._callers.problems.append(problem)
                await self._restart(name)

    async def _restart(self, name):
        await self._workers[name].end(None, TIMEOUT)
        await self._launch(name)
        await self._workers[name].line(" serves ", TIMEOUT)

    async def _time_recovery(self, label):
        began = trio.current_time()
        with trio.move_on_after(TIMEOUT) as reading:
            async with trio.open_nursery() as nursery:
                for client in self.clients:
                    nursery.start_soon(self._callers.read_all, client)
        if reading.cancelled_caught:
            logs = [f"{name}:\n{worker.err[-4000:]}" for name, worker in self._workers.items()]
            problem = "\n".join([f"some keys do not answer after {label}", *logs])
            print(problem, file=sys.stderr)
            self._callers.problems.append(problem)
        self.recoveries[label].append(trio.current_time() - began)

    async def _replace(self, signal_number, label):
        name = random.choice([*self._workers])
        self._workers[name].process.send_signal(signal_number)
        await self._time_recovery(label)
        await self._restart(name)

    async def kill(self):
        await self._replace(signal.SIGKILL, "SIGKILL")

    async def drain(self):
        await self._replace(signal.SIGTERM, "SIGTERM")

    async def freeze(self):
        worker = random.choice([*self._workers.values()])
        worker.freeze()
        if random.random() < 0.5:
            await self._time_recovery("SIGSTOP")
        await trio.sleep(random.uniform(0.5, 4))
        worker.thaw()
        await self._time_recovery("SIGCONT")

    async def cut(self):
        links = random.sample([*self._proxies.values()], random.randint(1, len(self._proxies)))
        fault = random.choice(proxy.FAULTS)
        for link in links:
            link.fault = fault
        await trio.sleep(35 if random.random() < 0.05 else random.uniform(1, 8))
        for link in links:
            link.fault = None
        await self._time_recovery(f"the end of {fault}")

    async def restart_database(self):
        await random.choice([self._database.stop, self._database.kill])()
        await trio.sleep(random.uniform(0, 3))
        await self._database.start(*SETTINGS)
        await self._time_recovery("the database's restart")

    async def wait_for_planned_calls(self):
        with trio.fail_after(TIMEOUT):
            while await self._database.execute("SELECT 1 FROM barnacle_planned"):  # noqa: ASYNC110
                await trio.sleep(0.5)


@asynccontextmanager
async def open_site(journal, callers):
    with postgres_cluster() as database:
        async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
            stack.callback(nursery.cancel_scope.cancel)
            site = Site(stack, nursery, database, journal, callers)
            await site.start()
            yield site


async def _keep_calling(site, callers, rate, is_over):
    async with trio.open_nursery() as nursery:
        while not is_over.is_set():
            nursery.start_soon(callers.call, random.choice(site.clients))
            await trio.sleep(random.expovariate(rate))


async def _run(site, callers, seconds, rate):
    """Return the ends of the keys' chains."""
    end, is_over = trio.current_time() + seconds, trio.Event()
    async with trio.open_nursery() as watchers:
        for client in site.clients:
            for key in callers.keys[:3]:
                watchers.start_soon(callers.watch, client, Watch(key, trio.current_time()))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(_keep_calling, site, callers, rate, is_over)
            while (left := end - trio.current_time()) > 0:
                await trio.sleep(random.uniform(1, 4))
                fault = random.choice(FAULTS)
                print(
                    f"{left:5.0f} s left, {callers.counts['calls']} calls: {fault}", file=sys.stderr
                )
                await site.replace_exited_workers()
                await getattr(site, fault)()
            is_over.set()

        await trio.sleep(proxy.MAX_LATENESS)
        await site.wait_for_planned_calls()
        ends = await callers.read_chain_ends(site.clients[0])
        await callers.wait_for_watches(callers.watches, ends, TIMEOUT)
        watchers.cancel_scope.cancel()
    return ends


async def stored(seed=0, *, seconds=60, rate=15, keys=8):
    """Call stored keys through two clusters on one PostgreSQL, under faults, and check them."""
    random.seed(seed)
    callers = Callers([f"key {number}" for number in range(keys)])
    with TemporaryDirectory() as folder:
        journal = Path(folder, "journal")
        async with open_site(journal, callers) as site:
            ends = await _run(site, callers, seconds, rate)
        attempts = [
            accounts.Attempt(*json.loads(line))
            for line in (await trio.Path(journal).read_text()).splitlines()
        ]

    audit = Audit(callers, attempts, ends)
    problems = audit.find_problems()
    problems += [program.err for program in site.programs if "Traceback" in program.err]
    trial = Trial("stored", seed)
    trial.history = "\n".join(problems)
    for label, count in sorted((callers.counts + audit.counts()).items()):
        trial.record(label, count, inf)
    for label, times in sorted(site.recoveries.items()):
        subject = f"until all keys answer after {label}"
        trial.record(f"{subject}, median of {len(times)}, s", statistics.median(times), inf)
        trial.record(f"{subject}, maximum, s", max(times), inf)
    trial.record("violations", len(problems), 0)
    return trial
