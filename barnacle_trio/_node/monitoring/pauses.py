"""Cancels an owner that may have lost its locks during a pause, before its code resumes.

A *pause* is a blocked event loop, during which the watchdog thread sends ticks, or a *freeze*,
during which nothing runs. The failure detector does not count a pause as its peers' silence. But
those peers have kept counting, and may have freed this node's grants.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING

import trio

from barnacle_trio._base.net.host_loop import host_loop, run_ahead
from barnacle_trio._beam.connections.peers import PAUSE_THRESHOLD, ConnectionManager
from barnacle_trio._owners.cluster import ClusterServices
from barnacle_trio._owners.rules.claim import Stage
from .watchdog import LoopMonitor

if TYPE_CHECKING:
    import asyncio


class PauseGuard(trio.abc.Instrument):
    """Reports the pauses of a node to its locks.

    The node's periodic check would be too late for that, because it is only one of the tasks that
    are due after a pause. So while the node has or wants a lock, this also hooks into the loop.
    """

    def __init__(
        self, manager: ConnectionManager, monitor: LoopMonitor, cluster: ClusterServices
    ) -> None:
        self._manager = manager
        self._monitor = monitor
        self._cluster = cluster
        self._machine = cluster.driver.machine
        self._thawed_at = -math.inf
        self._short_freeze = (-math.inf, -math.inf)  # when the last one began and ended
        self._is_hooked = False
        self._host_timer: asyncio.TimerHandle | None = None
        cluster.driver.on_needed = self._hook

    def check(self, now: float, lag: float) -> None:
        """Apply the time limits of locks. ``lag`` is how late the node's periodic check is."""
        frozen_for = min(lag, self._monitor.take_longest_gap())
        if frozen_for > self._machine.local.failure_timeout:
            # That ends all locks. The peers get a new timeout, as they may have been frozen too.
            self._thawed_at = now
        elif frozen_for >= PAUSE_THRESHOLD:
            self._short_freeze = (now - frozen_for, now)

        # Adding a hook takes too long to do it for each lock, so it stays until this check.
        if self._machine.is_wanted:
            self._manager.drop_unreachable_peers(now - self._thawed_at, self._short_freeze)
        else:
            self.unhook()
        self._cluster.check(frozen_for)

    def _hook(self) -> None:
        if not self._is_hooked and not self._manager.phase.is_closed:
            self._is_hooked = True
            trio.lowlevel.add_instrument(self)
            if (loop := host_loop.get()) is not None:
                self._set_host_timer(loop)

    def unhook(self) -> None:
        if self._is_hooked:
            self._is_hooked = False
            with suppress(KeyError):  # Trio removes an instrument that has raised an exception.
                trio.lowlevel.remove_instrument(self)
            if self._host_timer is not None:
                self._host_timer.cancel()

    def after_io_wait(self, timeout: float) -> None:
        """Trio calls this in each pass, before it wakes the tasks whose sleep has ended."""
        now = trio.current_time()
        if (lag := now - self._manager.check_due_at) >= PAUSE_THRESHOLD:
            self.check(now, lag)

    def _set_host_timer(self, loop: asyncio.AbstractEventLoop) -> None:
        self._host_timer = loop.call_later(PAUSE_THRESHOLD, self._on_host_timer, loop, loop.time())

    def _on_host_timer(self, loop: asyncio.AbstractEventLoop, set_at: float) -> None:
        """Run before any task, since asyncio calls all due timers before the tasks they wake."""
        self._set_host_timer(loop)
        # Hurrying can cancel a nested block twice, which a short pause would not justify.
        if loop.time() - set_at >= PAUSE_THRESHOLD + self._machine.local.failure_timeout / 2:
            self.after_io_wait(0)
            if any(claim.stage is Stage.LOST for claim in self._machine.claims):
                run_ahead.get()()  # Trio tasks pass the cancellations on to the asyncio tasks.
