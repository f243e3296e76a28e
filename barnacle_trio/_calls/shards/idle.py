"""Closes the keys that have had no call for a while."""

import math
from collections import OrderedDict
from typing import NoReturn

import trio

from .alarm import Alarm
from .block import KEYS_PER_STEP, Block

BUSY_RETRY_DELAY = 1.0  # Seconds until a key that could not open or close yet is checked again.


class IdleKeys:
    """The blocks that close by themselves, unless a call comes within ``timeout`` seconds."""

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._clock = trio.lowlevel.current_clock()
        self._alarm = Alarm()
        # Both have the time at which to close each block. Each adds a fixed delay, and so stays
        # sorted. The second has the blocks that were due, but were pinned or running a call of
        # their own tasks.
        self._ends: OrderedDict[Block, float] = OrderedDict()
        self._overdue: OrderedDict[Block, float] = OrderedDict()

    def add(self, block: Block) -> None:
        """Start the idle time of a block that has no call any more, unless it has started."""
        if self._overdue and block in self._overdue:
            self.expire(block)
        else:
            end = self._ends.setdefault(block, self._clock.current_time() + self._timeout)
            self._alarm.ring_by(end)

    def discard(self, block: Block) -> None:
        self._ends.pop(block, None)
        if self._overdue:
            self._overdue.pop(block, None)

    def expire(self, block: Block) -> None:
        """Close a block as soon as nothing uses it, unless it is discarded before."""
        self.discard(block)
        if block.shard.is_pinned or block.shard.is_in_use(block.key):
            self._overdue[block] = end = self._clock.current_time() + BUSY_RETRY_DELAY
            self._alarm.ring_by(end)
        else:
            block.close_in_time()

    def expire_longest(self) -> None:
        """Expire the block that has been idle longest, if there is one."""
        if self._ends:
            self.expire(next(iter(self._ends)))

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> NoReturn:
        while True:
            now = trio.current_time()
            for ends in (self._ends, self._overdue):
                for _ in range(KEYS_PER_STEP):
                    if _first_end(ends) > now:
                        break
                    self.expire(next(iter(ends)))
            await self._alarm.sleep_until(min(_first_end(self._ends), _first_end(self._overdue)))


def _first_end(ends: OrderedDict[Block, float]) -> float:
    return next(iter(ends.values()), math.inf)
