"""Keeps the listed keys open in the shards that this node serves, and closes former ones."""

import heapq
import math
from collections import OrderedDict, defaultdict
from collections.abc import Sequence
from itertools import count
from typing import Any, NoReturn, Protocol

import trio

from .alarm import Alarm
from .block import KEYS_PER_STEP, Block, Home
from .failures import KeyFailures
from .idle import BUSY_RETRY_DELAY, IdleKeys
from .listing import KeysByShard
from .open_keys import Entries
from .pace import EntryPace


class Opener(Protocol):
    """The part of `BlockTable` that the listed keys use."""

    blocks: dict[Any, Block]
    entries: Entries
    failures: KeyFailures
    idle: IdleKeys
    serves_calls: bool

    def open(self, index: int, key: Any) -> Block: ...


class ListedKeys:
    """Compares the blocks of one table with its list, a key at a time."""

    def __init__(self, table: Opener, shards: Sequence[Home], keys: KeysByShard) -> None:
        self.by_shard = keys
        self._table = table
        self._shards = shards
        self._alarm = Alarm()
        self._pace = EntryPace()
        self._postponed: OrderedDict[Any, int] = OrderedDict()  # They wait for the pace.
        self._settled: set[int] = set()  # shards whose listed keys were found to be open
        self._finished: dict[int, set[Any]] = defaultdict(set)  # tasks that have returned
        # A heap of the keys to compare with the list, and the time of the valid entry of each key.
        self._checks: list[tuple[float, int, int, Any]] = []
        self._check_times: dict[Any, float] = {}
        self._tiebreaker = count()

    def includes(self, block: Block) -> bool:
        return block.key in self.by_shard.get(block.shard.index, ())

    def select_settled(self, shards: set[int]) -> set[int]:
        """Return those of the shards whose listed keys are all open."""
        is_open = self._table.entries.by_key.__contains__
        for index in shards - self._settled:
            if all(map(is_open, self.by_shard.get(index, ()))):
                self._settled.add(index)
        return shards & self._settled

    # -- Events ------------------------------------------------------------------------------------

    def replace(self, keys: KeysByShard) -> None:
        previous, self.by_shard = self.by_shard, keys
        self._settled.clear()
        for index in previous.keys() | keys.keys():
            if self._shards[index].is_held:
                for key in keys.get(index, set()) ^ previous.get(index, set()):
                    self._check_later(index, key)

    def shard_started(self, index: int) -> None:
        for key in self.by_shard.get(index, ()):
            self._check_later(index, key)

    def shard_ended(self, index: int) -> None:
        self._finished.pop(index, None)
        for key in self.by_shard.get(index, ()):
            self._table.failures.forget(key)

    def entry_ended(self, block: Block, *, uses_threads: bool) -> None:
        self._pace.end(block, trio.current_time(), uses_threads=uses_threads)
        self._alarm.ring_by(self._next_room())

    def block_hidden(self, block: Block) -> None:
        self._settled.discard(block.shard.index)

    def task_returned(self, block: Block) -> None:
        self._finished[block.shard.index].add(block.key)
        self._table.failures.forget(block.key)

    def reopen(self, block: Block, delay: float) -> None:
        """Open the key of a block that has ended again, if it is still listed after ``delay``."""
        self._check_later(block.shard.index, block.key, delay)

    # -- Checks ------------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> NoReturn:
        while True:
            now = trio.current_time()
            for _ in range(KEYS_PER_STEP):
                if self._next_check() <= now:
                    due_at, _, index, key = heapq.heappop(self._checks)
                    if self._check_times.get(key) == due_at:
                        del self._check_times[key]
                        self._check(self._shards[index], key)
                elif self._next_room() <= now:
                    key, index = self._postponed.popitem(last=False)
                    self._check(self._shards[index], key)
                else:
                    break
            await self._alarm.sleep_until(min(self._next_check(), self._next_room()))

    def _next_check(self) -> float:
        return self._checks[0][0] if self._checks else math.inf

    def _next_room(self) -> float:
        return self._pace.room_at() if self._postponed else math.inf

    def _check_later(self, index: int, key: Any, delay: float = 0.0) -> None:
        self._postponed.pop(key, None)
        due_at = self._check_times[key] = trio.current_time() + delay
        heapq.heappush(self._checks, (due_at, next(self._tiebreaker), index, key))
        self._alarm.ring_by(due_at)

    def _check(self, shard: Home, key: Any) -> None:
        """Open a key if it is listed, and otherwise close it."""
        block = self._table.blocks.get(key)
        if key not in self.by_shard.get(shard.index, ()):
            self._finished.get(shard.index, set()).discard(key)
            self._table.failures.forget(key)
            if block is not None:
                self._close(block)
        elif block is not None:
            self._table.idle.discard(block)
        elif shard.is_serving and key not in self._finished.get(shard.index, ()):
            self._open(shard, key)

    def _close(self, block: Block) -> None:
        if not self._table.serves_calls:
            block.close()
        elif block.shard.is_in_use(block.key):
            pass  # Like any key that is called, it closes after its idle time.
        elif block.is_open:
            self._table.idle.expire(block)
        else:
            block.close_in_time()

    def _open(self, shard: Home, key: Any) -> None:
        if not self._table.serves_calls:  # A task has no entry whose end would make room.
            self._table.open(shard.index, key)
        elif shard.is_in_use(key):  # Calls of the last block still run.
            self._check_later(shard.index, key, BUSY_RETRY_DELAY)
        elif (now := trio.current_time()) < self._pace.room_at():
            self._postponed[key] = shard.index
        else:
            self._pace.start(self._table.open(shard.index, key), now)
