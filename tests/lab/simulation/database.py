"""A database server for a simulated cluster. It runs the statements of the store in memory."""

import logging
import random
from collections import defaultdict
from functools import partial

import trio

from barnacle_trio._calls.stored.databases.interface import NO_ROW, Collision, Database, StoreError
from barnacle_trio._calls.stored.databases.memory import MemoryDatabase

logger = logging.getLogger("lab")

FAULTS = ("slow statements", "lost replies", "late copies", "collisions", "refusals", "silence")

# All durations are in seconds.
EPOCH = 2.0**20  # The system's clock at the start. The real time would make each run differ.
LATENCY = 1 / 512
MAX_SLOWNESS = 1.5
MAX_LATENESS = 12


class DatabaseServer:
    """Statements run in ``nursery``, so one that was sent outlives a pause or a kill of its sender.

    Attributes:
      saves_in_flight: the number of saves that are still to run.
    """

    def __init__(self, nursery):
        self.saves_in_flight = 0
        self._nursery = nursery
        self._memory = MemoryDatabase()
        self._connection = None
        self._waiting_creations = defaultdict(list)  # the cancel scopes of their delays, by key

    async def connect(self):
        """Return a connection without faults."""
        if self._connection is None:
            connection = await self._memory.connect()
            connection.store_id = (await connection.describe()).id
            self._connection = connection
        return self._connection

    def submit(self, method, arguments, delay):
        """Return a channel that will get the result of a method of `Connection`."""
        sender, receiver = trio.open_memory_channel(1)

        async def execute():
            changes = arguments[0] if method == "save" else ()
            await self._delay(changes, delay)
            result = await getattr(await self.connect(), method)(*arguments)
            if method == "save":
                self._release_creations(changes)
                keys = [(change.name, change.key) for change in changes]
                logger.debug("the database answers %s to the saves of %s", result, keys)
                self.saves_in_flight -= 1
            sender.send_nowait(result)

        self.saves_in_flight += method == "save"
        self._nursery.start_soon(execute)
        return receiver

    async def _delay(self, changes, seconds):
        with trio.move_on_after(seconds) as scope:
            for change in filter(_is_creation, changes):
                self._waiting_creations[change.name, change.key].append(scope)
            await trio.sleep_forever()

    def _release_creations(self, changes):
        """Let a late creation arrive at the worst time, which is just after a deletion."""
        for change in changes:
            if change.ends_timers:
                for scope in self._waiting_creations.pop((change.name, change.key), ()):
                    scope.cancel()


def _is_creation(change):
    return change.old == NO_ROW


class FaultyDatabase(Database):
    """One node's ``store``. Like PostgreSQL, it must be polled.

    Attributes:
      fault: one of `FAULTS`, or None.
      skew: the seconds by which the node's clock is ahead.
    """

    label = "the simulated database"

    def __init__(self, server, skew=0.0):
        super().__init__()
        self.fault = None
        self.skew = skew
        self._server = server
        self._fault_ended = trio.Event()

    def set_fault(self, fault):
        self.fault = fault
        self._fault_ended.set()
        self._fault_ended = trio.Event()

    def now(self):
        return EPOCH + trio.current_time() + self.skew

    async def connect(self, *, may_create=False):
        await trio.lowlevel.checkpoint()
        return _FaultyConnection(self)

    async def execute(self, method, *arguments):
        while self.fault == "silence":
            await self._fault_ended.wait()
        fault = self.fault if self.fault == "refusals" or random.random() < 0.4 else None
        if method == "save" and any(map(_is_creation, arguments[0])) and random.random() < 0.3:
            fault = fault or "late copies"  # Creations are too rare to meet that fault by chance.
        if fault == "refusals":
            await trio.sleep(LATENCY)
            raise StoreError("connection refused")
        if fault == "collisions" and method == "save":
            await trio.sleep(LATENCY)
            raise Collision("deadlock detected")
        if fault == "late copies" and method == "save":
            self._server.submit(method, arguments, random.uniform(0, MAX_LATENESS))
            raise StoreError("the connection broke while the statement was on its way")

        is_slow = fault == "slow statements"
        there, back = (random.uniform(0, MAX_SLOWNESS) if is_slow else LATENCY for _ in range(2))
        result = await self._server.submit(method, arguments, there).receive()
        await trio.sleep(back)
        while self.fault == "silence":
            await self._fault_ended.wait()
        if fault == "lost replies":
            raise StoreError("the connection broke while the reply was on its way")
        return result


class _FaultyConnection:
    """Sends each async method of `Connection` to the server."""

    def __init__(self, database):
        self._database = database

    def __getattr__(self, method):
        return partial(self._database.execute, method)

    def close(self):
        pass
