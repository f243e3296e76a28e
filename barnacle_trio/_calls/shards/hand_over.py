"""The steps and the time limits with which a shard's owner gives it up in good order."""

import math
from collections.abc import Callable
from typing import Protocol

import trio

from .admission import Admission, Stage
from .block import Block
from .protocol import KEY_MOVED

# Seconds for the calls, and then for the exits, unless the node is leaving with a grace period.
STEP_TIMEOUT = 10.0
# Seconds for the calls instead, if they run one at a time, and the node stays in service.
JOIN_TIMEOUT = 300.0


class Moving(Protocol):
    """The part of `Shard` that its hand-over uses."""

    admission: Admission
    blocks: dict[Block, None]
    is_wanted: bool

    def has_ended(self) -> bool: ...
    def report_blocker(self) -> None: ...
    async def wait(
        self, is_done: Callable[[], bool], deadline: Callable[[], float] = ...
    ) -> bool: ...


class Giver(Protocol):
    """The part of `ShardOwner` that a hand-over uses."""

    concurrency: int
    is_in_service: bool

    @property
    def grace_deadline(self) -> float: ...


class HandOver:
    """One attempt to end the code of a shard. A drain or a cordon may begin at any step."""

    def __init__(self, shard: Moving, owner: Giver) -> None:
        self._shard = shard
        self._admission = shard.admission
        self._owner = owner
        self._grace_start: float | None = None
        self._nested_admitted_at = -math.inf

    async def run(self) -> bool:
        """Return False if the shard is wanted again, before any key has closed."""
        await self._outlast_running_calls()
        if not self._shard.is_wanted:
            await self._finish_calls()
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._shard.is_wanted:
            return False
        await self._close_keys()
        return True

    async def _outlast_running_calls(self) -> None:
        """Keep serving the shard until its running calls have ended, if only a join moves it.

        Nobody is in a hurry then, and a long call must not delay the other keys of its shard.
        """
        calls = self._admission.last_calls
        calls.update(ticket for ticket in self._admission.running if not ticket.is_stream)
        try:
            await self._shard.wait(
                lambda: not calls or self._shard.is_wanted or not self._owner.is_in_service
            )
        finally:
            calls.clear()

    async def _finish_calls(self) -> None:
        admission = self._admission
        admission.begin(Stage.FINISHING)
        # A running call may be reading a nested stream, so that lasts until the calls have ended.
        streams = [
            ticket for ticket in admission.running if ticket.is_stream and not ticket.callers
        ]
        admission.cancel(streams, KEY_MOVED)
        admission.readmit_waiting()

        def is_done() -> bool:
            return self._shard.is_wanted or not (admission.awaited or admission.pins)

        while not await self._shard.wait(is_done, self._next_nested_admission):
            if trio.current_time() >= self._calls_deadline():
                return
            self._nested_admitted_at = trio.current_time()
            admission.admits_all_nested = True
            admission.readmit_waiting()
            if not self._has_time():
                await self._shard.wait(is_done, self._calls_deadline)
                return
            admission.admits_all_nested = False  # A steady load would use up all that time.

    def _has_time(self) -> bool:
        """Return whether the calls get `JOIN_TIMEOUT`.

        With a higher concurrency, a call may be waiting for a later one, which is not admitted.
        """
        has_calls = any(not ticket.is_stream for ticket in self._admission.running)
        return has_calls and self._owner.is_in_service and self._owner.concurrency == 1

    def _calls_period(self) -> tuple[float, float]:
        grace_deadline = self._owner.grace_deadline
        if grace_deadline == math.inf:
            self._grace_start = None
            start = self._admission.changed_at
            return start, start + (JOIN_TIMEOUT if self._has_time() else STEP_TIMEOUT)

        if self._grace_start is None:
            self._grace_start = trio.current_time()
        # The rest of the grace period is for the exits.
        middle = (self._grace_start + grace_deadline) / 2
        return self._grace_start, middle if self._shard.blocks else grace_deadline

    def _calls_deadline(self) -> float:
        return self._calls_period()[1]

    def _next_nested_admission(self) -> float:
        """Return when to admit all nested calls; see `Admission.may_wait_for`."""
        start, end = self._calls_period()
        if not self._has_time():
            return (start + end) / 2
        return min(max(start, self._nested_admitted_at) + STEP_TIMEOUT / 2, end)

    async def _close_keys(self) -> None:
        self._shard.report_blocker()
        self._admission.shut()
        for block in tuple(self._shard.blocks):
            # The others close when their calls have ended.
            if not (block.table.serves_calls and self._admission.is_in_use(block.key)):
                block.close()

        step_deadline = trio.current_time() + STEP_TIMEOUT

        def deadline() -> float:
            grace_deadline = self._owner.grace_deadline
            return step_deadline if grace_deadline == math.inf else grace_deadline

        await self._shard.wait(self._shard.has_ended, deadline)
