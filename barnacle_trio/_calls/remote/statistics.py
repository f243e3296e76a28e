"""Observes the workers and the calls of a node's remote functions, for the table and metrics."""

from __future__ import annotations

import logging
import math
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

import trio

from barnacle_trio._base.errors import ConnectError, ProcessDown, RemoteError, printable
from barnacle_trio._calls.jobs.dispatcher import REPORT_INTERVAL
from barnacle_trio._calls.jobs.job import JobTimeoutError, Overloaded
from barnacle_trio._calls.jobs.protocol import SCOPE, BacklogReport
from barnacle_trio._calls.jobs.submitter import Submitter
from barnacle_trio._calls.shards.protocol import keyed_group
from barnacle_trio._calls.table.counters import (
    STEP_SECONDS,
    WINDOW_SECONDS,
    Counters,
    FunctionCounters,
    Outcome,
    RecentCount,
    RunResult,
)
from barnacle_trio._calls.table.outages import MIN_STALL_SECONDS, OUTAGE_STALL_SECONDS
from barnacle_trio._calls.table.report import (
    MAX_NUMBER,
    MAX_SIGNATURE_CHARS,
    SUCCESS_LIFETIME,
    Activity,
    Declared,
    KeyWaits,
    Queue,
    Report,
)
from barnacle_trio._execution.running import RunningCall, RunningCalls
from barnacle_trio.etf import Pid
from .function import Definition
from .host import Host

if TYPE_CHECKING:
    from barnacle_trio._calls.jobs.worker import JobWorker

logger = logging.getLogger("barnacle_trio.messages")

# A caller repeats its report while it has a queue. An older report describes a queue that is gone.
BACKLOG_LIFETIME = 2 + REPORT_INTERVAL
MAX_REMEMBERED_CALLERS = 10_000  # For each function.
# Batches count as too slow if most of their calls are given up, and at least this many in a minute.
MIN_CANCELLED_IN_BATCHES = 10


class FunctionStatistics:
    """What one node knows about the load of the functions that it serves or calls."""

    def __init__(self, host: Host, describe_store_outage: Callable[[], str | None]) -> None:
        self.counters = Counters()
        self.served: dict[str, ServedFunction] = {}
        self.submitters: dict[Submitter, str] = {}  # With the name of the function.
        self._host = host
        self._describe_store_outage = describe_store_outage
        self._definitions: dict[str, Definition] = {}  # Of those that are served.

    @contextmanager
    def serving(self, definition: Definition, slots: int, batch: int) -> Iterator[ServedFunction]:
        """Include a function in this node's reports during the block.

        Yields the observer to which the function's worker must report its jobs.
        """
        name = definition.name
        signature = definition.signature.text.removeprefix(definition.label)[:MAX_SIGNATURE_CHARS]
        declared = Declared(name, signature, slots)
        running = self._host.executors.running
        self.served[name] = ServedFunction(declared, batch, self.counters[name], running)
        self.served[name].is_stream = definition.signature.is_stream
        self.served[name].is_watch = definition.is_watch
        self._definitions[name] = definition
        try:
            yield self.served[name]
        finally:
            del self.served[name], self._definitions[name]

    def record_outcome(self, definition: Definition, error: BaseException | None = None) -> None:
        """Count a finished call or stream that this node made, by the kind of its outcome."""
        outcome = "ok" if error is None else _outcome_of(error, definition)
        self.counters[definition.name].outcomes[outcome] += 1

    def record_cancellation(self, definition: Definition) -> None:
        """Count a call or stream that this node made, and cancelled before it had finished."""
        self.counters[definition.name].outcomes["cancelled"] += 1

    def send_last_reports(self) -> None:
        """Send every submitter's final backlog report to its workers, before the node closes.

        Otherwise, the workers' statistics would miss the calls that were given up most recently.
        """
        for submitter in self.submitters:
            submitter.report_now()

    def report(self) -> Report:
        """Return the functions that this node serves, their recent activity, and waiting calls.

        Functions that have long been idle are listed, but have no entries for activity or queues.
        """
        now = trio.current_time()
        calls = defaultdict(list)
        for call in self._host.executors.running:
            calls[call.name].append(call)

        outage = self._describe_store_outage()
        activity = []
        queues = list(self._own_queues(now))
        for served in self.served.values():
            if served.worker is None:
                continue
            served.declared = served.declared._replace(slots=served.worker.slots)  # They can grow.
            row = served.activity(served.worker, calls[served.worker.name], now)
            held = served.worker.held_jobs(now)
            row = row._replace(key_waits=self._key_waits(row.name, served.worker, held.length, now))
            if outage is not None and self._definitions[row.name].is_transaction:
                row = row._replace(problems=[*row.problems, ("store", outage)])
            is_active = row.used_slots or row.run_times or row.cancelled or row.stuck_calls
            has_news = row.problems or row.consecutive_errors or row.key_waits
            if is_active or has_news or row.has_succeeded(SUCCESS_LIFETIME):
                activity.append(row)
            queues.append(Queue(row.name, self._host.name, "worker", held.length, held.waited, 0))
            queues += (queue for queue in served.queues(now) if queue.node != self._host.name)
            queues += self._beam_queues(row.name, served.worker, now)

        declared = [served.declared for served in self.served.values()]
        report = Report.create(declared, activity, [q for q in queues if q.length or q.abandoned])
        return report._replace(is_draining=self._host.processes.phase.is_out_of_service)

    def _key_waits(self, name: str, worker: JobWorker, held: int, now: float) -> KeyWaits | None:
        """Describe what a function's calls wait for, if it has keys. ``held`` of them wait here."""
        definition = self._definitions[name]
        if definition.shards is None:
            return None

        owner = self._host.shard_owners[definition.shards.name]
        group = keyed_group(worker.name, definition.shards.name)
        servers = {pid.node.name for pid in self._host.groups.scope(SCOPE).counts(group)}
        is_wanted = held > 0 or any(session.reservation.demand for session in worker.sessions)
        return KeyWaits(
            is_wanted and worker.used_slots >= worker.slots,
            *owner.busy.last_cause(definition.label, now),
            next((node for node in owner.view.workers if node not in servers), ""),
        )

    def _own_queues(self, now: float) -> Iterator[Queue]:
        """Yield a `Queue` for each function, with the calls of it that wait on this node."""
        backlogs = defaultdict(list)
        for submitter, name in self.submitters.items():
            if submitter.waiting:
                backlogs[name].append(submitter.backlog_report())

        for name, counters in self.counters.copy().items():  # Threads of a client add counters.
            length = sum(backlog.length for backlog in backlogs[name])
            since = min((backlog.waiting_since for backlog in backlogs[name]), default=now)
            abandoned = counters.abandoned.recent(now)
            yield Queue(name, self._host.name, "", length, now - since, abandoned)

    def _beam_queues(self, name: str, worker: JobWorker, now: float) -> Iterator[Queue]:
        """Yield a `Queue` for each Elixir or Gleam process that has calls waiting for ``worker``.

        These callers send no backlog reports, so their reservations are counted instead.
        """
        for session in worker.sessions:
            if demand := session.reservation.demand:
                connection = self._host.peers.get(session.node)
                if connection is not None and connection.capabilities.is_beam:
                    waited = now - session.reserved_at
                    yield Queue(name, session.node, _caller_id(session.pid), demand, waited, 0)


def _outcome_of(error: BaseException, definition: Definition) -> Outcome:
    if isinstance(error, definition.raises) and isinstance(error.__cause__, RemoteError):
        return "ok"
    if isinstance(error, Overloaded):
        return "overloaded"
    if isinstance(error, JobTimeoutError):
        return "timeout"
    if isinstance(error, (ProcessDown, ConnectError)):
        return "lost"
    if isinstance(error, trio.ClosedResourceError) or not isinstance(error, Exception):
        return "cancelled"
    return "error"


@dataclass
class _CallerBacklog:
    report: BacklogReport
    received_at: float
    abandoned: RecentCount = field(default_factory=RecentCount)


class ServedFunction:
    """Collects the statistics of one served function, as the `WorkerObserver` of its worker."""

    def __init__(
        self, declared: Declared, batch: int, counters: FunctionCounters, running: RunningCalls
    ) -> None:
        self.declared = declared
        self.is_stream = False
        self.is_watch = False  # Such a stream never ends by itself, so a cancellation is a success.
        self.worker: JobWorker | None = None
        self._batch = batch
        self._next_batch_check = -math.inf
        self._counters = counters
        self._running = running
        self._cancelled = RecentCount()
        self._timeouts = RecentCount()
        self._waiting_timeouts = RecentCount()
        self._interrupted = RecentCount()
        self._timeout_location = ""
        self._next_location_check = -math.inf
        self._failures = 0  # A failed batch counts once, since one bad input can fail all of it.
        self._recent_failures = RecentCount()
        self._last_failed: RunningCall | None = None
        self._first_failed_at = self._last_failed_at = 0.0  # Of the latest failures in a row.
        self._success = (-math.inf, 0)  # The time of the last one, and `_failures` at that time.
        # The same for the last items of each running stream. They count unless it fails later.
        self._deliveries: dict[RunningCall, tuple[float, int]] = {}
        self._ended_at = -math.inf
        # These outlive their sessions, because a caller that gives up often exits.
        self._backlogs: OrderedDict[Pid, _CallerBacklog] = OrderedDict()

    def worker_started(self, worker: JobWorker) -> None:
        self.worker = worker

    def job_cancelled(self, call: RunningCall | None, *, is_timeout: bool) -> None:
        if self.is_watch and call is not None:
            return

        now = trio.current_time()
        self._cancelled.add(now, 1)
        has_timeouts = self._timeouts.recent(now) > 0
        if is_timeout:
            self._timeouts.add(now, 1)
        elif call is not None and not self.is_stream:  # A reader may leave a stream at any time.
            self._interrupted.add(now, 1)
        else:
            return

        # The call will be gone when the table is made. Stacks are costly, so this takes samples.
        # A timeout takes precedence over other cancellations.
        is_due = now >= self._next_location_check if is_timeout == has_timeouts else is_timeout
        if is_due and self.worker is not None:
            self._next_location_check = now + STEP_SECONDS
            call = call or next((c for c in self._running if c.name == self.worker.name), None)
            self._timeout_location = (call and call.location()) or self._timeout_location

    def timeouts_reported(self, count: int) -> None:
        self._waiting_timeouts.add(trio.current_time(), count)

    def stream_delivered(self, call: RunningCall) -> None:
        self._deliveries[call] = (trio.current_time(), self._failures)

    def job_ended(self, call: RunningCall, now: float, *, is_cancelled: bool, is_ok: bool) -> None:
        if self.is_watch and is_cancelled:
            is_cancelled, is_ok = False, True
        result: RunResult = "cancelled" if is_cancelled else "ok" if is_ok else "error"
        self._counters.record_run(now, now - call.started_at, result)
        self._ended_at = now
        delivery = self._deliveries.pop(call, self._success)
        if result == "ok":
            self._success = (now, self._failures)
        elif result == "cancelled":
            self._success = max(self._success, delivery)
        elif call is not self._last_failed:
            self._last_failed = call
            if self._failures == self._success[1]:
                self._first_failed_at = now
            self._last_failed_at = now
            self._failures += 1
            self._recent_failures.add(now, 1)

        if is_cancelled and now >= self._next_batch_check:
            problem = self._batch_problem(now)
            self._next_batch_check = now + (WINDOW_SECONDS if problem else STEP_SECONDS)
            if problem:
                logger.warning("[%s] %s", printable(self.declared.name), problem)

    def _batch_problem(self, now: float) -> str | None:
        """Return a warning if most recent calls were cancelled while their batch was running.

        The batches then take longer than the callers wait, which more workers would not fix.
        """
        if self._batch == 1:
            return None
        runs = self._counters.recent_runs(now)
        cancelled = runs.results["cancelled"]
        if cancelled < MIN_CANCELLED_IN_BATCHES or 2 * cancelled <= runs.times.count:
            return None
        return (
            f"{cancelled} of {runs.times.count} calls in the last minute were given up while their "
            f"batch ran: lower batch={self._batch}, or raise the callers' timeout"
        )

    def backlog_reported(self, pid: Pid, report: BacklogReport, abandoned: int, now: float) -> None:
        backlog = self._backlogs.pop(pid, None) or _CallerBacklog(report, now)
        backlog.report = report
        backlog.received_at = now
        if abandoned:
            backlog.abandoned.add(now, abandoned)
        self._backlogs[pid] = backlog

        oldest = next(iter(self._backlogs.values()))
        if (
            oldest.received_at < now - WINDOW_SECONDS
            or len(self._backlogs) > MAX_REMEMBERED_CALLERS
        ):
            self._backlogs.popitem(last=False)

    def activity(self, worker: JobWorker, calls: list[RunningCall], now: float) -> Activity:
        """Describe the function's load. ``calls`` are its running calls, the oldest first."""
        runs = self._counters.recent_runs(now)
        problems = {"deadlock": worker.deadlock, "batch": self._batch_problem(now)}
        succeeded_at, earlier_failures = max([self._success, *self._deliveries.values()])
        waiting = partial(self._waiting_timeouts.recent, now)
        activity = Activity(
            self.declared.name,
            worker.used_slots,
            self._counters.rate(now),
            runs.times.means(),
            errors=runs.results["error"],
            cancelled=self._cancelled.recent(now),
            problems=[(kind, text) for kind, text in problems.items() if text],
            consecutive_errors=self._failures - earlier_failures,
            seconds_since_success=min(now - succeeded_at, MAX_NUMBER),
            timeouts=self._timeouts.recent(now) + waiting(),
            failures=self._recent_failures.recent(now),
            successes=runs.results["ok"],
            waiting_timeouts=waiting(),
            interrupted=self._interrupted.recent(now),
            is_stream=self.is_stream,
            # Some timeouts are older than a burst would be, and they have not stopped.
            is_overloaded=waiting() > waiting(OUTAGE_STALL_SECONDS) and waiting(STEP_SECONDS) > 0,
        )
        if activity.consecutive_errors:
            activity = activity._replace(
                seconds_since_first_error=now - self._first_failed_at,
                seconds_since_last_error=now - self._last_failed_at,
            )
        if activity.timeouts or activity.interrupted:
            activity = activity._replace(timeout_location=self._timeout_location)
        if calls:
            seconds = now - max(calls[0].started_at, self._ended_at)
            location = calls[0].location() if seconds > MIN_STALL_SECONDS else None
            activity = activity._replace(stall_seconds=seconds, stall_location=location or "")

        stuck_calls = [call for call in calls if call.is_stuck]
        if not stuck_calls:
            return activity

        oldest = stuck_calls[0]
        return activity._replace(
            stuck_calls=len(stuck_calls),
            stuck_seconds=now - (oldest.cancelled_at or 0),
            stuck_location=oldest.location() or "",
        )

    def queues(self, now: float) -> Iterator[Queue]:
        """Yield a `Queue` for each Python submitter that has sent this worker a backlog report."""
        for pid, backlog in self._backlogs.items():
            is_current = now < backlog.received_at + BACKLOG_LIFETIME
            length = backlog.report.length if is_current else 0
            waited = now - backlog.report.waiting_since if length else 0.0
            abandoned = backlog.abandoned.recent(now)
            yield Queue(
                self.declared.name, pid.node.name, _caller_id(pid), length, waited, abandoned
            )


def _caller_id(pid: Pid) -> str:
    return f"{pid.id}.{pid.serial}.{pid.creation}"
