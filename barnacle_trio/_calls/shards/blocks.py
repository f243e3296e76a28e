"""Opens and closes the keys of one implementation, or of one call of `Node.run_sharded`."""

import heapq
import math
import random
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextvars import copy_context
from itertools import count
from typing import Any, NoReturn, Protocol

import trio

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.task_context import detach_decimal_context
from barnacle_trio._conversion.api import ConversionError
from barnacle_trio._execution.disposable_task import run_in_disposable_task
from barnacle_trio._execution.failure import Failure
from .failures import KeyFailures
from .listing import MAX_OPEN_KEYS, KeysByShard, Listing
from .open_keys import Entries
from .runners import KeysRunner, Runner

# Seconds for a key's entry. One that hangs, as on a dead connection, would block its key for ever.
ENTRY_TIMEOUT = 300.0
IDLE_TIMEOUT = 120.0  # Seconds without a call or a stream after which a key closes.
# Seconds for the exit of such a key. Later calls wait for it, and no hand-over limits it.
IDLE_EXIT_TIMEOUT = 60.0
# Above this share of `MAX_OPEN_KEYS`, each new key closes an idle one. Exits need the rest.
CROWDED_SHARE = 0.9
BUSY_RETRY_DELAY = 1.0  # Seconds until a key that could not open or close yet is checked again.
POLL_INTERVAL = 5.0  # Seconds between two calls of the function that lists keys.
POLL_JITTER = 0.1
POLL_TIMEOUT = 10.0
KEYS_PER_STEP = 100  # So many keys are handled between two checkpoints.


class Home(Protocol):
    """The part of `Shard` that the blocks of its keys use."""

    index: int
    blocks: dict[Block, None]

    @property
    def is_held(self) -> bool: ...
    @property
    def is_serving(self) -> bool: ...
    @property
    def is_pinned(self) -> bool: ...
    def is_in_use(self, key: Any) -> bool: ...
    def start_task(self, function: Callable[..., Any], *args: Any, name: str) -> None: ...
    async def outlast_shard(self) -> None: ...
    def block_opened(self, block: Block) -> None: ...
    def block_broke(self, block: Block) -> None: ...
    def block_ended(self, block: Block, entry_failure: Failure | None) -> None: ...
    def report_if_cancelled(self) -> None: ...


class Block:
    """One run of a key's block or task, from before its entry until its code has ended."""

    __slots__ = ("_request_exit", "is_closing", "is_open", "key", "scope", "shard", "table")

    def __init__(self, table: BlockTable, shard: Home, key: Any) -> None:
        self.table = table
        self.shard = shard
        self.key = key
        self.scope = trio.CancelScope()
        self.is_open = False  # Calls may use its state.
        self.is_closing = False  # It was asked to end.
        self._request_exit: Callable[[], object] | None = None

    @property
    def was_entered(self) -> bool:
        return self._request_exit is not None

    @trio.lowlevel.enable_ki_protection
    def opened(self, state: Any, request_exit: Callable[[], object]) -> None:
        if self.scope.cancel_called and not self.is_closing:  # Its entry has timed out.
            return

        self._request_exit = request_exit
        if self.is_closing:  # The entry has ended before its cancellation could reach it.
            request_exit()
            return

        self.is_open = True
        self.table.block_opened(self, state)

    @trio.lowlevel.enable_ki_protection
    def ending(self) -> None:
        if self.is_open:
            self._hide()
            self.shard.block_broke(self)

    def close(self) -> None:
        """Let the block exit, or cancel its entry."""
        if self._request_exit is None:
            self.cancel("the key was closed while it was opening")
        elif not self.is_closing:
            self.is_closing = True
            self._hide()
            self._request_exit()

    def cancel(self, reason: str) -> None:
        self.is_closing = True
        self._hide()
        self.scope.cancel(reason)

    def _hide(self) -> None:
        if self.is_open:
            self.is_open = False
            self.table.block_hidden(self)


class BlockTable:
    """The blocks of one user function on one node. They run in the context of its creator.

    Attributes:
      blocks: the block of each key that is opening, open or closing.
      entries: the open keys.
      openings: the blocks that have not reached their ``yield``, and when each has started.
    """

    def __init__(
        self,
        runner: Runner,
        listing: Listing,
        shards: Sequence[Home],
        failures: KeyFailures,
        *,
        serves_calls: bool,
    ) -> None:
        self.blocks: dict[Any, Block] = {}
        self.entries = Entries()
        self.openings: dict[Block, float] = {}
        self.failures = failures
        self.serves_calls = serves_calls
        self._runner = runner
        self._listing = listing
        self._shards = shards
        self._context = copy_context()
        self._clock = trio.lowlevel.current_clock()
        self._has_leaked_nursery = False

        self._listed: KeysByShard = listing.fixed
        self._has_list = listing.function is None
        self._settled: set[int] = set()  # shards whose listed keys were found to be open
        self._finished: dict[int, set[Any]] = defaultdict(set)  # tasks that have returned
        # When to close each key that is unused and not listed, the earliest first.
        self._idle: OrderedDict[Block, float] = OrderedDict()
        # A heap of the keys to compare with the list, and the time of the valid entry of each key.
        self._checks: list[tuple[float, int, int, Any]] = []
        self._check_times: dict[Any, float] = {}
        self._tiebreaker = count()
        self._timer = trio.CancelScope()
        self._is_stopped = False
        self._emptied = trio.Event()

    # -- Opening and closing -----------------------------------------------------------------------

    def open_for_call(self, shard: Home, key: Any) -> Failure | None:
        """Start to open a key that has no block. Return a `Failure` if there are too many."""
        if self._is_stopped:  # Its calls wait until the table is removed.
            return None
        if len(self.blocks) >= MAX_OPEN_KEYS * CROWDED_SHARE and self._idle:
            self._close_if_unpinned(next(iter(self._idle)))
        if len(self.blocks) >= MAX_OPEN_KEYS:
            return self.failures.record_overflow(MAX_OPEN_KEYS)
        self._open(shard, key)
        return None

    def _open(self, shard: Home, key: Any) -> None:
        block = self.blocks[key] = Block(self, shard, key)
        shard.blocks[block] = None
        if self.serves_calls:
            self.openings[block] = now = trio.current_time()
            block.scope.deadline = now + ENTRY_TIMEOUT
        # The task gets a copy of this context, and nothing from the call that has led here.
        self._context.copy().run(shard.start_task, self._run, block, name=self._runner.name)

    @trio.lowlevel.enable_ki_protection
    async def _run(self, block: Block) -> None:
        detach_decimal_context()
        failure = None
        try:
            with block.scope:
                await trio.lowlevel.checkpoint_if_cancelled()
                if self._has_leaked_nursery:
                    failure = await run_in_disposable_task(self._runner.run, block)
                else:
                    failure = await self._runner.run(block)
            if block.scope.cancelled_caught and trio.current_time() >= block.scope.deadline:
                failure = Failure.capture(_timeout_error(block))
        finally:
            self._on_end(block, failure)
            # If the user's code has left a nursery open, the end of this task would cancel the
            # other keys of its shard. A second task for each key prevents that, but nearly doubles
            # its memory. So only a function that has leaked once gets one.
            if trio.lowlevel.current_task().child_nurseries:
                self._has_leaked_nursery = True
                await block.shard.outlast_shard()  # noqa: ASYNC102 - only a cancellation ends it

    def block_opened(self, block: Block, state: Any) -> None:
        self.entries.add(block.key, block.shard.index, state)
        if self.openings.pop(block, None) is not None:
            block.scope.deadline = math.inf
        self.failures.record_start(block.key)
        if not block.shard.is_in_use(block.key):
            self.mark_idle(block)
        block.shard.block_opened(block)

    def block_hidden(self, block: Block) -> None:
        """Remove the state of a block that was open."""
        self.entries.remove(block.key)
        self._settled.discard(block.shard.index)
        self.mark_busy(block)

    def _on_end(self, block: Block, failure: Failure | None) -> None:
        key, shard = block.key, block.shard
        block.ending()
        shard.report_if_cancelled()
        del self.blocks[key], shard.blocks[block]
        self.openings.pop(block, None)
        if self._is_stopped and not self.blocks:
            self._emptied.set()

        is_listed = self._is_listed(shard.index, key) and shard.is_serving
        delay = 0.0
        if failure is not None and block.is_closing:
            self.failures.record_failed_exit(key, failure)
        elif failure is not None:
            delay = self.failures.record_crash(key, failure, will_retry=is_listed)
        elif not block.is_closing and self.serves_calls:
            # The block has cancelled itself, for example with a timeout around its `yield`.
            delay = BUSY_RETRY_DELAY
        elif not block.is_closing:
            self._finished[shard.index].add(key)
            self.failures.forget(key)

        if is_listed:
            self._check_later(shard.index, key, delay)
        shard.block_ended(block, None if block.was_entered or block.is_closing else failure)

    # -- Idle keys ---------------------------------------------------------------------------------

    def use_if_open(self, key: Any) -> bool:
        """Return whether a key is open. If so, it is not idle any more."""
        block = self.blocks.get(key)
        if block is None:
            return False
        self._idle.pop(block, None)
        return block.is_open

    def mark_busy(self, block: Block) -> None:
        self._idle.pop(block, None)

    def mark_idle(self, block: Block) -> None:
        """Start the idle time of a key that has no call or stream any more."""
        if block.is_open and not (self._listed and self._is_listed(block.shard.index, block.key)):
            self._idle[block] = self._clock.current_time() + IDLE_TIMEOUT

    def _close_if_unpinned(self, block: Block) -> None:
        del self._idle[block]
        if block.shard.is_pinned:
            self._check_later(block.shard.index, block.key, BUSY_RETRY_DELAY)
        else:
            self._close_idle(block)

    def _close_idle(self, block: Block) -> None:
        if self.serves_calls and not block.is_closing:
            block.scope.deadline = trio.current_time() + IDLE_EXIT_TIMEOUT
        block.close()

    # -- Listed keys -------------------------------------------------------------------------------

    def shard_started(self, index: int) -> None:
        """Open the listed keys of a shard that this node has begun to serve."""
        for key in self._listed.get(index, ()):
            self._check_later(index, key)

    def shard_ended(self, index: int) -> None:
        self._finished.pop(index, None)
        for key in self._listed.get(index, ()):
            self.failures.forget(key)

    def select_settled(self, shards: set[int]) -> set[int]:
        """Return those of the shards whose listed keys are all known to be open."""
        if not self._has_list:
            return set()
        is_open = self.entries.by_key.__contains__
        for index in shards - self._settled:
            if all(map(is_open, self._listed.get(index, ()))):
                self._settled.add(index)
        return shards & self._settled

    def _is_listed(self, index: int, key: Any) -> bool:
        return key in self._listed.get(index, ())

    def _check_later(self, index: int, key: Any, delay: float = 0.0) -> None:
        due_at = self._check_times[key] = trio.current_time() + delay
        heapq.heappush(self._checks, (due_at, next(self._tiebreaker), index, key))
        self._wake_at(due_at)

    def _check(self, shard: Home, key: Any) -> None:
        """Open a key if it is listed, and otherwise close it."""
        block = self.blocks.get(key)
        if not self._is_listed(shard.index, key):
            self._finished.get(shard.index, set()).discard(key)
            self.failures.forget(key)
            if block is None or (self.serves_calls and shard.is_in_use(key)):
                return  # Its idle time starts after its last call.
            if self.serves_calls and shard.is_pinned:
                self._check_later(shard.index, key, BUSY_RETRY_DELAY)
            else:
                self._close_idle(block)
        elif block is not None:
            self.mark_busy(block)
        elif shard.is_serving and key not in self._finished.get(shard.index, ()):
            if self.serves_calls and shard.is_in_use(key):  # Calls of the last block still run.
                self._check_later(shard.index, key, BUSY_RETRY_DELAY)
            else:
                self._open(shard, key)

    async def poll(self, keys: KeysRunner) -> NoReturn:
        """Keep the list up to date."""
        failures = 0
        previous: list[Any] | None = None
        while True:
            result: list[Any] | Failure | None = None
            with trio.move_on_after(POLL_TIMEOUT):
                result = await keys.run()
            if isinstance(result, list) and result != previous:
                try:
                    await self._apply_list(result)
                    previous = result
                except (ConversionError, ConfigurationError) as error:
                    result = Failure.capture(error)

            delay = POLL_INTERVAL
            if not isinstance(result, list):
                failures += 1
                self.failures.record_failed_poll(keys.name, result, POLL_TIMEOUT)
                if not self._has_list:  # Nothing runs until there is one.
                    delay = min(delay, self.failures.retry_delay(failures))
            await trio.sleep(delay * random.uniform(1 - POLL_JITTER, 1 + POLL_JITTER))

    async def _apply_list(self, keys: Iterable[Any]) -> None:
        listed = defaultdict(set)
        for number, (index, key) in enumerate(self._listing.locate(keys)):
            listed[index].add(key)
            if number % KEYS_PER_STEP == 0:
                await trio.lowlevel.checkpoint()
        await trio.lowlevel.checkpoint()

        previous, self._listed = self._listed, dict(listed)
        self._has_list = True
        self._settled.clear()
        for index in previous.keys() | listed.keys():
            if self._shards[index].is_held:
                for key in listed[index].symmetric_difference(previous.get(index, ())):
                    self._check_later(index, key)

    # -- The timer ---------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def run_timer(self) -> NoReturn:
        """Close idle keys, and open listed ones."""
        while True:
            now = trio.current_time()
            for _ in range(KEYS_PER_STEP):
                if self._next_idle_end() <= now:
                    self._close_if_unpinned(next(iter(self._idle)))
                if self._next_check() <= now:
                    due_at, _, index, key = heapq.heappop(self._checks)
                    if self._check_times.get(key) == due_at:
                        del self._check_times[key]
                        self._check(self._shards[index], key)
                if self._next_event() > now:
                    break

            # A key that becomes idle meanwhile ends later than that, and so need not wake this.
            with trio.move_on_at(min(self._next_event(), now + IDLE_TIMEOUT)) as self._timer:
                await trio.sleep_forever()

    def _next_idle_end(self) -> float:
        return next(iter(self._idle.values()), math.inf)

    def _next_check(self) -> float:
        return self._checks[0][0] if self._checks else math.inf

    def _next_event(self) -> float:
        return min(self._next_idle_end(), self._next_check())

    def _wake_at(self, deadline: float) -> None:
        if deadline < self._timer.deadline:
            self._timer.deadline = deadline

    # -- The end -----------------------------------------------------------------------------------

    def stop(self, reason: str) -> None:
        """Cancel all blocks. The timer must have ended."""
        self._is_stopped = True
        for block in tuple(self.blocks.values()):
            was_open = block.is_open
            block.cancel(reason)
            if was_open:
                block.shard.block_broke(block)
        if not self.blocks:
            self._emptied.set()

    async def wait_stopped(self) -> None:
        await self._emptied.wait()


def _timeout_error(block: Block) -> TimeoutError:
    if not block.was_entered:
        return TimeoutError(
            f"the key's block did not reach its `yield` within {ENTRY_TIMEOUT:g} s, and was "
            "cancelled: give its I/O a timeout, or run long work in a task of the block"
        )
    return TimeoutError(
        f"its exit did not end within {IDLE_EXIT_TIMEOUT:g} s, and was cancelled: if the block has "
        "a nursery, cancel its tasks after the `yield`"
    )
