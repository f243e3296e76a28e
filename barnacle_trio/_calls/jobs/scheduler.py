"""Decides which jobs a worker runs next. This module does no I/O and reads no clock.

docs/internals/scheduling.md defines the terms, and explains the order. docs/reference/functions.md
states the rules for overload and for nested calls.

A job arrives in one of two ways. If it answers a `Grant` for which a `Turn` keeps a slot, it joins
that turn. Any other job is part of an `Arrival`, which waits for a slot in the same queue as the
reservations. Arrivals differ only in how long they may wait before they are returned.
"""

import itertools
import math
from functools import partial
from operator import attrgetter
from typing import Protocol

from .averages import MovingAverage
from .backpressure import MAX_PAUSE_SECONDS, Backpressure
from .fair_queue import FairQueue
from .pipeline import AHEAD_TIMEOUT, window_size
from .protocol import Level
from .queue_items import Arrival, Grant, JobRequest, Lane, Reservation, Turn
from .timers import Timers
from .turn_size import TurnSize

# After this many seconds, the jobs of a turn that have not started go back to their submitter.
MAX_TURN_SECONDS = 0.01

# Seconds for which a slot is kept for a submitter that has not answered its grant.
GRANT_TIMEOUT = 0.25
# Seconds for which a node gets no grants after a grant timed out, unless it sends a message.
STALL_BACKOFF = 2.0
# Seconds for which a job sent as a gen_server call to the worker's pid may wait for a slot.
PID_CALL_TIMEOUT = 0.08
# A worker is overloaded for this many run times after `Scheduler.record_timeout`. If the overload
# lasts, finding that out again wastes about one run time.
OVERLOAD_RUN_TIMES = 100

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
        """Return jobs to their submitters, unstarted."""

    def start_turn(self, turn: Turn) -> None:
        """Start the jobs of a turn. `Scheduler.finish` must be called when they have ended."""

    def shorten_turn(self, turn: Turn) -> None:
        """Cut a running turn short: send the results so far, and return its unstarted jobs."""

    def resume_turn(self, turn: Turn) -> None:
        """Continue a suspended turn, which has a slot again."""


class Scheduler:
    """Decides which jobs get the slots of one worker.

    Its queue holds jobs that have arrived, and the reservations of submitters whose jobs have not.
    Call `schedule` after calling any other method, and again at the deadline that it returns.

    Top-level jobs do not start while ``max_suspended`` turns (by default `SOFT_SUSPENDED_LIMIT`)
    wait for nested jobs, or while ``backpressure`` pauses them.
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
        self.slots = slots  # The worker may add to these later.
        self._batch = batch
        self._local = local
        self._max_suspended = max_suspended or SOFT_SUSPENDED_LIMIT
        self._backpressure = backpressure
        self._is_draining = False
        self._is_cordoned = False
        self._timers = Timers()

        self._used_slots = 0
        self._withheld_slots = 0
        self.suspended_turns = 0
        self.turns_awaiting_jobs = 0  # Their grants are neither answered nor overdue.
        # The size of each turn that has several jobs of a serial function; see `TurnSize`.
        self._packed_turns: dict[Turn, int] = {}
        self._turn_size = TurnSize(batch)
        self.last_progress = -math.inf  # When a turn last started, ended, was suspended or woke up.
        self._grant_numbers = itertools.count(1)
        self._run_time = MovingAverage()  # Of one call of the job function.
        self._round_trip = MovingAverage()  # From a turn's first grant to its start.
        self._last_timeout = -math.inf
        # The seconds that a call must have left to keep its turn. It is 0 without overload.
        self.min_time_left = 0.0

        self._queue: FairQueue[Lane, Reservation | Arrival] = FairQueue(attrgetter("deadline"))
        self.queued_requests = 0
        self._queued_bytes = 0
        self._offers: list[Arrival] = []  # Refused unless the next `schedule` starts them.
        self._pid_calls: set[Arrival] = set()
        self._pipelined: dict[Reservation, None] = {}  # Their submitters may send jobs ahead.
        # The nodes that have left a grant unanswered, each with the timer that ends its backoff.
        self._stalled_nodes: dict[str, int] = {}
        self._ready: list[Turn] = []  # Turns whose grants are all answered.
        self.resuming: FairQueue[Level, Turn] = FairQueue()  # Suspended turns that want a slot.

    @property
    def capacity(self) -> int:
        """How many jobs the worker accepts at a time: usually slots times jobs per turn."""
        if self._turn_size.is_serial:  # One turn runs while the jobs of the next one arrive.
            return max(self.slots, min(self.slots, 2) * self._turn_size.jobs)
        return self.slots * self._turn_size.jobs

    def capacity_for(self, reservation: Reservation) -> int:
        """Return `capacity`, plus the number of jobs that a submitter may send ahead."""
        return self.capacity + (self._window() if reservation in self._pipelined else 0)

    @property
    def used_slots(self) -> int:
        """The number of slots that run jobs, or are kept for jobs that have been granted."""
        return self._used_slots

    @property
    def has_rivals(self) -> bool:
        """Whether anything waits for a slot."""
        return bool(self._queue.length or self.resuming.length)

    @property
    def _parallel_slots(self) -> int:
        """The number of turns that can make progress at the same time."""
        return 1 if self._turn_size.is_serial else self.slots

    def accepts(self, lane: Lane) -> bool:
        """Return whether jobs from ``lane`` may start.

        Local jobs always may, because the work that the node is finishing may submit them.
        """
        if self._is_draining or (self._is_cordoned and not lane.is_pinned):
            return lane.node == self._local
        return True

    def is_closing(self, lane: Lane) -> bool:
        """Return whether jobs from ``lane`` will never start again."""
        return self._is_draining and not self.accepts(lane)

    # -- reservations -----------------------------------------------------------------------------

    def reserve(self, reservation: Reservation, demand: int) -> None:
        """Record that a submitter has ``demand`` waiting jobs, and queue its reservation.

        A demand of 0 withdraws the reservation.
        """
        if self._stalled_nodes:
            self._end_stall(reservation.lane.node)
        if demand or reservation.demand:
            reservation.demand = max(0, min(demand, MAX_QUEUED_REQUESTS))
            self._requeue(reservation)

    def set_deadline(self, reservation: Reservation, deadline: float) -> None:
        """Record the latest deadline of any job that waits at the reservation's submitter."""
        reservation.deadline = deadline
        self._end_stall(reservation.lane.node)

    def set_pipelining(self, reservation: Reservation, *, is_wanted: bool) -> None:
        """Record whether a submitter is willing to send jobs ahead, before a slot is free."""
        if is_wanted and self._batch == 1:
            self._pipelined[reservation] = None
        else:
            self._pipelined.pop(reservation, None)

    def close(self, reservation: Reservation) -> None:
        """Remove the reservation of a submitter that has ended, and free the slots kept for it."""
        for number in list(reservation.grants):
            self.answer(reservation, number, [], self.last_progress)
        self._pipelined.pop(reservation, None)
        reservation.demand = 0
        self._requeue(reservation)

    def _requeue(self, reservation: Reservation) -> None:
        # While jobs are being sent ahead, the jobs for an ordinary grant would overtake them.
        if reservation.demand and not (reservation.overdue or reservation.granted_ahead):
            self._queue.add(reservation.lane, reservation)
        else:
            self._queue.discard(reservation.lane, reservation)

    # -- jobs that arrive -------------------------------------------------------------------------

    def answer(
        self,
        reservation: Reservation,
        number: int,
        requests: list[JobRequest],
        now: float,
        decode_seconds: float = 0.0,
    ) -> None:
        """Accept the jobs that a submitter sent in reply to the grant numbered ``number``.

        They join the turn that has kept a slot for them. If they were sent ahead, or the grant has
        timed out, they wait in the queue. ``requests`` may be empty. ``decode_seconds`` is how long
        it took to decode them.
        """
        grant = reservation.grants.pop(number, None)
        if grant is None:
            self._output.refuse(requests)
            return

        if requests:
            reservation.grant_size.record_answer(
                sizes=[request.size for request in requests],
                delay=now - grant.sent_at,
                open_grants=len(reservation.grants) + 1,
                position=grant.position,
                slots=self._parallel_slots,
                decode_seconds=decode_seconds,
            )

        if len(requests) > grant.max_jobs or not self.accepts(reservation.lane):
            self._output.refuse(requests)
            requests = []

        if (turn := grant.turn) is not None:
            self._assign(requests, turn)
            turn.grants.remove(grant)
            if not turn.grants:
                self._stop_awaiting(turn)
        elif grant.is_advance:
            reservation.granted_ahead -= grant.max_jobs
            if arrival := self._enqueue(requests, until=now + AHEAD_TIMEOUT):
                arrival.sent_ahead_for = reservation
                reservation.sent_ahead += len(requests)
            self._requeue(reservation)
        else:
            # If late jobs were refused, a job with a large argument might never run.
            reservation.overdue -= 1
            self._enqueue(requests, first=True)

    def offer(self, requests: list[JobRequest], now: float) -> None:
        """Take jobs that a submitter sent unasked. The next `schedule` starts or returns each."""
        size = self._turn_size.jobs if self._turn_size.is_serial else 1
        for start in range(0, len(requests), size):
            group = requests[start : start + size]
            if not self._take_free_slot(group, now) and (arrival := self._enqueue(group)):
                self._offers.append(arrival)

    def _take_free_slot(self, requests: list[JobRequest], now: float) -> bool:
        """Give jobs a turn without queueing them, if that is fair. Return whether they got one."""
        lane = requests[0].lane
        if self.has_rivals or self._batch > 1:
            return False
        if not self._has_free_slot() or not self._is_eligible(now, None, lane):
            return False

        turn = self._create_turn(lane, now)
        self._occupy_slot(turn, self._assign(requests, turn), now)
        return True

    def add_name_call(self, request: JobRequest) -> None:
        """Queue a job that arrived as a gen_server call to the worker's registered name.

        The job waits without a time limit, because its caller has no other worker to try.
        """
        self._enqueue([request])

    def add_pid_call(self, request: JobRequest, now: float) -> None:
        """Queue or refuse a job that arrived as a gen_server call to the worker's pid.

        Such a caller tries another worker after a refusal, so the job waits only briefly for a
        slot. If the worker runs batches, the job waits without a time limit, because a batch can
        only be filled from jobs that wait here.
        """
        slot_expected_soon = now < self.last_progress + PID_CALL_TIMEOUT
        # The call must wait behind other submitters. Otherwise, they would get every free slot.
        others_wait = self._queue.length > len(self._pid_calls)
        has_capacity = len(self._pid_calls) < self.slots * self._batch
        is_batched = self._batch > 1
        until = math.inf if is_batched else now + PID_CALL_TIMEOUT

        if not has_capacity or not (slot_expected_soon or others_wait or is_batched):
            self.offer([request], now)
        elif arrival := self._enqueue([request], until=until):
            self._pid_calls.add(arrival)

    def cancel(self, request: JobRequest) -> None:
        """Prevent a job from starting. This method does not stop a job that is already running."""
        request.is_cancelled = True
        if request.arrival is not None:
            self._dequeue(request.arrival, [request])
        elif request.turn is not None:
            request.turn.is_cut_short = True

    def drain(self) -> None:
        """Refuse queued and future jobs from other nodes. Local jobs still run."""
        self._is_draining = True
        self._refuse_excluded()

    def set_cordoned(self, *, is_cordoned: bool) -> None:
        """Refuse the same jobs as `drain`, except pinned ones, or accept them again.

        Reservations stay in the queue, because a submitter does not repeat them.
        """
        self._is_cordoned = is_cordoned
        self._refuse_excluded()

    def _refuse_excluded(self) -> None:
        for item in list(self._queue):
            if isinstance(item, Arrival) and not self.accepts(item.lane):
                self._refuse(item)

    def _enqueue(
        self, requests: list[JobRequest], *, until: float = math.inf, first: bool = False
    ) -> Arrival | None:
        """Queue jobs of one submitter as an `Arrival`, which waits for a slot until ``until``.

        If the queue is full, or `accepts` excludes the jobs, refuse them and return None.
        """
        if not requests:
            return None
        lane = requests[0].lane
        self._end_stall(lane.node)

        is_full = (
            self.queued_requests >= MAX_QUEUED_REQUESTS or self._queued_bytes >= MAX_QUEUED_BYTES
        )
        if is_full or not self.accepts(lane):
            self._output.refuse(requests)
            return None

        arrival = Arrival(lane, dict.fromkeys(requests))
        for request in requests:
            request.arrival = arrival
            self._queued_bytes += request.size
        self.queued_requests += len(requests)
        self._queue.add(lane, arrival, first=first)
        if until < math.inf:
            arrival.timer = self._timers.add(until, partial(self._refuse, arrival))
        return arrival

    def _dequeue(self, arrival: Arrival, requests: list[JobRequest]) -> None:
        """Remove ``requests`` from a queued arrival. If it is then empty, remove it as well."""
        for request in requests:
            del arrival.requests[request]
            request.arrival = None
            self._queued_bytes -= request.size
        self.queued_requests -= len(requests)
        if arrival.sent_ahead_for is not None:
            arrival.sent_ahead_for.sent_ahead -= len(requests)

        if not arrival.requests:
            self._queue.discard(arrival.lane, arrival)
            self._timers.cancel(arrival.timer)
            self._pid_calls.discard(arrival)

    def _refuse(self, *arrivals: Arrival) -> None:
        requests = [request for arrival in arrivals for request in arrival.requests]
        for arrival in arrivals:
            self._dequeue(arrival, list(arrival.requests))
        self._output.refuse(requests)

    # -- running turns ----------------------------------------------------------------------------

    def suspend(self, turn: Turn, now: float, *, holds_lock: bool) -> None:
        """Free the slot of a turn that waits for nested jobs.

        If the turn's job holds a lock, or a lock holder is waiting for that job, only
        `Level.LOCKED` jobs may use the freed slot. Any other job might wait for the same lock, and
        so block the slot for ever.
        """
        self.resuming.discard(turn.level, turn)
        if turn.is_suspended:
            return

        turn.is_suspended = True
        self._used_slots -= 1
        self.suspended_turns += 1
        self.last_progress = now
        if holds_lock or turn.level is Level.LOCKED:
            turn.withholds_slot = True
            self._withheld_slots += 1

    def resume(self, turn: Turn, now: float, *, holds_lock: bool) -> None:
        """Request a slot for a suspended turn that has stopped waiting for nested jobs.

        A job that holds a lock resumes immediately, even if no slot is free, because the jobs that
        occupy the slots might all be waiting for that lock.
        """
        self.last_progress = now
        if holds_lock:
            self._resume_now(turn)
            return

        # A lock holder waits for a `Level.LOCKED` turn, so no other level may take its slot now.
        if turn.level is not Level.LOCKED:
            self._stop_withholding(turn)
        self.resuming.add(turn.level, turn)

    def record_wait(self, turn: Turn) -> None:
        """Record that an async job of ``turn`` has blocked in an ``await``, so others can run."""
        self._packed_turns.pop(turn, None)
        self._turn_size.record_wait()

    def record_timeout(self, now: float) -> None:
        """Record that a running call has timed out. The worker then counts as overloaded."""
        self._last_timeout = now

    def finish(self, turn: Turn, completed: int, now: float) -> None:
        """Free the slot of a turn that has ended, and update the estimate of a job's run time.

        ``completed`` is the number of function calls that the turn has made.
        """
        if turn.is_suspended:
            self._end_suspension(turn)
        else:
            self._used_slots -= 1

        self._packed_turns.pop(turn, None)
        self.last_progress = now
        self._timers.cancel(turn.timer)
        for queued in self._packed_turns:  # They could not run during this turn.
            if not queued.grants and self._timers.cancel(queued.timer):
                self._limit_duration(queued, now)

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

    def _resume_now(self, turn: Turn) -> None:
        self._end_suspension(turn)
        self._used_slots += 1
        self._output.resume_turn(turn)

    def _end_suspension(self, turn: Turn) -> None:
        self.resuming.discard(turn.level, turn)
        self._stop_withholding(turn)
        turn.is_suspended = False
        self.suspended_turns -= 1

    def _stop_withholding(self, turn: Turn) -> None:
        if turn.withholds_slot:
            turn.withholds_slot = False
            self._withheld_slots -= 1

    # -- who gets a slot --------------------------------------------------------------------------

    def schedule(self, now: float) -> float:
        """Assign free slots to waiting jobs, and return the time at which to call this again."""
        run_time = self._run_time.value
        is_overloaded = now < self._last_timeout + OVERLOAD_RUN_TIMES * run_time
        self.min_time_left = run_time + self._round_trip.value if is_overloaded else 0.0

        if now >= self._timers.next_deadline:
            self._timers.run_expired(now)
        if self._ready:
            self._start_ready(now)

        while self.resuming.length and (
            turn := self.resuming.choose(is_eligible=self._has_slot_for)
        ):
            self._resume_now(turn)

        while self._queue.length and self._has_free_slot() and (item := self._choose(now)):
            turn = self._create_turn(item.lane, now)
            self._occupy_slot(turn, self._fill(turn, item, now), now)
            self._start_ready(now)

        if self._pipelined:
            self._grant_ahead(now)
        if self._offers:
            self._refuse(*self._offers)
            self._offers = []

        if self._queue.length and (paused_until := self._paused_until(now)) is not None:
            return min(self._timers.next_deadline, paused_until)
        return self._timers.next_deadline

    def _has_free_slot(self) -> bool:
        if self._turn_size.is_serial and sum(self._packed_turns.values()) >= self.capacity:
            return False
        return self._used_slots < self.slots

    def _choose(self, now: float, turn: Turn | None = None) -> Reservation | Arrival | None:
        """Return the reservation or arrival in the queue that is to be served next, if any.

        If ``turn`` is given, consider only those whose jobs may join that turn's batch.
        """
        cutoff = now + self.min_time_left if self.min_time_left else -math.inf
        return self._queue.choose(cutoff, partial(self._is_eligible, now, turn))

    def _is_eligible(self, now: float, turn: Turn | None, lane: Lane) -> bool:
        """Return whether jobs from ``lane`` may start a new turn now, or join ``turn`` if given."""
        may_start = (
            self._may_open_turn(lane.level, now) if turn is None else lane.level is turn.level
        )
        if not may_start or lane.node in self._stalled_nodes:
            return False
        return self.accepts(lane) and not self._output.is_congested(lane.node)

    def _may_open_turn(self, level: Level, now: float) -> bool:
        if not self._has_slot_for(level):
            return False
        if level is not Level.TOP:
            return True
        return self.suspended_turns < self._max_suspended and self._paused_until(now) is None

    def _has_slot_for(self, level: Level) -> bool:
        if level is Level.LOCKED:
            return self._used_slots < self.slots
        return self._used_slots + self._withheld_slots < self.slots

    def _paused_until(self, now: float) -> float | None:
        """Return the time until which new top-level turns must wait, or None if they need not."""
        # The last slot is kept for suspended turns. They may hold something that the jobs in all
        # other slots wait for, such as a pooled connection.
        if self.suspended_turns > self._withheld_slots and self.slots > 1:
            is_last_slot = self._used_slots + self._withheld_slots == self.slots - 1
            if is_last_slot and now < self.last_progress + MAX_PAUSE_SECONDS:
                return self.last_progress + MAX_PAUSE_SECONDS
        return self._backpressure.paused_until(now)

    # -- from a free slot to a running turn -------------------------------------------------------

    def _create_turn(self, lane: Lane, now: float) -> Turn:
        if lane.level is Level.TOP:
            self._backpressure.record_progress(now)
        return Turn(lane.level, {lane}, is_packed=self._turn_size.is_serial)

    def _fill(self, turn: Turn, item: Reservation | Arrival | None, now: float) -> int:
        """Add jobs to ``turn`` from the queue entry ``item``, and from others to fill a batch.

        An arrival contributes its jobs directly. A reservation is sent a grant for them. Return how
        many jobs the turn has or expects.
        """
        size = len(turn.requests)
        while item is not None:
            vacancies = self._turn_size.jobs - size
            if isinstance(item, Arrival):
                requests = list(itertools.islice(item.requests, vacancies))
                self._dequeue(item, requests)
                size += self._assign(requests, turn)
            else:
                size += self._grant(item, turn, vacancies, now)

            turn.lanes.add(item.lane)
            self._queue.rotate(item.lane)
            item = self._choose(now, turn) if size < self._batch else None
        return size

    def _assign(self, requests: list[JobRequest], turn: Turn) -> int:
        """Add jobs to a turn, and return their number."""
        for request in requests:
            request.turn = turn
        turn.requests += requests
        return len(requests)

    def _occupy_slot(self, turn: Turn, size: int, now: float) -> None:
        """Assign a free slot to a turn of ``size`` jobs. It starts when they have all arrived."""
        if turn.is_packed and size > 1:
            self._packed_turns[turn] = size
        self._used_slots += 1
        if turn.grants:
            turn.granted_at = now
            self._await_jobs(turn, now)
        else:
            self._ready.append(turn)

    def _start_ready(self, now: float) -> None:
        for turn in self._ready:
            if turn.is_cut_short:
                turn.requests = [request for request in turn.requests if not request.is_cancelled]
            if not turn.requests:
                self._packed_turns.pop(turn, None)
                self._used_slots -= 1
                continue

            if turn.granted_at is not None:
                # Grants go unused if other workers were faster. Asking the next submitters is
                # cheaper than running another batch for them.
                may_refill = now < turn.granted_at + min(self._run_time.value, GRANT_TIMEOUT)
                if may_refill and len(turn.requests) < self._batch:
                    self._fill(turn, self._choose(now, turn), now)
                    if turn.grants:
                        self._await_jobs(turn, now)
                        continue
                self._round_trip.add(now - turn.granted_at)

            turn.started_at = self.last_progress = now
            if self._batch == 1 and len(turn.requests) > 1:
                self._limit_duration(turn, now)
            self._output.start_turn(turn)

        self._ready.clear()

    def _limit_duration(self, turn: Turn, now: float) -> None:
        shorten = partial(self._output.shorten_turn, turn)
        turn.timer = self._timers.add(now + MAX_TURN_SECONDS, shorten)

    # -- grants -----------------------------------------------------------------------------------

    def _grant(self, reservation: Reservation, turn: Turn, vacancies: int, now: float) -> int:
        """Send a grant that asks a submitter for up to ``vacancies`` jobs to run in ``turn``.

        Return the number of jobs that were requested.
        """
        max_jobs = min(vacancies, reservation.demand)
        if self._batch > 1:  # Submitters take turns within a batch too.
            max_jobs = min(max_jobs, math.ceil(self._batch / self._queue.length))
        else:
            max_jobs = min(max_jobs, reservation.grant_size.limit(self.capacity))
            if not turn.is_packed:
                # Spread the jobs over the free slots, so that none waits while a slot is idle.
                free_slots = self.slots - self._used_slots
                max_jobs = min(max_jobs, math.ceil(reservation.demand / free_slots))

        self._queue.discard(reservation.lane, reservation)  # It moves to the back of its lane.
        grant = Grant(next(self._grant_numbers), max_jobs, reservation, turn, now)
        turn.grants.add(grant)
        self._send_grant(grant)
        return max_jobs

    def _grant_ahead(self, now: float) -> None:
        waiting = [reservation for reservation in self._pipelined if reservation.demand]
        is_in_service = not (self._is_draining or self._is_cordoned)
        if not waiting or not is_in_service or self._backpressure.paused_until(now) is not None:
            return

        window = math.ceil(self._window() / len(waiting))
        for reservation in waiting:
            if reservation.overdue or self._output.is_congested(reservation.lane.node):
                continue
            size = min(self._turn_size.jobs, reservation.grant_size.limit(window), window)
            while max_jobs := min(size, reservation.demand):
                if reservation.granted_ahead + reservation.sent_ahead + max_jobs > window:
                    break
                reservation.granted_ahead += max_jobs
                number = next(self._grant_numbers)
                self._send_grant(Grant(number, max_jobs, reservation, None, now, is_advance=True))

    def _window(self) -> int:
        return window_size(
            slots=self._parallel_slots,
            turn_size=self._turn_size.jobs,
            run_time=self._run_time.value,
            round_trip=self._round_trip.value,
        )

    def _send_grant(self, grant: Grant) -> None:
        reservation = grant.reservation
        reservation.grants[grant.number] = grant
        grant.position = len(reservation.grants)
        reservation.demand -= grant.max_jobs
        self._requeue(reservation)
        self._output.send_grant(grant)

    def _await_jobs(self, turn: Turn, now: float) -> None:
        self.turns_awaiting_jobs += 1
        deadline = now + GRANT_TIMEOUT
        turn.timer = self._timers.add(deadline, partial(self._time_out_grants, turn, deadline))

    def _stop_awaiting(self, turn: Turn) -> None:
        self.turns_awaiting_jobs -= 1
        self._timers.cancel(turn.timer)
        self._ready.append(turn)

    def _time_out_grants(self, turn: Turn, now: float) -> None:
        for grant in turn.grants:
            grant.turn = None
            grant.reservation.overdue += 1
            self._requeue(grant.reservation)

            # Skip the whole node: a frozen Elixir node has one reservation for each waiting
            # process, and each of them would occupy a slot until its grant timed out.
            node = grant.reservation.lane.node
            self._end_stall(node)
            end_stall = partial(self._end_stall, node)
            self._stalled_nodes[node] = self._timers.add(now + STALL_BACKOFF, end_stall)

        turn.grants.clear()
        self._stop_awaiting(turn)

    def _end_stall(self, node: str) -> None:
        self._timers.cancel(self._stalled_nodes.pop(node, 0))
