"""A submitter's records of its unfinished jobs, and of its workers."""

import math
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from barnacle_trio._base.names import NodeName
from barnacle_trio.etf import Pid
from barnacle_trio.etf._speed import Layout
from .backpressure import Backpressure
from .job import Job
from .protocol import NO_BACKLOG, SHARED_MESSAGE_BYTES, BacklogReport, Payload
from .slots import FunctionCall


class RetryPolicy(NamedTuple):
    """How long an attempt at a job may take, and how often the job is attempted again."""

    timeout: float = math.inf
    retries: int = 0  # After an exception or a timeout.
    retries_after_loss: int = 9


class JobListener(Protocol):
    """Is notified about the jobs that it has submitted. No method may call into the dispatcher."""

    def job_sent(self, job: PendingJob) -> None:
        """Called when one of this listener's jobs has been sent to a worker."""

    def job_done(self, job: PendingJob, result: Job, size: int) -> None:
        """Receive the final result of a job. ``size`` is the result's encoded size in bytes."""


@dataclass(eq=False, slots=True)
class PendingJob:
    """A submitter's record of a job that is waiting, or that is at a worker."""

    listener: JobListener
    lane: object  # The job's lane in the `Backlog`.
    argument: Any
    payload: Payload  # The encoded argument.
    policy: RetryPolicy
    # Which arguments a call passes. Jobs with equal shapes can run on the same workers.
    shape: Hashable = None
    address: Any = None  # The `Address` of a call by key.
    result_layout: Layout = None  # For `decode_payload`.
    parent: FunctionCall | None = None  # The running call that waits for this one.
    backpressure: Backpressure | None = None  # That of the parent's function.
    deadline: float = math.inf  # When the result will be too late for its listener.

    queued_at: float = 0.0
    failures: int = 0
    losses: int = 0
    last_loss: Exception | None = None
    shed_error: Exception | None = None  # The job fails with this if it is returned unstarted.
    needs_grant: bool = False  # Whether it was returned once, and so must not be offered again.
    may_go_ahead: bool = False  # Whether it may be sent ahead. Constant while the job waits.
    is_retry: bool = False
    has_exhausted_memory: bool = False  # Whether a worker had no memory to decode its argument.
    last_worker: WorkerLink | None = None  # Where the attempt before a retry ran.

    # What a call by key waits for, other than a slot, and until when. None stands for its line.
    held_for: str | None = None
    held_until: float = -math.inf
    line: Any = None  # Its line in `Routes`, until it leaves that.
    is_behind: bool = False  # Whether an earlier call of that line is unfinished.
    may_join_convoy: bool = False
    times_followed: int = 0

    # The current attempt.
    worker: WorkerLink | None = None
    attempt: int = 0
    sent_at: float = 0.0
    timer: int = 0  # For `RetryPolicy.timeout`.
    place: tuple[int, int] | None = None  # The number of its convoy, and its position in it.
    has_answered: bool = False  # Whether it is a stream whose reader has seen some output.

    def effective_deadline(self) -> float:
        """Return the job's deadline, or that of the call that waits for it, if that is earlier."""
        return self.deadline if self.parent is None else min(self.deadline, self.parent.deadline)


class ReceivedGrant(NamedTuple):
    """A grant as the submitter sees it: a worker's request for up to ``max_jobs`` jobs."""

    number: int
    max_jobs: int
    target_bytes: int  # For all jobs together. A single job may be larger.
    max_bytes: int  # For one argument.
    min_time_left: float = 0.0  # See `Scheduler.min_time_left`.
    is_advance: bool = False  # Whether the jobs will have to wait for a slot; see `pipeline.py`.


@dataclass(eq=False, slots=True)
class WorkerLink:
    """What a submitter knows about one worker."""

    pid: Pid
    node: NodeName
    has_queue: bool  # False for a GenServer, which only answers gen_server calls.
    is_member: bool = True  # Whether the worker is in its `pg` group.
    slots: int = 0  # Zero if the worker has left the group, or is closing.
    capacity: int = 0  # How many jobs the worker takes at once: slots times jobs per grant.
    max_bytes: int = SHARED_MESSAGE_BYTES  # The largest argument that it is known to accept.
    # Whether the worker can run a job of this shape. None if it is not known to refuse any.
    fit: Callable[[Hashable], bool] | None = None

    backoff_until: float = -math.inf
    is_closing: bool = False  # Whether the worker has announced that it starts no more jobs.
    is_suspect: bool = False  # Whether a job was given up there, and its node was probed.
    next_probe_at: float = -math.inf
    failures_in_a_row: int = 0  # Calls that raised an unlisted exception; see `avoidance.py`.
    failure_share: float = 0.0  # Of its recent calls, including those that it did not answer.

    # The session.
    has_replied: bool = False  # Whether the worker is known to have opened the session.
    accepts_split: bool = False  # See `protocol.pack_payload`.
    reserved: int = 0  # The number of ready jobs that was last announced to this worker.
    report: BacklogReport = NO_BACKLOG  # The last one that was sent to this worker.
    sends_ahead: bool = False  # Whether the worker was invited to send advance grants.
    attempts: dict[int, PendingJob] = field(default_factory=dict)
    followers: int = 0  # How many of these wait in convoys, and so need no slot.
    max_followers: int = 0  # For one convoy. Only a worker that knows convoys raises it.

    def can_run(self, shape: Hashable) -> bool:
        return self.fit is None or self.fit(shape)
