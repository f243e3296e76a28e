"""Decides which jobs a worker runs next. This module does no I/O and reads no clock.

A worker has a fixed number of *slots*, which limits how many calls of its job function run at once.
A *turn* is one use of one slot: a single job, a batch, or a few milliseconds of short jobs that run
one after the other.

Jobs reach a worker in two ways:

- A submitter announces that it has jobs ready (a `Reservation`). When a slot is free, the worker
  permits the submitter to send some of them (a `Grant`).
- A submitter sends a job without asking first, for example as a gen_server call.

A job that has arrived is a `JobRequest`. Reservations and job requests wait for a free slot in the
same queue. For fairness, that queue is divided into sub-queues, called *lanes*, which are served
round-robin. There is one lane for each pair of submitting node and nesting level. The nesting level
(`Level`) says whether another job is waiting for the job's result.

A reservation whose jobs would time out before they finish is passed over while others wait.
"""

from __future__ import annotations

import itertools
import math
from collections import OrderedDict
from collections.abc import Iterable
from functools import partial
from operator import attrgetter
from typing import Any, Protocol

from .averages import MovingAverage
from .backpressure import Backpressure
from .fair_queue import FairQueue
from .pipeline import AHEAD_TIMEOUT, window_size
from .protocol import Level
from .queue_items import Grant, JobRequest, Lane, Reservation, Turn
from .turn_size import TurnSize

# After this many seconds, the jobs of a turn that have not started go back to their submitter.
MAX_TURN_SECONDS = 0.01

# Seconds for which a slot is kept for a submitter that has not answered its grant.
GRANT_TIMEOUT = 0.25
# Seconds for which a node gets no grants after a grant timed out, unless it sends a message.
STALL_BACKOFF = 2.0
# Seconds for which a job sent as a gen_server call to the worker's pid may wait for a slot.
PID_CALL_TIMEOUT = 0.08

# Limits on the requests that wait here with their arguments.
MAX_QUEUED_REQUESTS = 100_000
MAX_QUEUED_BYTES = 256 * 1024 * 1024
# While this many turns wait for nested jobs, only nested jobs start.
SOFT_SUSPENDED_LIMIT = 1000


class SchedulerOutput(Protocol):
    """Carries out the decisions of a `Scheduler`. No method may call back into the scheduler."""

    def is_congested(self, node: str) -> bool:
        """Return whether messages to a node are piling up because it reads them too slowly."""

    def send_grant(self, grant: Grant) -> None:
        """Send a grant to its submitter, which replies with the jobs to run."""

    def refuse(self, requests: list[JobRequest]) -> None:
        """Give jobs that have not started back to their submitters."""

    def start_turn(self, turn: Turn) -> None:
        """Start the jobs of a turn. `Scheduler.finish` must be called when they have ended."""

    def shorten_turn(self, turn: Turn) -> None:
        """Send the results of a turn's finished jobs, and give back its unstarted jobs."""

    def resume_turn(self, turn: Turn) -> None:
        """Continue a suspended turn, which has a slot again."""


class Scheduler:
    """Assigns the slots of one worker to the jobs and reservations in its queue.

    Call `schedule` after calling any other method, and again at the deadline that it returns.
    ``max_suspended`` replaces `SOFT_SUSPENDED_LIMIT`. ``backpressure`` can pause top-level jobs.
    """

    def __init__(
        self,
        output: SchedulerOutput,
        *,
        slots: int,
        batch: int,
        local: str,
        max_suspended: int | None = None,
        backpressure: Backpressure,
    ) -> None:
        self._output = output
        self._slots = slots
        self._batch = batch
        self._local = local
        self._max_suspended = max_suspended or SOFT_SUSPENDED_LIMIT
        self._backpressure = backpressure
        self._is_draining = False

        self._used_slots = 0
        self._withheld_slots = 0
        self.suspended_turns = 0
        self._packed_turns: dict[Turn, int] = {}  # Their numbers of jobs, until one of those waits.
        self._turn_size = TurnSize(batch)
        self._last_progress = -math.inf  # When a turn last started or ended.
        self._grant_numbers = itertools.count(1)
        self._run_time = MovingAverage()  # Of one call of the job function.
        self._round_trip = MovingAverage()  # From a grant to its answer.

        self._queue: FairQueue[Lane, Reservation | JobRequest] = FairQueue()
        self.queued_requests = 0
        self._queued_bytes = 0
        self._offers: list[JobRequest] = []  # Refused unless the next `schedule` starts them.
        self._pid_calls: set[JobRequest] = set()
        self._pipelined: dict[Reservation, None] = {}  # They accept advance grants.
        self._ready: list[Turn] = []  # Turns whose grants are all answered.
        self._resuming: FairQueue[Level, Turn] = FairQueue()

        # Deadlines. Each table has a single timeout, so its first entry is the earliest.
        self._grant_deadlines: OrderedDict[Turn, float] = OrderedDict()
        self._turn_deadlines: OrderedDict[Turn, float] = OrderedDict()
        self._call_deadlines: OrderedDict[JobRequest, float] = OrderedDict()
        self._ahead_deadlines: OrderedDict[JobRequest, float] = OrderedDict()
        self._stalled_nodes: OrderedDict[str, float] = OrderedDict()
        self._next_expiry = math.inf  # No entry of these tables is due earlier.

    @property
    def capacity(self) -> int:
        """The number of jobs that the worker takes at once: its slots times the jobs per turn."""
        if self._turn_size.is_serial:  # One turn runs while the jobs of the next one arrive.
            return max(self._slots, min(self._slots, 2) * self._turn_size.jobs)
        return self._slots * self._turn_size.jobs

    def capacity_for(self, reservation: Reservation) -> int:
        """Return `capacity`, plus the number of jobs that a submitter may send ahead."""
        return self.capacity + (self._window() if reservation in self._pipelined else 0)

    @property
    def used_slots(self) -> int:
        """The number of slots that run jobs, or are kept for jobs that have been granted."""
        return self._used_slots

    @property
    def turns_awaiting_jobs(self) -> int:
        """The number of turns whose grants are neither answered nor overdue."""
        return len(self._grant_deadlines)

    @property
    def min_time_left(self) -> float:
        """The seconds that a job must have left to be worth a slot that another job could use."""
        return 2 * self._run_time.value + self._round_trip.value

    def accepts(self, lane: Lane) -> bool:
        """Return whether jobs from a lane may still start."""
        # A draining node accepts local jobs, because the work it is finishing may submit them.
        return not self._is_draining or lane.node == self._local

    # -- reservations -----------------------------------------------------------------------------

    def reserve(self, reservation: Reservation, demand: int) -> None:
        """Record how many jobs a submitter has ready."""
        self._stalled_nodes.pop(reservation.lane.node, None)
        if demand or reservation.demand:
            reservation.demand = max(0, min(demand, MAX_QUEUED_REQUESTS))
            self._requeue(reservation)

    def _requeue(self, reservation: Reservation) -> None:
        # The jobs of an ordinary grant would overtake those that are on their way ahead.
        needs_grant = reservation.demand and not (reservation.overdue or reservation.granted_ahead)
        if needs_grant or reservation.sent_ahead:
            self._queue.add(reservation.lane, reservation)
        else:
            self._queue.discard(reservation.lane, reservation)

    def set_deadline(self, reservation: Reservation, deadline: float) -> None:
        """Record when the last of a submitter's ready jobs will have timed out."""
        reservation.deadline = deadline
        self._stalled_nodes.pop(reservation.lane.node, None)
        self._requeue(reservation)

    def answer(
        self, reservation: Reservation, number: int, requests: list[JobRequest], now: float
    ) -> None:
        """Accept the jobs that a submitter sent for a grant. There may be none."""
        grant = reservation.grants.pop(number, None)
        if grant is None:
            self._output.refuse(requests)
            return

        if len(requests) > grant.max_jobs or not self.accepts(reservation.lane):
            self._output.refuse(requests)
            requests = []

        if grant.is_advance:
            self._accept_ahead(grant, requests, now)
            return
        if grant.turn is None:
            # Queue late jobs. If they were refused, a job with a large argument might never run.
            reservation.overdue -= 1
            for request in reversed(requests):
                self._enqueue(request, first=True)
            return

        turn = grant.turn
        self._assign(requests, turn)
        turn.grants.remove(grant)
        if not turn.grants:
            del self._grant_deadlines[turn]
            self._ready.append(turn)

    def close(self, reservation: Reservation) -> None:
        """Forget a submitter that has ended."""
        for number in list(reservation.grants):
            self.answer(reservation, number, [], self._last_progress)
        self._pipelined.pop(reservation, None)
        reservation.demand = 0
        self._requeue(reservation)

    # -- jobs that are sent ahead -----------------------------------------------------------------

    def set_pipelining(self, reservation: Reservation, *, is_wanted: bool) -> None:
        """Record whether a submitter accepts advance grants."""
        if is_wanted and self._batch == 1:
            self._pipelined[reservation] = None
        else:
            self._pipelined.pop(reservation, None)

    def _window(self) -> int:
        return window_size(
            slots=1 if self._turn_size.is_serial else self._slots,
            turn_size=self._turn_size.jobs,
            run_time=self._run_time.value,
            round_trip=self._round_trip.value,
        )

    def _grant_ahead(self, now: float) -> None:
        waiting = [reservation for reservation in self._pipelined if reservation.demand]
        if not waiting or self._is_draining or self._backpressure.paused_until(now) is not None:
            return

        window = math.ceil(self._window() / len(waiting))
        for reservation in waiting:
            if reservation.overdue or self._output.is_congested(reservation.lane.node):
                continue
            while max_jobs := min(self._turn_size.jobs, reservation.demand, window):
                if reservation.jobs_ahead + max_jobs > window:
                    break
                reservation.granted_ahead += max_jobs
                number = next(self._grant_numbers)
                self._send_grant(Grant(number, max_jobs, reservation, None, is_advance=True))

    def _accept_ahead(self, grant: Grant, requests: list[JobRequest], now: float) -> None:
        """Keep jobs that were sent ahead. Their reservation waits in the queue for all of them."""
        reservation = grant.reservation
        reservation.granted_ahead -= grant.max_jobs
        if requests and self._admit(requests):
            for request in requests:
                request.sent_ahead_for = reservation
                reservation.sent_ahead[request] = None
                self._ahead_deadlines[request] = now + AHEAD_TIMEOUT
            self._next_expiry = min(self._next_expiry, now + AHEAD_TIMEOUT)
        self._requeue(reservation)

    def _take_ahead(self, reservation: Reservation, requests: list[JobRequest]) -> None:
        """Remove jobs that were sent ahead from the queue."""
        for request in requests:
            del reservation.sent_ahead[request]
            del self._ahead_deadlines[request]
            self._queued_bytes -= request.size
        self.queued_requests -= len(requests)
        self._requeue(reservation)

    # -- requests without a grant -----------------------------------------------------------------

    def offer(self, requests: list[JobRequest], now: float) -> None:
        """Start the jobs of one submitter for which a slot is free, and refuse the others."""
        size = self._turn_size.jobs if self._turn_size.is_serial else 1
        for start in range(0, len(requests), size):
            group = requests[start : start + size]
            lane = group[0].lane
            has_rivals = self._queue.length or self._resuming.length or self._batch > 1
            if has_rivals or not self._can_open_turn() or not self._is_eligible(now, None, lane):
                self._offers += filter(self._enqueue, group)
                continue

            turn = self._create_turn(lane, now)
            self._occupy_slot(turn, self._assign(group, turn), now)

    def add_name_call(self, request: JobRequest) -> None:
        """Queue a job that arrived as a gen_server call to the worker's registered name.

        The job waits without a time limit, because its caller has no other worker to try.
        """
        self._enqueue(request)

    def add_pid_call(self, request: JobRequest, now: float) -> None:
        """Queue or refuse a job that arrived as a gen_server call to the worker's pid.

        Its caller tries another worker after a refusal, so the job waits only briefly for a slot,
        unless the worker runs batches.
        """
        slot_expected_soon = now < self._last_progress + PID_CALL_TIMEOUT
        # The call must wait behind other submitters. Otherwise, they would get every free slot.
        others_wait = self._queue.length > len(self._pid_calls)
        has_capacity = len(self._pid_calls) < self._slots * self._batch
        is_batched = self._batch > 1

        if not has_capacity or not (slot_expected_soon or others_wait or is_batched):
            self.offer([request], now)
        elif self._enqueue(request):
            self._pid_calls.add(request)
            if not is_batched:  # Callers that poll can only fill a batch by waiting here.
                self._expire_at(self._call_deadlines, request, now + PID_CALL_TIMEOUT)

    def cancel(self, request: JobRequest) -> None:
        """Prevent a job from starting. This method does not stop a job that is already running."""
        request.is_cancelled = True
        self._dequeue(request)
        if request.turn is not None:
            request.turn.is_cut_short = True

    def drain(self) -> None:
        """Refuse queued and future jobs from other nodes. Local jobs still run."""
        if self._is_draining:
            return

        self._is_draining = True
        requests = [item for item in self._queue if isinstance(item, JobRequest)]
        requests += self._ahead_deadlines
        self._refuse_queued(request for request in requests if not self.accepts(request.lane))

    # -- running turns ----------------------------------------------------------------------------

    def suspend(self, turn: Turn, *, holds_lock: bool) -> None:
        """Free the slot of a turn that waits for nested jobs.

        If the turn's job holds a lock, or a lock holder is waiting for that job, only
        `Level.LOCKED` jobs may use the freed slot. Any other job might wait for the same lock, and
        so block the slot for ever.
        """
        self._resuming.discard(turn.level, turn)
        if turn.is_suspended:
            return

        turn.is_suspended = True
        self._used_slots -= 1
        self.suspended_turns += 1
        if holds_lock or turn.level is Level.LOCKED:
            turn.withholds_slot = True
            self._withheld_slots += 1

    def resume(self, turn: Turn, *, holds_lock: bool) -> None:
        """Request a slot for a suspended turn that has stopped waiting for nested jobs.

        A job that holds a lock resumes at once, even if no slot is free, because the jobs that
        occupy the slots might all be waiting for that lock.
        """
        if holds_lock:
            self._resume_now(turn)
            return

        # A lock holder waits for a `Level.LOCKED` turn, so no other level may take its slot now.
        if turn.level is not Level.LOCKED:
            self._stop_withholding(turn)
        self._resuming.add(turn.level, turn)

    def record_wait(self, turn: Turn) -> None:
        """Record that a job in the event loop has begun to wait."""
        self._packed_turns.pop(turn, None)
        self._turn_size.record_wait()

    def finish(self, turn: Turn, completed: int, now: float) -> None:
        """Free the slot of a turn that has run ``completed`` jobs."""
        if turn.is_suspended:
            self._end_suspension(turn)
        else:
            self._used_slots -= 1

        self._packed_turns.pop(turn, None)
        self._last_progress = now
        self._turn_deadlines.pop(turn, None)
        for queued in self._packed_turns:  # They could not run during this turn.
            if queued in self._turn_deadlines:
                self._expire_at(self._turn_deadlines, queued, now + MAX_TURN_SECONDS)

        # Submitters that arrived during the turn go before the ones that it served.
        for lane in turn.lanes:
            self._queue.rotate(lane)

        if not completed:
            return

        run_time = max((now - turn.started_at) / completed, 1e-9)
        if not turn.is_cut_short or run_time > self._run_time.value:
            self._run_time.add(run_time)
        if self._batch == 1:
            self._turn_size.record_turn(turn, completed, run_time, self._used_slots + 1)

    # -- decisions --------------------------------------------------------------------------------

    def schedule(self, now: float) -> float:
        """Assign free slots to waiting jobs, and return the time at which to call this again."""
        if now >= self._next_expiry:
            self._expire(now)
        if self._ready:
            self._start_ready(now)

        while self._resuming.length and (turn := self._resuming.peek(self._has_slot_for)):
            self._resume_now(turn)

        while self._queue.length and self._can_open_turn() and (item := self._choose(now)):
            self._open_turn(item, now)
            self._start_ready(now)

        if self._pipelined:
            self._grant_ahead(now)
        if self._offers:
            self._refuse_queued(self._offers)
            self._offers = []

        paused_until = self._backpressure.paused_until(now)
        return self._next_expiry if paused_until is None else min(self._next_expiry, paused_until)

    def _can_open_turn(self) -> bool:
        if self._turn_size.is_serial and sum(self._packed_turns.values()) >= self.capacity:
            return False
        return self._used_slots < self._slots

    def _choose(self, now: float, level: Level | None = None) -> Reservation | JobRequest | None:
        """Return what gets the next free slot, or joins a turn at ``level``."""
        return self._queue.choose(now + self.min_time_left, partial(self._is_eligible, now, level))

    def _expire_at(self, deadlines: OrderedDict[Any, float], key: Any, deadline: float) -> None:
        deadlines[key] = deadline
        deadlines.move_to_end(key)
        self._next_expiry = min(self._next_expiry, deadline)

    def _expire(self, now: float) -> None:
        for turn in _due(self._grant_deadlines, now):
            del self._grant_deadlines[turn]
            for grant in turn.grants:
                self._mark_overdue(grant, now)
            turn.grants.clear()
            self._ready.append(turn)

        for turn in _due(self._turn_deadlines, now):
            del self._turn_deadlines[turn]
            self._output.shorten_turn(turn)

        self._refuse_queued(_due(self._call_deadlines, now) + _due(self._ahead_deadlines, now))
        for node in _due(self._stalled_nodes, now):
            del self._stalled_nodes[node]

        self._next_expiry = min(
            _earliest(self._grant_deadlines),
            _earliest(self._turn_deadlines),
            _earliest(self._call_deadlines),
            _earliest(self._ahead_deadlines),
            _earliest(self._stalled_nodes),
        )

    def _mark_overdue(self, grant: Grant, now: float) -> None:
        grant.turn = None
        reservation = grant.reservation
        reservation.overdue += 1
        self._requeue(reservation)

        # Skip the whole node: a frozen Elixir node has one reservation for each waiting process,
        # and each of them would occupy a slot until its grant timed out.
        self._expire_at(self._stalled_nodes, reservation.lane.node, now + STALL_BACKOFF)

    def _open_turn(self, first: Reservation | JobRequest, now: float) -> None:
        """Occupy a slot with a new turn, and assign queued jobs or grants to that turn."""
        turn = self._create_turn(first.lane, now)
        item: Reservation | JobRequest | None = first
        size = 0
        while item is not None:
            if isinstance(item, JobRequest):
                self._dequeue(item)
                size += self._assign([item], turn)
            else:
                size += self._serve(item, turn, self._batch - size)

            turn.lanes.add(item.lane)
            self._queue.rotate(item.lane)
            item = self._choose(now, turn.level) if size < self._batch else None
        self._occupy_slot(turn, size, now)

    def _create_turn(self, lane: Lane, now: float) -> Turn:
        if lane.level is Level.TOP:
            self._backpressure.record_progress(now)
        return Turn(lane.level, {lane}, is_packed=self._turn_size.is_serial)

    def _occupy_slot(self, turn: Turn, size: int, now: float) -> None:
        """Give a slot to a turn, which has or awaits ``size`` jobs."""
        if turn.is_packed and size > 1:
            self._packed_turns[turn] = size
        self._used_slots += 1
        if turn.grants:
            turn.granted_at = now
            self._expire_at(self._grant_deadlines, turn, now + GRANT_TIMEOUT)
        else:
            self._ready.append(turn)

    def _serve(self, reservation: Reservation, turn: Turn, vacancies: int) -> int:
        """Give a turn the jobs that a submitter sent ahead, or a grant. Return how many jobs."""
        self._queue.discard(reservation.lane, reservation)  # It moves to the back of its lane.
        if not reservation.sent_ahead:
            return self._grant(reservation, turn, vacancies)

        requests = list(itertools.islice(reservation.sent_ahead, self._turn_size.jobs))
        self._take_ahead(reservation, requests)
        return self._assign(requests, turn)

    def _assign(self, requests: list[JobRequest], turn: Turn) -> int:
        """Add jobs to a turn, and return their number."""
        for request in requests:
            request.turn = turn
        turn.requests += requests
        return len(requests)

    def _grant(self, reservation: Reservation, turn: Turn, vacancies: int) -> int:
        """Allow a submitter to send jobs for a turn, and return how many it may send."""
        if self._batch > 1:
            max_jobs = min(vacancies, reservation.demand)
        elif turn.is_packed:
            max_jobs = min(self._turn_size.jobs, reservation.demand)
        else:
            # Spread the jobs over the free slots, so that none waits while a slot is idle.
            free_slots = self._slots - self._used_slots
            max_jobs = min(self._turn_size.jobs, math.ceil(reservation.demand / free_slots))

        grant = Grant(next(self._grant_numbers), max_jobs, reservation, turn)
        turn.grants.add(grant)
        self._send_grant(grant)
        return max_jobs

    def _send_grant(self, grant: Grant) -> None:
        reservation = grant.reservation
        reservation.grants[grant.number] = grant
        reservation.demand -= grant.max_jobs
        self._requeue(reservation)
        self._output.send_grant(grant)

    def _start_ready(self, now: float) -> None:
        for turn in self._ready:
            if turn.is_cut_short:
                turn.requests = [request for request in turn.requests if not request.is_cancelled]
            if not turn.requests:
                self._packed_turns.pop(turn, None)
                self._used_slots -= 1
                continue

            turn.started_at = now
            if turn.granted_at is not None:
                self._round_trip.add(now - turn.granted_at)
            self._last_progress = now
            if self._batch == 1 and len(turn.requests) > 1:
                self._expire_at(self._turn_deadlines, turn, now + MAX_TURN_SECONDS)
            self._output.start_turn(turn)

        self._ready.clear()

    def _has_slot_for(self, level: Level) -> bool:
        if level is Level.LOCKED:
            return self._used_slots < self._slots
        return self._used_slots + self._withheld_slots < self._slots

    def _is_eligible(self, now: float, level: Level | None, lane: Lane) -> bool:
        """Return whether a lane may get a new turn, or join a turn at ``level``."""
        if level not in (None, lane.level) or not self._has_slot_for(lane.level):
            return False
        if lane.level is Level.TOP:
            is_paused = level is None and self._backpressure.paused_until(now) is not None
            if is_paused or self.suspended_turns >= self._max_suspended:
                return False
        if lane.node in self._stalled_nodes:
            return False
        return self.accepts(lane) and not self._output.is_congested(lane.node)

    def _resume_now(self, turn: Turn) -> None:
        self._end_suspension(turn)
        self._used_slots += 1
        self._output.resume_turn(turn)

    def _end_suspension(self, turn: Turn) -> None:
        self._resuming.discard(turn.level, turn)
        self._stop_withholding(turn)
        turn.is_suspended = False
        self.suspended_turns -= 1

    def _stop_withholding(self, turn: Turn) -> None:
        if turn.withholds_slot:
            turn.withholds_slot = False
            self._withheld_slots -= 1

    def _admit(self, requests: list[JobRequest]) -> bool:
        """Count requests from one lane as queued and return True, or else refuse them."""
        lane = requests[0].lane
        self._stalled_nodes.pop(lane.node, None)

        is_full = (
            self.queued_requests >= MAX_QUEUED_REQUESTS or self._queued_bytes >= MAX_QUEUED_BYTES
        )
        if is_full or not self.accepts(lane):
            self._output.refuse(requests)
            return False

        self.queued_requests += len(requests)
        self._queued_bytes += sum(map(attrgetter("size"), requests))
        return True

    def _enqueue(self, request: JobRequest, *, first: bool = False) -> bool:
        """Queue a request or refuse it, and return whether it was queued."""
        if not self._admit([request]):
            return False
        self._queue.add(request.lane, request, first=first)
        return True

    def _dequeue(self, request: JobRequest) -> bool:
        """Remove a request from the queue, and return whether it was there."""
        if request.sent_ahead_for is not None and request in self._ahead_deadlines:
            self._take_ahead(request.sent_ahead_for, [request])
            return True
        if not self._queue.discard(request.lane, request):
            return False

        self.queued_requests -= 1
        self._queued_bytes -= request.size
        self._pid_calls.discard(request)
        self._call_deadlines.pop(request, None)
        return True

    def _refuse_queued(self, requests: Iterable[JobRequest]) -> None:
        self._output.refuse([request for request in requests if self._dequeue(request)])


def _earliest(deadlines: OrderedDict[Any, float]) -> float:
    return next(iter(deadlines.values())) if deadlines else math.inf


def _due(deadlines: OrderedDict[Any, float], now: float) -> list[Any]:
    """Return the keys whose deadlines have passed."""
    return list(itertools.takewhile(lambda key: deadlines[key] <= now, deadlines))
