"""What the nodes of a schedule do. A workload lists its ``things``, which need an owner each."""

import logging
import random
from collections import Counter
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial

import trio

from barnacle_trio import BarnacleError, ConnectError, ProcessDown, ProcessExit, Shards, remote
from barnacle_trio._node.node import runtime_of
from tests.lab.schedules.limits import MAX_CLEANUP_TIME
from tests.support.owners import THINGS, own_once

logger = logging.getLogger("lab")

MAX_PAUSE = 0.5  # seconds between two attempts of a contender

TENANTS = Shards("tenants", int)
LISTED_KEYS = range(4)
ALL_KEYS = range(8)  # The others open at their first call.


class Workload:
    def __init__(self, profile, problems):
        self._profile = profile
        self._problems = problems

    @contextmanager
    def _owning(self, process, thing):
        with process.cluster.witness.owning(process.name, thing):
            logger.info("owns the %s", thing)
            try:
                yield
            finally:
                logger.info("no longer owns the %s", thing)

    @contextmanager
    def _undisturbed(self, process, thing):
        """Enclose code that only an exit or a severe fault may cancel."""
        witness = process.cluster.witness
        try:
            yield
        except BaseException:
            # A stated limit: a singleton runs only while its node reaches one that stores names.
            names = runtime_of(process.node).cluster.names
            is_excused = self._profile.is_severe or (
                thing == "singleton" and names.unavailable_reason()
            )
            if not (witness.is_closed or process.is_leaving or is_excused):
                self._problems.append(f"{process.host} lost the {thing} at {witness.now:.3f}")
            raise

    async def check_at_end(self, cluster):
        pass


async def _clean_up(max_seconds=MAX_CLEANUP_TIME):
    with trio.CancelScope(shield=True):
        await trio.sleep(random.uniform(0, max_seconds))


class Contenders(Workload):
    """Every node takes locks, names or singletons again and again."""

    def __init__(self, profile, problems, rng):
        super().__init__(profile, problems)
        if profile.is_healthy:
            self.things, self._max_hold = [rng.choice(THINGS)], 1
        else:
            # A name is not a lock, so each side of a partition can register it.
            self.things, self._max_hold = ["lock", "singleton"], rng.choice([10, 200])

    async def run(self, process):
        async with trio.open_nursery() as nursery:
            for thing in self.things:
                nursery.start_soon(self._contend, process, thing)

    async def _contend(self, process, thing):
        async def own(work, ending=MAX_CLEANUP_TIME):
            with self._owning(process, thing):
                try:
                    seconds = random.uniform(0, self._max_hold)
                    with self._undisturbed(process, thing), trio.move_on_after(seconds):
                        await work()
                finally:
                    await _clean_up(ending)  # noqa: ASYNC102 - shielded inside

        choose_delay = partial(random.uniform, 0, MAX_PAUSE)
        with suppress(trio.ClosedResourceError):
            while not process.is_leaving:
                with suppress(ConnectError, ProcessDown, ProcessExit):
                    await own_once(process.node, thing, own, choose_delay)
                await trio.sleep(choose_delay())


@remote(shards=TENANTS)
async def increment(key: int) -> int: ...


class Counters(Workload):
    """Visible nodes keep a counter for each key, which writes through. All nodes call them."""

    def __init__(self, profile, problems, _rng):
        super().__init__(profile, problems)
        self.things = [f"key {key}" for key in LISTED_KEYS]
        self._database = Counter()

    async def run(self, process):
        async with trio.open_nursery() as nursery:
            if not process.is_hidden:
                nursery.start_soon(self._serve, process)
            with suppress(trio.ClosedResourceError):
                await self._keep_calling(process)

    async def _serve(self, process):
        @asynccontextmanager
        async def open_counter(key):
            with self._owning(process, f"key {key}"):
                try:
                    await trio.sleep(random.uniform(0, 0.05))  # A hand-over cancels an entry.
                    with self._undisturbed(process, f"key {key}"):
                        yield [self._database[key]]
                finally:
                    await _clean_up()  # noqa: ASYNC102 - shielded inside

        async def add_one(key: int) -> int:
            counter = counters[key]
            value = counter[0] + 1
            await trio.sleep(random.uniform(0, 0.2))
            is_stale = value != self._database[key] + 1 and not process.cluster.witness.is_closed
            if is_stale and not self._profile.is_severe:
                self._problems.append(f"{process.host} overwrites an update of the key {key}")
            counter[0] = self._database[key] = value
            return value

        counters = TENANTS.implement(open_counter, keys=LISTED_KEYS)
        with suppress(trio.ClosedResourceError):
            await process.node.serve(counters, increment.implement(add_one))

    async def _keep_calling(self, process):
        while not process.is_leaving:
            await trio.sleep(random.uniform(0, 0.5 if self._profile.is_healthy else 5))
            key = random.choice(ALL_KEYS)
            started_at = trio.current_time()
            try:
                await process.node.run(increment, key)
            except (BarnacleError, TimeoutError) as error:
                if self._profile.is_healthy and not _has_sudden_exit(process, started_at):
                    self._problems.append(f"a call of {process.host} for {key} failed: {error!r}")

    async def check_at_end(self, cluster):
        """Check that every node can call every key."""

        async def call(process, key):
            try:
                await process.node.run(increment.options(timeout=5), key)
            except (BarnacleError, TimeoutError) as error:
                self._problems.append(f"{process.host} cannot call the key {key}: {error!r}")

        async with trio.open_nursery() as nursery:
            for process in cluster.living:
                for key in ALL_KEYS:
                    nursery.start_soon(call, process, key)


def _has_sudden_exit(caller, since):
    """Return whether the caller is leaving, or a process has recently ended without a drain."""
    return caller.is_leaving or any(
        not process.is_draining and (process.is_leaving or not process.is_alive)
        for process in caller.cluster.all_processes
        if process.ended_at >= since - 1
    )


WORKLOADS = {"contenders": Contenders, "shards": Counters}
