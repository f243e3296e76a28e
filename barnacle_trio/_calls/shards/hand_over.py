"""The steps and the time limits with which a shard's owner gives it up in good order.

A node that leaves has a deadline, and cancels what still runs then. A join has none: the owner
serves the shard until its running calls have ended, and only then holds back new ones. If the calls
that have started meanwhile take too long, it serves the shard again, so that they delay no other
key. Each such attempt waits twice as long as the last, so a shard that always has long calls moves
too.
"""

import math
from collections.abc import Callable
from typing import Protocol

import trio

from .admission import Admission, Stage
from .block import Block
from .protocol import KEY_MOVED

# Seconds for the calls, and then for the exits, unless the node is leaving with a grace period.
STEP_TIMEOUT = 10.0
MAX_ATTEMPT_SECONDS = 300.0  # for which one attempt of a join holds back new calls


class Moving(Protocol):
    """The part of `Shard` that its hand-over uses."""

    admission: Admission
    blocks: dict[Block, None]
    is_wanted: bool

    def serve(self) -> None: ...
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
    """Ends the code of one shard. A drain or a cordon may begin at any step."""

    def __init__(self, shard: Moving, owner: Giver) -> None:
        self._shard = shard
        self._admission = shard.admission
        self._owner = owner
        self._grace_start: float | None = None
        self._nested_admitted_at = -math.inf
        self._attempt_seconds = STEP_TIMEOUT

    async def run(self) -> bool:
        """Return False if the shard is wanted again, before any key has closed."""
        while True:
            await self._outlast_running_calls()
            if not self._shard.is_wanted:
                await self._finish_calls()
            await trio.lowlevel.checkpoint_if_cancelled()
            if self._shard.is_wanted:
                return False
            if not self._spares_calls():
                await self._close_keys()
                return True

            self._attempt_seconds = min(2 * self._attempt_seconds, MAX_ATTEMPT_SECONDS)
            self._shard.serve()

    async def _outlast_running_calls(self) -> None:
        """Keep serving the shard until its running calls have ended, if only a join moves it."""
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
        if not self._spares_calls():  # Otherwise, this attempt may be given up.
            # A running call may be reading a nested stream, so that lasts until the keys close.
            streams = [t for t in admission.running if t.is_stream and not t.callers]
            admission.cancel(streams, KEY_MOVED)
        admission.readmit_waiting()

        def is_done() -> bool:
            return self._shard.is_wanted or not (admission.awaited or admission.pins)

        while not await self._shard.wait(is_done, self._next_step):
            if trio.current_time() >= self._calls_period()[1]:
                return
            self._nested_admitted_at = trio.current_time()
            admission.admits_all_nested = True
            admission.readmit_waiting()
            # A steady load of nested calls would otherwise defeat every attempt.
            admission.admits_all_nested = not self._spares_calls()

    def _spares_calls(self) -> bool:
        """Return whether calls are running that this hand-over must not cancel.

        With a higher concurrency, calls may be cancelled anyway, and one may always be running.
        """
        has_calls = any(not ticket.is_stream for ticket in self._admission.running)
        return has_calls and self._owner.is_in_service and self._owner.concurrency == 1

    def _calls_period(self) -> tuple[float, float]:
        """Return the start and the end of the time for the running calls."""
        grace_deadline = self._owner.grace_deadline
        if grace_deadline == math.inf:
            self._grace_start = None
            start = self._admission.changed_at
            return start, start + self._attempt_seconds

        if self._grace_start is None:
            self._grace_start = trio.current_time()
        # The rest of the grace period is for the exits.
        middle = (self._grace_start + grace_deadline) / 2
        return self._grace_start, middle if self._shard.blocks else grace_deadline

    def _next_step(self) -> float:
        """Return when to admit all nested calls, which is halfway, and after that when to stop."""
        start, end = self._calls_period()
        middle = (start + end) / 2
        return middle if self._nested_admitted_at < middle else end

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
