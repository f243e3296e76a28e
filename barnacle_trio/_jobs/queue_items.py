"""A worker's records of what waits for its slots, and of what occupies them; see `scheduler.py`."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple

from .protocol import Level


class Lane(NamedTuple):
    """The key of a sub-queue in the worker's queue: a submitting node and a nesting level.

    Lanes are served round-robin, so all submitters in one lane count as one for fairness.
    """

    node: str
    level: Level


@dataclass(eq=False, slots=True)
class Reservation:
    """A submitter's standing request to be granted a slot whenever it has jobs ready."""

    lane: Lane
    owner: Any
    demand: int = 0  # The number of the submitter's ready jobs that no grant covers yet.
    grants: dict[int, Grant] = field(default_factory=dict)  # Unanswered, by `Grant.number`.
    deadline: float = math.inf  # When the last of these jobs will have timed out.
    overdue: int = 0  # How many of these grants have timed out.

    # See `pipeline.py`.
    granted_ahead: int = 0  # The number of jobs that unanswered advance grants cover.
    sent_ahead: dict[JobRequest, None] = field(default_factory=dict)  # They wait for a slot.

    @property
    def jobs_ahead(self) -> int:
        return self.granted_ahead + len(self.sent_ahead)


@dataclass(eq=False, slots=True)
class Grant:
    """A worker's permission for a submitter to send up to ``max_jobs`` jobs.

    ``turn`` is the turn that will run those jobs, or None once the grant has timed out. An
    advance grant never has a turn.
    """

    number: int
    max_jobs: int
    reservation: Reservation
    turn: Turn | None
    is_advance: bool = False


@dataclass(eq=False, slots=True)
class JobRequest:
    """A job whose argument has arrived. ``owner`` and ``key`` say where its result goes."""

    lane: Lane
    owner: Any
    key: Any
    argument: Any
    size: int
    alone: bool = False  # Whether it must not be part of a batch.
    turn: Turn | None = None
    is_cancelled: bool = False
    sent_ahead_for: Reservation | None = None  # Set if it answers an advance grant.
    deadline: ClassVar[float] = math.inf  # It has come this far, so it is never passed over.


@dataclass(eq=False, slots=True)
class Turn:
    """One use of a worker slot: a single job, a batch, or several short jobs in sequence.

    A turn begins when the slot is assigned, which can be before the submitters have sent the jobs.
    """

    level: Level
    lanes: set[Lane] = field(default_factory=set)
    grants: set[Grant] = field(default_factory=set)  # The grants that it still waits for.
    requests: list[JobRequest] = field(default_factory=list)
    granted_at: float | None = None
    started_at: float = 0.0
    is_cut_short: bool = False  # Whether one of its jobs was cancelled.
    is_suspended: bool = False
    withholds_slot: bool = False  # Whether only `Level.LOCKED` jobs may use its freed slot.
    is_packed: bool = False  # Whether it was sized for a serial function; see `TurnSize`.

    # How its jobs have run. See `Submission` for the last two.
    has_given_back: bool = False
    is_serial: bool = False
    seconds_per_job: float = math.inf
