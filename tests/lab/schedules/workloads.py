"""What the nodes of a schedule do. A workload lists its ``things``, which need an owner each."""

import logging
import random
from contextlib import contextmanager, suppress
from functools import partial

import trio

from barnacle_trio import ConnectError, ProcessDown, ProcessExit
from barnacle_trio._node.node import runtime_of
from tests.lab.schedules.limits import MAX_CLEANUP_TIME
from tests.support.owners import THINGS, own_once

logger = logging.getLogger("lab")

MAX_PAUSE = 0.5  # seconds between two attempts of a contender


class Workload:
    def __init__(self, profile, problems):
        self._profile = profile
        self._problems = problems
        self.counts = {}

    def node_options(self, _cluster, _host):
        """Return further options for a node that is about to start."""
        return {}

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

    def may_log(self, _error):
        return False

    async def check_at_end(self, cluster):
        pass


async def clean_up(max_seconds=MAX_CLEANUP_TIME):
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
                    await clean_up(ending)  # noqa: ASYNC102 - shielded inside

        choose_delay = partial(random.uniform, 0, MAX_PAUSE)
        with suppress(trio.ClosedResourceError):
            while not process.is_leaving:
                with suppress(ConnectError, ProcessDown, ProcessExit):
                    await own_once(process.node, thing, own, choose_delay)
                await trio.sleep(choose_delay())
