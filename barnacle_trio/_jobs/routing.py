"""Decides which of a submitter's workers may get a job."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable
from functools import partial

from barnacle_trio.distribution._connections.peers import ConnectionManager
from barnacle_trio.etf import Pid
from .pending import Fit, WorkerLink

# A worker is unresponsive once its node has not answered a probe for this many seconds.
UNRESPONSIVE_SECONDS = 1.0
# The same for a worker at which a job has timed out.
SUSPECT_UNRESPONSIVE_SECONDS = 0.1
# Seconds between the probes of a worker whose failure would let a standby worker take over.
PROBE_INTERVAL = 0.1


class Routing:
    """Keeps jobs away from workers that are silent, or that have an unsuitable function.

    ``is_discovering`` returns whether a connected node has yet to say which workers it has.
    """

    def __init__(
        self,
        workers: dict[Pid, WorkerLink],
        connections: ConnectionManager,
        is_discovering: Callable[[], bool],
    ) -> None:
        self._is_discovering = is_discovering
        self._workers = workers
        self._connections = connections
        self.recheck_at = math.inf  # When a worker might take a job that it was denied.

    def suspect(self, worker: WorkerLink) -> None:
        """Record that a worker did not finish a job in time, and probe its node."""
        worker.is_suspect = True
        self._connections.probe(worker.node)

    def is_silent(self, worker: WorkerLink) -> bool:
        """Return whether a worker's node has not replied since `suspect` was called."""
        if worker.is_suspect and self._connections.unanswered_since(worker.node) is None:
            worker.is_suspect = False
        return worker.is_suspect

    def filter_for(self, worker: WorkerLink, now: float) -> Callable[[Hashable], bool] | None:
        """Return a test for the shapes of the jobs that a worker may get, or None for all jobs."""
        return None if worker.fit is None else partial(self._may_take, worker, now)

    def _may_take(self, worker: WorkerLink, now: float, shape: Hashable) -> bool:
        fit = worker.fit_for(shape)
        if fit is Fit.GOOD:
            return True

        self.recheck_at = now + PROBE_INTERVAL
        if self._is_discovering():
            return False

        members = [other for other in self._workers.values() if other.is_member]
        if fit is Fit.NONE:
            return all(other.fit_for(shape) is Fit.NONE for other in members)
        return all(
            other.is_closing or self._is_unresponsive(other, now)
            for other in members
            if other.fit_for(shape) is Fit.GOOD
        )

    def _is_unresponsive(self, worker: WorkerLink, now: float) -> bool:
        limit = SUSPECT_UNRESPONSIVE_SECONDS if self.is_silent(worker) else UNRESPONSIVE_SECONDS
        if now >= worker.next_probe_at:
            worker.next_probe_at = now + PROBE_INTERVAL
            self._connections.probe(worker.node)

        since = self._connections.unanswered_since(worker.node)
        return since is not None and now - since >= limit
