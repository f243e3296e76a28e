"""Keeps track of a submitter's workers, and of those among them that can take jobs."""

import math
import random
from collections.abc import Callable, Mapping

from barnacle_trio._base.names import NodeName
from barnacle_trio.etf import Pid
from .pending import WorkerLink


class Roster:
    """The workers that one submitter knows, and a cached summary of the available ones.

    With the cache, the cost of a call does not grow with the number of workers. Call `update` when
    ``is_stale`` is true, and at the time ``next_return``.

    Attributes:
      available: the workers that have slots, and no backoff.
      slots: the sum of their slots.
      capacity: how many jobs they can accept at a time.
      next_return: when the first backoff ends.
    """

    def __init__(self) -> None:
        self.workers: dict[Pid, WorkerLink] = {}
        self.available: list[WorkerLink] = []
        self.slots = 0
        self.capacity = 0
        self.next_return = math.inf
        self.is_stale = False
        self._responsive: list[WorkerLink] = []  # The workers that may get offers.

    def set_members(self, plain: Mapping[Pid, int], queued: Mapping[Pid, int]) -> None:
        """Update the known workers from the two ``pg`` groups that workers join.

        Both arguments map pids to numbers of slots. ``plain`` has all workers, and ``queued`` has
        those that speak the job protocol.
        """
        self.is_stale = True
        members = {**plain, **queued}
        for pid, worker in self.workers.items():
            if pid not in members:
                worker.is_member = False
                worker.slots = 0

        for pid, slots in members.items():
            if pid not in self.workers:
                node = NodeName(pid.node.name)
                self.workers[pid] = WorkerLink(pid, node, has_queue=pid in queued)

            worker = self.workers[pid]
            if not worker.is_member:  # Its node has reconnected.
                worker.is_member = True
                worker.backoff_until = -math.inf
            if not worker.is_closing:
                worker.slots = slots

    def set_capacity(self, worker: WorkerLink, capacity: int) -> None:
        """Record how many jobs a worker can accept at a time, and update the total."""
        if worker in self.available:
            self.capacity += max(worker.slots, capacity) - max(worker.slots, worker.capacity)
        worker.capacity = capacity

    def set_closing(self, worker: WorkerLink) -> None:
        """Record that a worker is shutting down, and so accepts no more jobs."""
        worker.is_closing = True
        worker.slots = 0
        self.is_stale = True

    def back_off(self, worker: WorkerLink, until: float) -> None:
        """Make a worker unavailable until the time ``until``."""
        worker.backoff_until = max(worker.backoff_until, until)
        self.is_stale = True

    def update(self, now: float, is_silent: Callable[[WorkerLink], bool]) -> list[WorkerLink]:
        """Recompute which workers are available. Remove the workers that are gone, and return them.

        ``is_silent`` returns whether a worker's node has stopped responding.
        """
        self.is_stale = False
        self.next_return = math.inf
        self.available = []
        gone = []
        for worker in list(self.workers.values()):
            if worker.backoff_until > now:
                self.next_return = min(self.next_return, worker.backoff_until)
            elif worker.slots:
                self.available.append(worker)
            elif worker.is_member:
                continue
            elif worker.attempts:
                self.is_stale = True  # It is gone when its last job has ended.
            else:
                gone.append(self.workers.pop(worker.pid))

        self.slots = sum(worker.slots for worker in self.available)
        self.capacity = sum(max(worker.slots, worker.capacity) for worker in self.available)

        # An unresponsive worker gets no offers, only the jobs that it asks for. A gen_server cannot
        # ask, so it gets jobs if all workers are unresponsive.
        responsive = [worker for worker in self.available if not is_silent(worker)]
        self._responsive = responsive or [w for w in self.available if not w.has_queue]
        if len(responsive) < len(self.available):
            self.is_stale = True  # No event says that a worker responds again, so keep polling.
        return gone

    def least_busy(self, is_candidate: Callable[[WorkerLink], bool]) -> WorkerLink | None:
        """Return the worker that has the fewest of this submitter's jobs per slot, if there is one.

        Workers that are unresponsive, or that fail ``is_candidate``, are skipped.
        """
        workers = self._responsive
        if len(workers) > 1:  # Otherwise, all submitters would prefer the same worker.
            start = random.randrange(len(workers))
            workers = workers[start:] + workers[:start]

        best = None
        for worker in workers:
            if is_candidate(worker):
                if not worker.attempts:
                    return worker
                if best is None or _load(worker) < _load(best):
                    best = worker
        return best


def _load(worker: WorkerLink) -> float:
    return len(worker.attempts) / worker.slots
