"""The workload of shards, whose programs add faults of their own. Its invariants are:

- A node runs one block and one call for a key at a time, and a closed block gets no further call.
- A call that has started runs to its end, whatever its caller does, and however long a new worker
  waits. Only an exit, the end of a drain's grace or a severe fault cancels it.
- Calls that wait for each other end, and only a call in a circle is refused.
- A worker without a list stops no listed key, and ``run_all`` counts each of them once.
"""

import logging
import math
import random
from collections import Counter
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass

import trio

from barnacle_trio import BarnacleError, Overloaded, Shards, remote
from barnacle_trio._node.node import runtime_of
from tests.lab.schedules.workloads import Workload, clean_up

logger = logging.getLogger("lab")

TENANTS = Shards("tenants", int)
LISTED_KEYS = range(4)
UNLISTED_KEYS = range(4, 8)  # They open at their first call.
ALL_KEYS = [*LISTED_KEYS, *UNLISTED_KEYS]
# Each circle holds its keys for a second or two, so callers could add them faster than they end.
MAX_BACKLOG = 8

# All durations are in seconds.
MAX_ENTRY = 0.5
MAX_SHORT_CALL = 0.2
LONG_CALL = (11, 14)  # Each step of a hand-over has 10 s.
LONG_CALL_START = (6, 11)  # Most workers come and go during the call.
MAX_TIME_WITHOUT_LIST = 8
EXIT_TIME = 5  # Exits get the second half of a drain's grace.
ENDING_TIME = 30  # The calls must end this soon after the cluster has settled.


@remote(shards=TENANTS)
async def increment(key: int, seconds: float, closes: bool = False) -> int: ...


@remote(shards=TENANTS)
async def transfer(key: int, other: int) -> int: ...


@remote(covers=TENANTS)
async def open_keys() -> list[int]: ...


class ListUnavailableError(Exception):
    """The function that lists keys fails for a while."""


@dataclass
class State:
    value: int
    is_closed: bool = False


@dataclass
class Wait:
    """A running call waits for a nested call to ``key``."""

    key: int
    is_in_circle: bool = False


class Counters(Workload):
    """Visible nodes keep a counter for each key, which writes through. All nodes call them."""

    def __init__(self, profile, problems, _rng):
        super().__init__(profile, problems)
        self.things = [f"key {key}" for key in LISTED_KEYS]
        self._database = Counter()
        self._running = set()
        self._waits = {}  # by the key of the waiting call
        self._calls = {}  # those that have not returned yet
        self._cancelled_at = dict.fromkeys(ALL_KEYS, -math.inf)
        self._is_ending = False

        # Each seed has only some of the faults, since one can hide another.
        faults = (self._give_up, self._cross, self._close, self._count)
        self._actions = [self._increment] * 4 + [f for f in faults if random.random() < 0.6]
        self._has_long_call = random.random() < 0.5
        self._idle_timeout = random.choice([0, 0.3, 2, math.inf])

    async def run(self, process):
        async with trio.open_nursery() as nursery:
            if not process.is_hidden:
                nursery.start_soon(self._serve, process)
            if self._has_long_call:
                self._has_long_call = False
                nursery.start_soon(self._call_long, process)

            while True:
                await trio.sleep(random.uniform(0, 1 if self._profile.is_healthy else 8))
                if process.is_leaving or self._is_ending:
                    break
                nursery.start_soon(random.choice(self._actions), process, random.choice(ALL_KEYS))

    def may_log(self, error):
        # A worker refuses the call of `run_all` if a lost connection has ended its pin.
        has_lost_pin = self._profile.is_severe and "have moved or failed" in str(error)
        return has_lost_pin or isinstance(error, ListUnavailableError)

    def _report(self, process, problem):
        witness = process.cluster.witness
        if not witness.is_closed:
            self._problems.append(f"{process.host} {problem} at {witness.now:.3f}")

    # -- Workers --

    async def _serve(self, process):
        has_list_at = process.started_at
        if process.started_at > 0 and random.random() < 0.5:
            has_list_at += random.uniform(0, MAX_TIME_WITHOUT_LIST)

        async def list_keys():
            if trio.current_time() < has_list_at:
                raise ListUnavailableError
            return LISTED_KEYS

        @asynccontextmanager
        async def open_counter(key):
            with self._owning(process, f"key {key}"), self._alone(process, f"blocks of {key}"):
                try:
                    await trio.sleep(random.uniform(0, MAX_ENTRY))  # A hand-over cancels an entry.
                    with self._undisturbed(process, f"key {key}"):
                        yield State(self._database[key])
                finally:
                    await clean_up()  # noqa: ASYNC102 - shielded inside

        async def add_one(key: int, seconds: float, closes: bool = False) -> int:
            with self._updating(process, key, counters[key]):
                await trio.sleep(seconds)
            if closes:
                counters[key].is_closed = True
                counters.close(key)
            return counters[key].value

        async def add_to_both(key: int, other: int) -> int:
            with self._updating(process, key, counters[key]):
                await trio.sleep(random.uniform(0, MAX_SHORT_CALL))
                with self._waiting(key, other) as wait:
                    await self._call(process, increment, other, 0.0, wait=wait)
            return counters[key].value

        async def list_open() -> list[int]:
            return list(counters)

        counters = TENANTS.implement(open_counter, keys=list_keys, idle_timeout=self._idle_timeout)
        functions = (
            increment.implement(add_one),
            transfer.implement(add_to_both),
            open_keys.implement(list_open),
        )
        with suppress(trio.ClosedResourceError):
            await process.node.serve(counters, *functions)

    @contextmanager
    def _alone(self, process, things):
        """Enclose code that must not overlap on one node, which no fault excuses."""
        if (process, things) in self._running:
            self._report(process, f"runs two {things}")
        self._running.add((process, things))
        try:
            yield
        finally:
            self._running.discard((process, things))

    @contextmanager
    def _updating(self, process, key, state):
        """Read a counter before the block, and write it afterwards."""
        if state.is_closed:
            self._report(process, f"runs a call in a closed block of the key {key}")
        value = state.value + 1
        try:
            with self._alone(process, f"calls for {key}"):
                yield
        except trio.Cancelled:
            logger.info("cancels a call for the key %d", key)
            state.is_closed = True
            self._cancelled_at[key] = trio.current_time()
            if not self._may_cancel(process):
                self._report(process, f"halves an update of the key {key}")
            raise

        if value != self._database[key] + 1 and not self._profile.is_severe:
            self._report(process, f"overwrites an update of the key {key}")
        state.value = self._database[key] = value

    def _may_cancel(self, process):
        if process.is_draining and not self._profile.is_severe:
            return trio.current_time() >= runtime_of(process.node).phase.drain_deadline - EXIT_TIME
        return process.is_leaving or self._profile.is_severe

    @contextmanager
    def _waiting(self, key, other):
        wait = self._waits[key] = Wait(other)
        path = [key]
        while path[-1] in self._waits and self._waits[path[-1]].key not in path:
            path.append(self._waits[path[-1]].key)
        if path[-1] in self._waits and self._waits[path[-1]].key == key:
            for member in path:
                self._waits[member].is_in_circle = True
        try:
            yield wait
        finally:
            self._waits.pop(key, None)

    # -- Callers --

    async def _increment(self, process, key):
        await self._call(process, increment, key, random.uniform(0, MAX_SHORT_CALL))

    async def _close(self, process, key):
        await self._call(process, increment, key, random.uniform(0, MAX_SHORT_CALL), True)

    async def _call_long(self, process):
        await trio.sleep(random.uniform(*LONG_CALL_START))
        key = random.choice(ALL_KEYS)
        logger.info("makes a long call for the key %d", key)
        await self._call(process, increment, key, random.uniform(*LONG_CALL))

    async def _give_up(self, process, key):
        """Time out or cancel in the middle of a call, and call again at once."""
        patience = random.uniform(0.001, MAX_SHORT_CALL)
        timeout, cancel_after = random.sample([patience, math.inf], 2)
        with (
            suppress(BarnacleError, TimeoutError, trio.ClosedResourceError),
            trio.move_on_after(cancel_after),
        ):
            await process.node.run(increment.options(timeout=timeout), key, MAX_SHORT_CALL)
        await self._increment(process, key)

    async def _cross(self, process, key):
        if len(self._unfinished_calls()) > MAX_BACKLOG:
            return

        others = [other for other in ALL_KEYS if other != key]
        keys = [key, *random.sample(others, random.choice([1, 1, 2]))]
        logger.info("crosses the keys %s", keys)
        async with trio.open_nursery() as nursery:
            for pair in zip(keys, [*keys[1:], key], strict=True):
                nursery.start_soon(self._call, process, transfer, *pair)

    async def _count(self, process, _key):
        with self._expecting_result(process, "run_all", LISTED_KEYS):
            results = await process.node.run_all(open_keys.options(timeout=math.inf))
            counts = Counter(key for keys in results.values() for key in keys)
            if max(counts.values(), default=0) > 1 or not counts.keys() >= {*LISTED_KEYS}:
                self._report(process, f"counts {results}")

    async def _call(self, process, function, key, *arguments, wait=None):
        """Call without a timeout, which would hide a call that never ends."""
        with self._expecting_result(process, f"a call for {key}", [key]):
            try:
                await process.node.run(function.options(timeout=math.inf), key, *arguments)
            except Overloaded:
                if wait is None or not wait.is_in_circle:
                    raise
                logger.info("ends a circle at the key %d", key)

    @contextmanager
    def _expecting_result(self, process, call, keys):
        started_at = trio.current_time()
        self._calls[token := object()] = (process, f"{call} since {started_at:.3f}")
        try:
            yield
        except trio.ClosedResourceError:
            pass
        except (BarnacleError, TimeoutError) as error:
            # `_updating` has judged the cancellation.
            was_cancelled = any(self._cancelled_at[key] >= started_at for key in keys)
            if self._profile.is_healthy and not (
                was_cancelled or _has_sudden_exit(process, started_at)
            ):
                self._report(process, f"gets {error!r} from {call} since {started_at:.3f}")
        finally:
            del self._calls[token]

    def _unfinished_calls(self):
        return [(process, call) for process, call in self._calls.values() if process.is_alive]

    async def check_at_end(self, cluster):
        """Check that all calls end, and that every node can then call every key."""

        async def check(process, key):
            try:
                await process.node.run(increment.options(timeout=5), key, 0.0)
            except (BarnacleError, TimeoutError) as error:
                self._report(process, f"cannot call the key {key}: {error!r}")

        self._is_ending = True
        with trio.move_on_after(ENDING_TIME):
            while self._unfinished_calls():  # noqa: ASYNC110
                await trio.sleep(0.5)
        for process, call in self._unfinished_calls():
            self._report(process, f"still waits for {call}")

        async with trio.open_nursery() as nursery:
            for process in cluster.living:
                for key in ALL_KEYS:
                    nursery.start_soon(check, process, key)


def _has_sudden_exit(caller, since):
    """Return whether the caller is leaving, or a process has recently ended without a drain."""
    return caller.is_leaving or any(
        not process.is_draining and (process.is_leaving or not process.is_alive)
        for process in caller.cluster.all_processes
        if process.ended_at >= since - 1
    )
