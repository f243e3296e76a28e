"""A worker's records of what waits for its slots, and of what occupies them; see `scheduler.py`."""

import math
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple

from .grant_size import GrantSize
from .protocol import Level


class Lane(NamedTuple):
    """Identifies a lane of the worker's queue. Submitters with the same fields share it."""

    node: str
    level: Level
    is_pinned: bool = False  # Whether the callers have named this node, and so can use no other.


@dataclass(eq=False, slots=True)
class Reservation:
    """A submitter's position in the worker's queue, with the number of its waiting jobs."""

    lane: Lane
    session: Any
    demand: int = 0  # The number of the submitter's ready jobs that no grant covers yet.
    grants: dict[int, Grant] = field(default_factory=dict)  # Unanswered, by `Grant.number`.
    deadline: float = math.inf  # The latest deadline of the submitter's waiting jobs.
    overdue: int = 0  # How many of the unanswered grants have timed out.
    grant_size: GrantSize = field(default_factory=GrantSize)

    # See `pipeline.py`.
    granted_ahead: int = 0  # The number of jobs that unanswered advance grants cover.
    sent_ahead: int = 0  # The number of jobs that have answered such grants, and wait for a slot.


@dataclass(eq=False, slots=True)
class Grant:
    """A worker's request that a submitter send up to ``max_jobs`` jobs.

    ``turn`` keeps a slot for those jobs. It is None once the grant has timed out, and also if the
    jobs are to be sent ahead of a free slot (``is_advance``).
    """

    number: int
    max_jobs: int
    reservation: Reservation
    turn: Turn | None
    sent_at: float
    is_advance: bool = False
    position: int = 1  # Among the reservation's unanswered grants, when it was sent.


@dataclass(eq=False, slots=True)
class JobRequest:
    """A job that a worker has received. Its ``sender`` gets the result, and knows it by ``key``."""

    lane: Lane
    sender: Any
    key: Any
    argument: Any
    size: int
    deadline: float | None = None  # When its result will be too late, if its submitter has said so.
    alone: bool = False  # Whether it must not be part of a batch.
    is_repeated: bool = False  # Whether an earlier attempt was lost, and so may have run.
    waited: float = 0.0  # For a call by key that is sent again: the seconds since it was made.
    place: Any = None  # For a call by key: the number of its convoy, and its position in it.
    may_delay_result: bool = False  # Whether its result waits for `Sessions.send_delayed_results`.
    arrival: Arrival | None = None  # Set while it waits for a slot.
    turn: Turn | None = None  # Set once it has a slot.
    is_cancelled: bool = False


@dataclass(eq=False, slots=True)
class Arrival:
    """Jobs that have arrived together, and wait for a slot."""

    lane: Lane
    requests: dict[JobRequest, None]
    timer: int = 0  # When it expires, the jobs are returned to their submitter.
    sent_ahead_for: Reservation | None = None  # Set if the jobs answer an advance grant.
    deadline: ClassVar[float] = math.inf  # Jobs that have arrived are never passed over.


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
    timer: int = 0  # First the timeout of its grants, then the limit on its duration.
    is_cut_short: bool = False  # Whether one of its jobs was cancelled.
    is_suspended: bool = False
    withholds_slot: bool = False  # Whether only `Level.LOCKED` jobs may use its freed slot.
    is_packed: bool = False  # Whether it was sized for a serial function; see `TurnSize`.

    # How its jobs have run. See `Submission` for the last two.
    has_given_back: bool = False
    is_serial: bool = False
    seconds_per_job: float = math.inf
