"""What a submitter knows about its workers, and which of them may get a job."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

from barnacle_trio._names import NodeName
from barnacle_trio.etf import Pid

if TYPE_CHECKING:
    from .backlog import PendingJob

# A worker is unresponsive once its node has not answered a probe for this many seconds.
UNRESPONSIVE_SECONDS = 1.0
# The same for a worker at which a job has timed out.
SUSPECT_UNRESPONSIVE_SECONDS = 0.1
# Seconds between the probes of a worker whose failure would let a standby worker take over.
PROBE_INTERVAL = 0.1


class Fit(Enum):
    """How well a worker's version of a function suits a job."""

    GOOD = auto()
    STANDBY = auto()  # It can run the job, but might be a different function of the same name.
    NONE = auto()  # The job would certainly fail.


class ReceivedGrant(NamedTuple):
    """A worker's permission to send jobs."""

    number: int
    max_jobs: int
    target_bytes: int  # For all jobs together. A single job may be larger.
    max_bytes: int  # For one argument.
    min_time_left: float = 0.0  # A job with fewer seconds left would probably time out.


@dataclass(eq=False, slots=True)
class WorkerLink:
    """What a submitter knows about one worker."""

    pid: Pid
    node: NodeName
    # False for a GenServer or a worker of an older release, which only answer gen_server calls.
    has_queue: bool
    is_member: bool = True  # Whether the worker is in its `pg` group.
    slots: int = 0  # Zero if the worker has left the group, or is closing.
    capacity: int = 0  # How many jobs the worker takes at once: slots times jobs per grant.
    # Takes the shape of a job. It is None if the worker is not known to differ from the submitter.
    fit: Callable[[Hashable], Fit] | None = None

    backoff_until: float = -math.inf
    is_closing: bool = False  # Whether the worker has announced that it starts no more jobs.
    is_suspect: bool = False  # Whether a job was given up there, and its node was probed.
    next_probe_at: float = -math.inf

    # The session.
    has_replied: bool = False  # Whether the worker is known to have opened the session.
    reserved: int = 0  # The number of ready jobs that was last announced to this worker.
    reported_deadline: float = math.inf  # From the last `BacklogReport` for this worker.
    grants: list[ReceivedGrant] = field(default_factory=list)
    attempts: dict[int, PendingJob] = field(default_factory=dict)

    def fit_for(self, shape: Hashable) -> Fit:
        return Fit.GOOD if self.fit is None else self.fit(shape)


class Prober(Protocol):
    """Finds out whether nodes respond."""

    def probe(self, node: NodeName) -> None:
        """Ask a node for a reply, unless an earlier probe is unanswered."""

    def unanswered_since(self, node: NodeName) -> float | None:
        """Return when the oldest unanswered probe was sent to a node, if there is one."""


class Routing:
    """Keeps jobs away from workers that are silent, or that have an unsuitable function."""

    def __init__(self, workers: dict[Pid, WorkerLink], prober: Prober) -> None:
        self._workers = workers
        self._prober = prober
        self.recheck_at = math.inf  # When a standby worker might take a job that it was denied.

    def suspect(self, worker: WorkerLink) -> None:
        """Record that a worker did not finish a job in time, and probe its node."""
        worker.is_suspect = True
        self._prober.probe(worker.node)

    def is_silent(self, worker: WorkerLink) -> bool:
        """Return whether a worker's node has not replied since `suspect` was called."""
        if worker.is_suspect and self._prober.unanswered_since(worker.node) is None:
            worker.is_suspect = False
        return worker.is_suspect

    def filter_for(self, worker: WorkerLink, now: float) -> Callable[[Hashable], bool] | None:
        """Return a test for the shapes of the jobs that a worker may get, or None for all jobs."""
        return None if worker.fit is None else partial(self._may_take, worker, now)

    def _may_take(self, worker: WorkerLink, now: float, shape: Hashable) -> bool:
        fit = worker.fit_for(shape)
        if fit is Fit.GOOD:
            return True

        members = [other for other in self._workers.values() if other.is_member]
        if fit is Fit.NONE:
            return all(other.fit_for(shape) is Fit.NONE for other in members)

        self.recheck_at = now + PROBE_INTERVAL
        return all(
            other.is_closing or self._is_unresponsive(other, now)
            for other in members
            if other.fit_for(shape) is Fit.GOOD
        )

    def _is_unresponsive(self, worker: WorkerLink, now: float) -> bool:
        limit = SUSPECT_UNRESPONSIVE_SECONDS if self.is_silent(worker) else UNRESPONSIVE_SECONDS
        if now >= worker.next_probe_at:
            worker.next_probe_at = now + PROBE_INTERVAL
            self._prober.probe(worker.node)

        since = self._prober.unanswered_since(worker.node)
        return since is not None and now - since >= limit
