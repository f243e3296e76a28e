"""The jobs that wait at their submitter."""

import itertools
import math
from collections.abc import Callable, Hashable, Iterator

from .fair_queue import FairQueue
from .pending import PendingJob, WorkerLink
from .protocol import BacklogReport


class Backlog:
    """The jobs that wait at a submitter, and the order in which they are sent.

    Retries go first, but for a short time they avoid the worker of their previous attempt. All
    other jobs wait in a `FairQueue`. ``count_slots(now)`` returns how many slots the workers have
    for these jobs, which `Backpressure` needs to know.
    """

    def __init__(self, count_slots: Callable[[float], int]) -> None:
        self._count_slots = count_slots
        self._queue: FairQueue[object, PendingJob] = FairQueue(PendingJob.effective_deadline)
        self._retries: dict[PendingJob, float] = {}  # When each may go to its last worker again.
        self._shapes: dict[Hashable, int] = {}  # The number of jobs of each shape.
        self.length = 0
        self._jobs_that_may_go_ahead = 0
        self.next_release = math.inf  # Call `release_retries` at this time.
        self.abandoned = 0  # How many jobs were given up while they waited here.

    def __iter__(self) -> Iterator[PendingJob]:
        yield from self._retries
        yield from self._queue

    def add(self, job: PendingJob, *, first: bool = False) -> None:
        """Queue a job, at the front of its lane if ``first`` is true."""
        self._queue.add(job.lane, job, first=first)
        self._count_added(job)

    def add_retry(self, job: PendingJob, release_at: float) -> None:
        """Queue a retry, which avoids the worker of its previous attempt until ``release_at``."""
        self._retries[job] = release_at
        self.next_release = min(self.next_release, release_at)
        self._count_added(job)

    def remove(self, job: PendingJob) -> bool:
        """Remove a job, and return whether it was waiting."""
        if not self._queue.discard(job.lane, job) and self._retries.pop(job, None) is None:
            return False
        self._count_removed(job)
        return True

    def take(self, job: PendingJob, now: float) -> None:
        """Remove a job that is being sent to a worker, and move its lane behind the other lanes."""
        self.remove(job)
        self._queue.rotate(job.lane)
        if job.backpressure is not None:
            job.backpressure.record_progress(now)

    def release_retries(self, now: float) -> None:
        """Let each retry whose ``release_at`` has passed go to any worker, even its last one."""
        for job, release_at in reversed(list(self._retries.items())):
            if release_at <= now:
                del self._retries[job]
                self._queue.add(job.lane, job, first=True)
        self.next_release = min(self._retries.values(), default=math.inf)

    def next_for(
        self, worker: WorkerLink, cutoff: float, accepts: Callable[[Hashable], bool] | None
    ) -> PendingJob | None:
        """Return the job that ``worker`` should get next, if any, without removing it.

        If ``accepts`` is given, only jobs whose `PendingJob.shape` passes it are considered. If the
        next job's deadline is before ``cutoff``, a job with more time left is preferred.
        """
        for job in self._retries:
            if job.last_worker is not worker and (accepts is None or accepts(job.shape)):
                return job
        if accepts is None:
            return self._queue.choose(cutoff)

        shapes = set(filter(accepts, self._shapes))
        return (
            self._queue.choose(cutoff, accepts=lambda job: job.shape in shapes) if shapes else None
        )

    def count_for(
        self, worker: WorkerLink, limit: int, accepts: Callable[[Hashable], bool] | None
    ) -> int:
        """Return how many of the waiting jobs ``worker`` may get, but at most ``limit``."""
        if accepts is None:
            count = self.length
        else:
            count = sum(self._shapes[shape] for shape in filter(accepts, self._shapes))

        if self._retries and count - len(self._retries) < limit:
            held_back = (job for job in self._retries if job.last_worker is worker)
            count -= sum(accepts is None or accepts(job.shape) for job in held_back)
        return min(count, limit)

    @property
    def may_go_ahead(self) -> bool:
        """Whether all waiting jobs may be sent to a worker that has no slot for them yet."""
        return self._jobs_that_may_go_ahead == self.length

    @property
    def latest_deadline(self) -> float:
        """The latest deadline of any waiting job. For speed, only each lane's ends are checked."""
        latest = -math.inf
        for job in itertools.chain(self._retries, self._queue.ends()):
            latest = max(latest, job.effective_deadline())
            if latest == math.inf:  # There may be thousands of lanes.
                break
        return latest

    def can_fill(self, slots: int, cutoff: float) -> bool:
        """Return whether at least ``slots`` jobs have a deadline of ``cutoff`` or later.

        For speed, only the newest jobs of each lane are checked.
        """
        return sum(job.effective_deadline() >= cutoff for job in self._queue.newest(slots)) >= slots

    def waiting_since(self, now: float) -> float:
        """Return when the oldest waiting job was queued, or ``now`` if there is none."""
        return min((job.queued_at for job in (*self._retries, *self._queue.ends())), default=now)

    def report(self, now: float) -> BacklogReport:
        """Return the summary of the waiting jobs that is sent to workers."""
        oldest = self.waiting_since(now)
        return BacklogReport(self.length, oldest, self.latest_deadline, self.abandoned)

    def _count_added(self, job: PendingJob) -> None:
        self.length += 1
        self._jobs_that_may_go_ahead += job.may_go_ahead
        self._shapes[job.shape] = self._shapes.get(job.shape, 0) + 1
        if job.backpressure is not None:
            job.backpressure.count_waiting(self._count_slots, 1)

    def _count_removed(self, job: PendingJob) -> None:
        self.length -= 1
        self._jobs_that_may_go_ahead -= job.may_go_ahead
        if count := self._shapes[job.shape] - 1:
            self._shapes[job.shape] = count
        else:
            del self._shapes[job.shape]
        if job.backpressure is not None:
            job.backpressure.count_waiting(self._count_slots, -1)
