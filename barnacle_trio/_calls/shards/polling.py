"""Calls the function that lists keys, again and again."""

import math
import random
from collections import defaultdict
from collections.abc import Callable
from typing import Any, NoReturn

import trio

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._conversion.api import ConversionError
from barnacle_trio._execution.failure import Failure
from .alarm import Alarm
from .block import KEYS_PER_STEP
from .failures import KeyFailures
from .keys import describe_key
from .listing import KeysByShard, Listing
from .runners import KeysRunner

POLL_INTERVAL = 5.0  # seconds
POLL_JITTER = 0.1
POLL_TIMEOUT = 10.0


class Poller:
    """Passes each new list to ``on_list``. After a failure, the previous list stays.

    Attributes:
      has_list: whether it has ever had one.
      problem: why some or all of the function's keys do not run.
    """

    def __init__(
        self,
        listing: Listing,
        runner: KeysRunner,
        failures: KeyFailures,
        on_list: Callable[[KeysByShard], None],
    ) -> None:
        self.has_list = False
        self.problem: str | None = None
        self._listing = listing
        self._runner = runner
        self._failures = failures
        self._on_list = on_list
        self._alarm = Alarm()
        self._arrived: set[int] = set()  # shards that came after the last poll had begun

    def shard_started(self, index: int) -> None:
        self._arrived.add(index)

    def select_current(self, shards: set[int]) -> set[int]:
        """Return the shards for which the list is recent enough. For the others, poll now.

        A shard's last owner may have had a later list, and then its keys would seem to vanish.
        """
        if not self.has_list:
            return set()
        if self._arrived.isdisjoint(shards):
            return shards
        self._alarm.ring_by(-math.inf)
        return shards - self._arrived

    async def run(self) -> NoReturn:
        failures = 0
        previous: list[Any] | None = None
        while True:
            arrived = self._arrived.copy()
            result = await self._call()
            if isinstance(result, list) and result != previous:
                try:
                    await self._apply(result)
                    previous = result
                except (ConversionError, ConfigurationError) as error:
                    result = Failure.capture(error)
            self._arrived -= arrived  # After a failure, the previous list is the best there is.

            delay = POLL_INTERVAL
            if isinstance(result, Failure):
                self._failures.record_failed_poll(self._runner.name, result, has_list=self.has_list)
            if not self.has_list:
                failures += 1
                delay = min(delay, self._failures.retry_delay(failures))
                self.problem = (
                    f"{self._runner.name}() has not returned a list yet, so this worker runs no "
                    "listed key, and takes no shards from others: see the log"
                )
            jitter = random.uniform(1 - POLL_JITTER, 1 + POLL_JITTER)
            await self._alarm.sleep_until(trio.current_time() + delay * jitter)

    async def _call(self) -> list[Any] | Failure:
        with trio.move_on_after(POLL_TIMEOUT):
            return await self._runner.run()
        return Failure.capture(TimeoutError(f"it did not return within {POLL_TIMEOUT:g} s"))

    async def _apply(self, entries: list[Any]) -> None:
        """Use a list without its bad entries. Raise the first error if it has no other ones."""
        keys = defaultdict(set)
        first_bad: tuple[Any, ConversionError] | None = None
        bad_count = 0
        for number, entry in enumerate(entries):
            try:
                index, key = self._listing.locate(entry)
                keys[index].add(key)
            except ConversionError as error:
                first_bad = first_bad or (entry, error.with_traceback(None))
                bad_count += 1
            if number % KEYS_PER_STEP == 0:
                await trio.lowlevel.checkpoint()
        await trio.lowlevel.checkpoint()

        # If all entries are bad, the function is wrong, and must not close all keys.
        if first_bad is not None and not keys:
            raise first_bad[1]

        self.has_list, self.problem = True, None
        if first_bad is not None:
            self.problem = (
                f"{bad_count} of the {len(entries)} entries of {self._runner.name}() cannot be "
                f"keys, and are skipped. The first is {describe_key(first_bad[0])}: {first_bad[1]}"
            )
            self._failures.record_skipped(self.problem)
        self._on_list(dict(keys))
