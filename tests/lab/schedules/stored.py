"""The workload of stored keys. It has the invariants of `tests.lab.stored`, and no excuse for any.

Besides the faults of the schedule, each node's path to the database has its own. When all faults
have ended, every key must soon answer on every node, and every planned call must run.
"""

import logging
import random
from contextlib import suppress

import trio

from barnacle_trio import ConfigurationError
from barnacle_trio._calls.stored import service  # noqa: F401 - `make_deterministic` must find it
from barnacle_trio._calls.stored.draft import current_draft
from tests.lab.schedules.workloads import Workload
from tests.lab.simulation.database import FAULTS, DatabaseServer, FaultyDatabase
from tests.lab.stored import accounts
from tests.lab.stored.audit import Audit
from tests.lab.stored.callers import WEIGHTS, Callers, Watch

logger = logging.getLogger("lab")

# All durations are in seconds.
MAX_SKEW = 5
LONG_OUTAGE = 35  # Requests to the database fail after 30 s.
ANSWER_TIME = 10  # after the last fault
PLANNED_TIME = 30  # That includes a timer, a late copy, and the difference between two clocks.


class Journal(list):
    def now(self):
        return current_draft().database.now()

    def append(self, attempt):
        logger.debug("runs %s", attempt)
        super().append(attempt)


class StoredKeys(Workload):
    """Visible nodes serve the accounts. All nodes call and watch them."""

    things = ()

    def __init__(self, profile, problems, _rng):
        super().__init__(profile, problems)
        self._server = None
        self._databases = {}  # by host
        self._lasting_watches = {}  # by process
        self._is_ending = False
        accounts.journal = self._journal = Journal()

        # Each seed has only some of the faults and calls, since one can hide another.
        self._faults = [fault for fault in FAULTS if random.random() < 0.6]
        self._allows_minority = random.random() < 0.5
        self._max_skew = random.choice([0, MAX_SKEW])
        weights = {kind: weight * random.choice([0.2, 1, 5]) for kind, weight in WEIGHTS.items()}
        keys = [f"key {number}" for number in range(random.choice([1, 2, 4, 12]))]
        self._callers = Callers(keys, weights)

    def node_options(self, cluster, host):
        self._server = self._server or DatabaseServer(cluster.nursery)
        database = FaultyDatabase(self._server, random.uniform(0, self._max_skew))
        self._databases[host] = database
        if self._faults:
            cluster.nursery.start_soon(self._disturb, host, database)
        return {"store": database, "allow_minority": self._allows_minority}

    async def _disturb(self, host, database):
        while True:
            await trio.sleep(random.uniform(0, 12))
            if self._is_ending or self._databases[host] is not database:
                return
            database.set_fault(random.choice(self._faults))
            seconds = LONG_OUTAGE if random.random() < 0.05 else random.uniform(0, 8)
            logger.info("the database of %s has %s for %.1f s", host, database.fault, seconds)
            await trio.sleep(seconds)
            database.set_fault(None)

    async def run(self, process):
        async with trio.open_nursery() as nursery:
            if not process.is_hidden:
                nursery.start_soon(self._serve, process)
            watch = Watch(random.choice(self._callers.keys), trio.current_time())
            self._lasting_watches[process] = watch
            nursery.start_soon(self._watch, process, watch)

            while not (process.is_leaving or self._is_ending):
                for _ in range(random.choice([1, 1, 4])):
                    nursery.start_soon(self._call, process)
                await trio.sleep(random.uniform(0, 2 if self._profile.is_healthy else 5))

    async def _serve(self, process):
        with suppress(trio.ClosedResourceError):
            while True:
                try:
                    return await process.node.serve(*accounts.FUNCTIONS)
                except ConfigurationError as error:  # A supervisor would restart the worker.
                    if "cannot use the store" not in str(error):
                        raise

    async def _call(self, process):
        if random.random() < 0.05:
            with trio.move_on_after(random.uniform(0, 10)):
                key = random.choice(self._callers.keys)
                await self._watch(process, Watch(key, trio.current_time()))
        else:
            with suppress(trio.ClosedResourceError):
                await self._callers.call(process.node)

    async def _watch(self, process, watch):
        try:
            await self._callers.watch(process.node, watch)
        except Exception as error:
            if not process.is_leaving:
                now = trio.current_time()
                self._problems.append(f"a watch of {process.host} fails at {now:.3f}: {error!r}")

    async def check_at_end(self, cluster):
        logger.info("the database's faults end")
        self._is_ending = True
        for database in self._databases.values():
            database.set_fault(None)

        with trio.move_on_after(ANSWER_TIME) as answering:
            async with trio.open_nursery() as nursery:
                for process in cluster.living:
                    nursery.start_soon(self._callers.read_all, process.node)
        if answering.cancelled_caught:
            self._problems.append("some keys do not answer")
            return

        with trio.move_on_after(PLANNED_TIME) as planning:
            ends = await self._read_ends_at_rest(cluster.living[0].node)
        if planning.cancelled_caught:
            self._problems.append(f"planned calls are left: {await self._planned_calls()}")
            return

        watches = [self._lasting_watches[process] for process in cluster.living]
        await self._callers.wait_for_watches(watches, ends, ANSWER_TIME)
        audit = Audit(self._callers, self._journal, ends)
        self._problems += audit.find_problems()
        self.counts = self._callers.counts + audit.counts()

    async def _planned_calls(self):
        connection = await self._server.connect()
        return await connection.query("SELECT key, function, due, error FROM barnacle_planned")

    async def _read_ends_at_rest(self, node):
        while True:
            attempts = len(self._journal)
            await trio.sleep(1)
            if not (self._server.saves_in_flight or await self._planned_calls()):
                ends = await self._callers.read_chain_ends(node)
                if len(self._journal) == attempts:
                    return ends
