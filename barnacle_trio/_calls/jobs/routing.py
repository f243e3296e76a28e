"""Decides which of a submitter's workers may get a job."""

import math
from collections.abc import Callable, Hashable
from functools import partial

from barnacle_trio._beam.connections.peers import ConnectionManager
from barnacle_trio.etf import Pid
from .avoidance import Avoidance, is_outlier
from .pending import WorkerLink

# A worker is unresponsive once its node has not answered a probe for this many seconds.
UNRESPONSIVE_SECONDS = 1.0
# The shorter limit for a worker at which a job has timed out.
SUSPECT_UNRESPONSIVE_SECONDS = 0.1
# Seconds between the probes of a worker whose failure would let a worse one take over.
PROBE_INTERVAL = 0.1


class Routing:
    """Keeps jobs away from workers that are unresponsive, failing or incompatible.

    ``is_discovering`` returns whether some connected node has not reported its workers yet.
    """

    def __init__(
        self,
        workers: dict[Pid, WorkerLink],
        connections: ConnectionManager,
        avoidance: Avoidance,
        is_discovering: Callable[[], bool],
    ) -> None:
        self._avoidance = avoidance
        self._is_discovering = is_discovering
        self._workers = workers
        self._connections = connections
        self.recheck_at = math.inf  # When a worker might take a job that it was denied.

    def suspect(self, worker: WorkerLink) -> None:
        """Mark a worker as possibly frozen, and send its node a probe.

        This is called when a job has timed out or was cancelled at that worker.
        """
        worker.is_suspect = True
        self._connections.probe(worker.node)

    def is_silent(self, worker: WorkerLink) -> bool:
        """Return whether a worker was marked by `suspect`, and its node has not responded since."""
        if worker.is_suspect and self._connections.unanswered_since(worker.node) is None:
            worker.is_suspect = False
        return worker.is_suspect

    def filter_for(self, worker: WorkerLink, now: float) -> Callable[[Hashable], bool] | None:
        """Return a predicate that says whether ``worker`` may get a job, given the job's ``shape``.

        The shape describes which arguments a call passes, which matters if the worker has another
        version of the function. Return None if the worker may get every job.
        """
        if worker.fit is None and worker not in self._avoidance.avoided:
            return None
        return partial(self._may_take, worker, now)

    def _may_take(self, worker: WorkerLink, now: float, shape: Hashable) -> bool:
        """Return whether ``worker`` may get a job, given how well the other workers suit that job.

        A worker that is avoided gets the job only if no better worker is usable. A worker that
        cannot run it gets it only if none can, so that the call fails with an explanation.
        """
        can_run = worker.can_run(shape)
        if can_run and not self._avoidance.awaits_trial(worker):
            return True

        self.recheck_at = now + PROBE_INTERVAL
        capable = (w for w in self._workers.values() if w.is_member and w.can_run(shape))
        if not can_run:
            return not self._is_discovering() and not any(capable)
        return all(
            other.is_closing or self._is_unresponsive(other, now)
            for other in capable
            if is_outlier(worker, other)
        )

    def _is_unresponsive(self, worker: WorkerLink, now: float) -> bool:
        limit = SUSPECT_UNRESPONSIVE_SECONDS if self.is_silent(worker) else UNRESPONSIVE_SECONDS
        if now >= worker.next_probe_at:
            worker.next_probe_at = now + PROBE_INTERVAL
            self._connections.probe(worker.node)

        since = self._connections.unanswered_since(worker.node)
        return since is not None and now - since >= limit
