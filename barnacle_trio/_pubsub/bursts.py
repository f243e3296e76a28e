"""Lets the broadcasts of a burst share their writes, which are most of their cost.

Each broadcast still yields to other tasks, so that the subscribers on this node keep up. That is
why the `Writer` does not see a burst itself.
"""

from collections.abc import Iterable
from time import perf_counter
from typing import Final

import trio

from barnacle_trio._base.phase import Phase
from barnacle_trio._base.soon import current_soon
from barnacle_trio._beam.connections.connection import Connection

# A burst ends if no broadcast begins within this many seconds after the previous one.
MAX_GAP: Final = 100e-6
# The seconds after which deferred broadcasts are written, although the burst goes on.
MAX_DELAY: Final = 0.005
# This many broadcasts of a burst are written immediately, because the program may block the event
# loop after them, as between two reports of its progress.
DIRECT_BROADCASTS: Final = 16


class Bursts:
    """Decides whether a broadcast may wait for the next one, and writes it if none follows."""

    def __init__(self, peers: Iterable[Connection], phase: Phase, nursery: trio.Nursery) -> None:
        self._peers = peers
        self._phase = phase
        self._nursery = nursery
        self._soon = current_soon()
        self._length = 0  # the number of broadcasts in the current burst
        self._ends_at = 0.0
        self._write_at: float | None = None  # None unless a broadcast may have been deferred

    def record_start(self) -> None:
        """Record that the program has asked for a broadcast, which will yield before it is sent."""
        now = perf_counter()
        if now >= self._ends_at:
            self._length = 0
        self._ends_at = now + MAX_DELAY

    def may_defer(self) -> bool:
        """Return whether the broadcast that is sent now may wait for the next one."""
        now = perf_counter()
        if self._length < DIRECT_BROADCASTS or now >= self._ends_at:
            return False
        if self._phase.is_draining or self._phase.is_closed:
            return False

        if self._write_at is None:
            self._write_at = now + MAX_DELAY
            self._check_soon()
        return True

    def record_sent(self) -> None:
        self._length += 1
        self._ends_at = perf_counter() + MAX_GAP

    def _is_write_due(self) -> bool:
        return self._write_at is None or perf_counter() >= min(self._ends_at, self._write_at)

    def _check_soon(self) -> None:
        # This polls, since the timers of an event loop are ten times as coarse as `MAX_GAP`.
        if not self._soon.try_call(self._check):
            self._nursery.start_soon(self._write_when_due, name="write a burst")

    def _check(self) -> None:
        if self._phase.is_closed or self._is_write_due():
            self._write()
        else:
            self._check_soon()

    @trio.lowlevel.enable_ki_protection  # Ctrl-C belongs to the main task.
    async def _write_when_due(self) -> None:
        await trio.lowlevel.checkpoint()
        while not self._is_write_due():  # noqa: ASYNC110 - see `_check_soon`
            await trio.lowlevel.checkpoint()
        self._write()

    def _write(self) -> None:
        self._write_at = None
        for connection in tuple(self._peers):
            connection.writer.send_deferred()
