"""The process that `Node.serve_jobs` runs."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import trio

from barnacle_trio._base.callables import callable_problem, redacted_repr
from barnacle_trio._base.errors import ConfigurationError, ProcessExit, printable
from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.task_context import is_serving_peer
from barnacle_trio._base.validation import check_count
from barnacle_trio._beam.processes.groups import Groups
from barnacle_trio._beam.processes.inbox import Down, NodeLeft
from barnacle_trio._beam.processes.links import NOCONNECTION
from barnacle_trio._beam.processes.messaging import exit_reason
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._beam.protocol.pg import MAX_MEMBERSHIPS
from barnacle_trio._execution.executors import Executors
from barnacle_trio._execution.failure import Failure
from barnacle_trio._execution.failure_log import FailureLog
from barnacle_trio._execution.running import RunningCall
from barnacle_trio._execution.thread_executor import ThreadExecutor
from barnacle_trio._execution.thread_pool import HARD_THREAD_LIMIT, DedicatedThread
from barnacle_trio.etf import Atom, Limits, Pid, encode
from . import protocol
from .backpressure import Backpressure, current_backpressure
from .endpoint import Endpoint
from .plain_calls import PlainCalls
from .protocol import BUSY, ERROR, LOST, OK, SCOPE, BacklogReport
from .queue_items import Grant, JobRequest, Turn
from .scheduler import Scheduler
from .sessions import ServedDeclaration, Sessions, SubmitterSession
from .slot_gate import SlotGate
from .turns import RunningTurn, TurnSetup, encode_batch

if TYPE_CHECKING:
    import asyncio

logger = logging.getLogger("barnacle_trio.messages")

# A job in a thread keeps the thread while it waits for nested jobs, which may need threads too.
# While this many jobs wait in threads, only nested jobs start.
MAX_SUSPENDED_THREADS = HARD_THREAD_LIMIT // 4
# Seconds between an exit signal and the start of the next process.
RESTART_DELAY = 0.1
# Seconds without progress after which a call that waits to get its slot back is reported.
DEADLOCK_WARNING_DELAY = 10.0
# A worker announces its slots by joining its groups once for each. The node's memberships are
# limited, so it uses at most half of what remains of this budget, but always joins once.
MAX_SLOT_MEMBERSHIPS = MAX_MEMBERSHIPS // 2


class WorkerObserver(Protocol):
    """Keeps statistics about the worker of a remote function."""

    def worker_started(self, worker: JobWorker) -> None:
        """Called when the worker starts, and with the new instance after each restart."""

    def job_cancelled(self, call: RunningCall | None, *, is_timeout: bool) -> None:
        """Count a job that was cancelled here, or timed out. ``call`` runs it, or is None."""

    def job_ended(self, call: RunningCall, now: float, *, is_cancelled: bool, is_ok: bool) -> None:
        """Count a job that has run. The jobs of a batch share their ``call``."""

    def timeouts_reported(self, count: int) -> None:
        """Count jobs that have timed out while they waited at their submitter."""

    def backlog_reported(self, pid: Pid, report: BacklogReport, abandoned: int, now: float) -> None:
        """Record what the submitter ``pid`` has reported about its waiting jobs.

        ``abandoned`` is the number of jobs that it has given up since its previous report.
        """


class WorkerOptions(NamedTuple):
    """The validated arguments of `Node.serve_jobs`."""

    name: str
    function: Callable[[Any], Any]
    slots: int
    batch: int
    takes_plain_calls: bool = True  # Whether it joins the group that gen_server callers use.
    declaration: ServedDeclaration | None = None  # Only a remote function has one.
    observer: WorkerObserver | None = None
    gate: SlotGate | None = None  # Until it opens, only one of the slots is used.
    loop: asyncio.AbstractEventLoop | None = None  # See `Executors.create`.
    encode: Callable[[Any, Limits], protocol.Payload] = protocol.encode_payload  # For one result.
    max_announced: int = MAX_MEMBERSHIPS  # Of its slots, in each group; see `MAX_SLOT_MEMBERSHIPS`.

    @property
    def usable_slots(self) -> int:
        return self.slots if self.gate is None or self.gate.is_open else 1


def worker_options(
    name: str, function: Callable[[Any], Any], max_concurrent: int, batch: int
) -> WorkerOptions:
    """Validate the arguments of `Node.serve_jobs`."""
    problem = callable_problem(function)
    if problem is not None:
        raise ConfigurationError(
            f"serve_jobs needs a function, but {redacted_repr(function)} {problem}"
        )
    check_count("max_concurrent", max_concurrent)
    check_count("batch", batch)
    return WorkerOptions(name, function, max_concurrent, batch)


async def serve_worker(  # noqa: ASYNC128 - `JobWorker.run` calls `started`
    options: WorkerOptions,
    *,
    processes: Processes,
    groups: Groups,
    executors: Executors,
    nursery: trio.Nursery,
    task_status: trio.TaskStatus[Pid],
    create_worker: Callable[..., JobWorker] | None = None,
) -> None:
    """Run a worker until the node is closed. Restart the worker after an exit signal."""
    exit_log = RateLimitedLogger(logger)
    has_started = False

    with executors.thread_for(printable(options.name), options.slots) as thread:
        while not processes.phase.is_closed:
            worker = (create_worker or JobWorker)(options, processes, executors, nursery, thread)
            if options.observer is not None:
                options.observer.worker_started(worker)
            try:
                await worker.run(groups, task_status)
            except NodeLeft:
                break
            except ProcessExit as exit_signal:
                reason = shorten(exit_signal.reason, 200)
                exit_log.warning(
                    "[%s] received an exit signal (%s); restarting", printable(options.name), reason
                )
            finally:
                has_started |= worker.has_started

            if has_started:
                task_status = trio.TASK_STATUS_IGNORED
            await trio.sleep(RESTART_DELAY)

    if not has_started:
        raise trio.ClosedResourceError("this node was closed")


class Sender(Protocol):
    """Where the outcome of a job goes: to a `SubmitterSession`, or to a gen_server caller."""

    def finish(
        self, request: JobRequest, status: Atom, payload: protocol.Payload, failure: Failure | None
    ) -> None:
        """Report the outcome of a job that has run."""

    def give_back(self, requests: list[JobRequest]) -> None:
        """Return jobs to their sender, unstarted. This worker will not run them."""


class HeldJobs(NamedTuple):
    """The jobs that wait at a worker, and that their submitters therefore do not report."""

    length: int = 0
    waited: float = 0.0  # The seconds of the longest wait.


class JobWorker:
    """A worker process, which runs the turns that its `Scheduler` starts.

    Jobs arrive through `Sessions` and `PlainCalls`. A restart creates a new instance, with a new
    pid.
    """

    scheduler_class = Scheduler

    def __init__(
        self,
        options: WorkerOptions,
        processes: Processes,
        executors: Executors,
        nursery: trio.Nursery,
        thread: DedicatedThread | None,
    ) -> None:
        self._options = options
        self._processes = processes
        self._work = processes.work
        self._phase = processes.phase
        self._clock = trio.lowlevel.current_clock()
        self._limits = protocol.payload_limits(processes.signals.limits)

        def encode_result(result: Any) -> protocol.Payload:
            return options.encode(result, self._limits)

        executor = executors.create(
            options.function,
            encode=partial(encode_batch, encode_result) if options.batch > 1 else encode_result,
            thread=thread,
            loop=options.loop,
        )
        self._context = copy_context()
        self._context.run(is_serving_peer.set, True)
        backpressure = Backpressure(self.wake)
        is_remote_function = options.declaration is not None
        self._context.run(current_backpressure.set, backpressure if is_remote_function else None)
        self._failures = FailureLog(options.name, "job", is_remote_function=is_remote_function)

        uses_threads = isinstance(executor, ThreadExecutor)
        self._scheduler = self.scheduler_class(
            self,
            slots=options.usable_slots,
            batch=options.batch,
            local=processes.signals.local,
            max_suspended=MAX_SUSPENDED_THREADS if uses_threads else None,
            backpressure=backpressure,
        )
        self._turn_setup = TurnSetup(
            name=options.name,
            running=executors.running,
            output=self,
            scheduler=self._scheduler,
            executor=executor,
            context=self._context,
            clock=self._clock,
            is_batched=options.batch > 1,
        )
        self._turns: dict[Turn, RunningTurn] = {}
        self._running_jobs = 0
        self.has_started = False
        self._is_stepping = False
        self._is_stopped = False
        self._is_draining = False
        self._is_cordoned = False
        self._joined: dict[Any, None] = {}  # The groups of which the worker is a member.
        self._logged_deadlock_at: float | None = None  # `last_progress` at the last warning.
        self._deadlock_log = RateLimitedLogger(logger)
        self._turn_waiters = trio.lowlevel.ParkingLot()

        self._endpoint = Endpoint(processes, nursery, options.name)
        self._sessions = Sessions(
            self._endpoint,
            self._scheduler,
            self._limits,
            self._cancel,
            options.declaration,
            None if options.observer is None else options.observer.backlog_reported,
            None if options.observer is None else options.observer.timeouts_reported,
        )
        self._plain_calls = PlainCalls(
            self._endpoint, self._scheduler, processes, self._cancel, self._state
        )

    @property
    def name(self) -> str:
        return self._options.name

    @property
    def slots(self) -> int:
        return self._scheduler.slots

    @property
    def used_slots(self) -> int:
        return self._scheduler.used_slots

    @property
    def sessions(self) -> Iterable[SubmitterSession]:
        return self._sessions

    @property
    def deadlock(self) -> str | None:
        """A message that describes a likely deadlock, or None if there is no sign of one.

        The sign is that a call cannot get its slot back after a nested call, and that no turn has
        made progress for `DEADLOCK_WARNING_DELAY`.
        """
        waiting = self._scheduler.resuming.choose()
        holder = next((turn for turn in self._turns if not turn.is_suspended), None)
        is_stalled = trio.current_time() >= self._scheduler.last_progress + DEADLOCK_WARNING_DELAY
        if waiting is None or holder is None or not is_stalled:
            return None

        return (
            f"a call in {self._turns[waiting].location()} has waited at least "
            f"{DEADLOCK_WARNING_DELAY:.0f} s for a slot after its nested call, and a call in "
            f"{self._turns[holder].location()} has that slot. If the second waits for a lock or a "
            "connection that the first holds, they are deadlocked: release it before the nested "
            "call, or raise max_concurrent"
        )

    def held_jobs(self, now: float) -> HeldJobs:
        """Describe the jobs that this worker holds back. An ordinary one returns them instead."""
        return HeldJobs()

    async def run(self, groups: Groups, task_status: trio.TaskStatus[Pid]) -> None:
        """Serve until the process ends. Then cancel the running jobs, and wait for them."""
        with (
            self._work.counted(self._unfinished),
            self._work.counted_for_cordon(self._unfinished),
            self._phase.watching_service(partial(self._follow_cordon, groups)),
        ):
            self._work.drain_callbacks[self.step] = None
            try:
                await trio.lowlevel.checkpoint()
                self._join(groups)
                if gate := self._options.gate:
                    gate.on_open = partial(self._add_slots, groups)
                    self._add_slots(groups)  # A call of the previous instance may have opened it.
                self.has_started = True
                task_status.started(self._endpoint.pid)
                await self._endpoint.run(self.step)
            except BaseException as error:
                self._stop(Atom("normal") if isinstance(error, NodeLeft) else exit_reason(error))
                raise
            finally:
                del self._work.drain_callbacks[self.step]
                while self._turns:
                    with trio.CancelScope(shield=True):
                        await self._turn_waiters.park()

    def _follow_cordon(self, groups: Groups) -> None:
        """Change the worker's groups, if the node was cordoned or uncordoned.

        Unlike a drain, a cordon sends no ``closing``, which submitters take to be final.
        """
        if self._phase.is_cordoned == self._is_cordoned or not self._joined:
            return

        previous, self._joined = self._joined, {}
        with suppress(trio.ClosedResourceError):  # The process is ending.
            self._join(groups)  # First, so that other nodes always see it in one of the groups.
        for group in reversed(previous):
            groups.scope(SCOPE).leave(self._endpoint.pid, group, MAX_MEMBERSHIPS)
        self.wake()

    def _join(self, groups: Groups) -> None:
        self._is_cordoned = self._phase.is_cordoned
        self._scheduler.set_cordoned(is_cordoned=self._is_cordoned)
        # Advertise one extra batch, so that gen_server callers can fill it while all slots are
        # busy.
        self._announce_slots(groups, self.slots, extra_batches=1 if self._options.batch > 1 else 0)

    def _add_slots(self, groups: Groups) -> None:
        """Start to use the slots that the `SlotGate` has held back, if it has opened."""
        added = self._options.usable_slots - self.slots
        if not added or self._is_stopped:
            return

        self._scheduler.slots += added
        # The process may be ending. Or the node may have no memberships left, which only makes
        # callers underestimate this worker.
        with suppress(trio.ClosedResourceError, ConfigurationError):
            self._announce_slots(groups, added)
        self.wake()

    def _announce_slots(self, groups: Groups, slots: int, extra_batches: int = 0) -> None:
        def join(group: Any, jobs: int) -> None:
            spare = (MAX_SLOT_MEMBERSHIPS - groups.scope(SCOPE).local_memberships) // 2
            groups.join(
                self._endpoint.inbox,
                SCOPE,
                group,
                count=max(1, min(jobs, spare, self._options.max_announced)),
            )
            self._joined[group] = None

        options = self._options
        if self._is_cordoned:
            join(protocol.cordoned_group(options.name), slots * options.batch)
            return

        # Join the job protocol's group first. Otherwise, a submitter could conclude that this
        # worker only answers ordinary gen_server calls.
        join(protocol.queue_group(options.name), slots * options.batch)
        if options.takes_plain_calls:
            join(protocol.plain_group(options.name), (slots + extra_batches) * options.batch)

    def _stop(self, reason: Any) -> None:
        self._is_stopped = True
        for running_turn in self._turns.values():
            running_turn.shorten()

        self._sessions.send_results()
        for session in self._sessions:
            requests = session.requests.values()
            self.refuse([request for request in requests if request.turn not in self._turns])
            session.announce_closing()
        self._endpoint.close(reason)

        for turn in list(self._turns):
            for request in turn.requests:
                self._cancel(request)

    def _start_drain(self) -> None:
        self._is_draining = True
        self._scheduler.drain()
        self._sessions.send_results()
        for session in self._sessions:
            if self._scheduler.is_closing(session.reservation.lane):
                session.announce_closing()

    def _unfinished(self) -> int:
        """Count the running jobs, queued jobs and unsent messages, for which a drain waits."""
        queued = self._scheduler.queued_requests + self._scheduler.turns_awaiting_jobs
        return self._running_jobs + queued + self._endpoint.unsent_messages

    @trio.lowlevel.enable_ki_protection
    def step(self) -> None:
        """Handle the messages that have arrived, send results, and start jobs."""
        if self._is_stopped or self._is_stepping:
            return

        self._is_stepping = True
        try:
            now = self._clock.current_time()
            if self._phase.handing_over.is_set() and not self._is_draining:
                self._start_drain()
            messages = self._endpoint.messages
            while messages:
                self._handle_message(messages.popleft(), now)

            self._sessions.send_results()
            self._endpoint.set_deadline(self._scheduler.schedule(now))
            if self._scheduler.resuming.length:
                self._watch_for_deadlock(now)
            self._work.progressed()
        finally:
            self._is_stepping = False

    def _watch_for_deadlock(self, now: float) -> None:
        since = self._scheduler.last_progress
        if now < since + DEADLOCK_WARNING_DELAY:
            self._endpoint.set_deadline(since + DEADLOCK_WARNING_DELAY)
        elif since != self._logged_deadlock_at and (description := self.deadlock):
            self._logged_deadlock_at = since
            self._deadlock_log.warning("[%s] %s", printable(self.name), description)

    def _handle_message(self, message: Any, now: float) -> None:
        opened = protocol.open_envelope(message)
        if opened is not None:
            self._sessions.handle_command(*opened, now)
        elif type(message) is Down:
            self._sessions.handle_down(message)
        else:
            self._plain_calls.handle_message(message, now)

    def _cancel(self, request: JobRequest) -> None:
        if not request.is_cancelled:
            self._record_cancellation(request)
        self._scheduler.cancel(request)
        if request.turn in self._turns:
            self._turns[request.turn].cancel(request)

    def _record_cancellation(self, request: JobRequest) -> None:
        now = trio.current_time()
        is_timeout = request.deadline is not None and request.deadline <= now
        call = self._turns[request.turn].running_call() if request.turn in self._turns else None
        if self._options.observer is not None:
            self._options.observer.job_cancelled(call, is_timeout=is_timeout)

        # Without a stated deadline, any cancellation may be a timeout.
        if request.turn in self._turns and (is_timeout or request.deadline is None):
            self._scheduler.record_timeout(now)

    def _state(self) -> dict[Atom, int]:
        return {Atom("calls"): self._running_jobs, Atom("waiting"): self._scheduler.queued_requests}

    # -- the scheduler's output -------------------------------------------------------------------

    def is_congested(self, node: str) -> bool:
        return self._endpoint.is_congested(node)

    def send_grant(self, grant: Grant) -> None:
        session: SubmitterSession = grant.reservation.session
        target_bytes = self._limits.max_bytes
        if self._options.batch == 1:
            target_bytes = min(target_bytes, grant.reservation.grant_size.target_bytes)
        session.send_grant(grant, target_bytes)

    def refuse(self, requests: list[JobRequest]) -> None:
        by_sender: dict[Sender, list[JobRequest]] = {}
        for request in requests:
            if not request.is_cancelled:
                request.is_cancelled = True
                by_sender.setdefault(request.sender, []).append(request)

        for sender, sent in by_sender.items():
            sender.give_back(sent)

    def start_turn(self, turn: Turn) -> None:
        self._turns[turn] = RunningTurn(turn, self._turn_setup)

    def shorten_turn(self, turn: Turn) -> None:
        self._turns[turn].shorten()

    def resume_turn(self, turn: Turn) -> None:
        self._turns[turn].resume()

    # -- events of running turns ------------------------------------------------------------------

    def wake(self) -> None:
        self._endpoint.wake()

    def count_running(self, change: int) -> None:
        self._running_jobs += change
        self._processes.jobs[self._options.name, "running"] += change

    def job_ended(self, request: JobRequest, result: Any, call: RunningCall, now: float) -> None:
        if isinstance(result, protocol.Payload):
            is_ok = True
            status = OK
            payload = result
        else:
            # An exception that a remote function lists in ``raises`` is an expected outcome.
            is_ok = type(result) is Failure and result.is_listed
            status, payload = self._describe_failure(result)

        if not request.is_cancelled:
            sender: Sender = request.sender
            sender.finish(request, status, payload, result if status is ERROR else None)
        # After the last job of a turn, the submitters need not wait for the bookkeeping.
        turn = request.turn
        if turn is not None and request is turn.requests[-1] and not self._is_stopped:
            self._sessions.send_results()

        self._processes.jobs[self._options.name, "done" if is_ok else "failed"] += 1
        # The end of a stream's reader can stop the call before its job is cancelled.
        was_stopped = call.cancelled_at is not None and not request.is_cancelled
        if was_stopped:
            self._record_cancellation(request)
        if (observer := self._options.observer) is not None:
            is_cancelled = request.is_cancelled or was_stopped
            observer.job_ended(call, now, is_cancelled=is_cancelled, is_ok=is_ok)

    def turn_ended(self, turn: Turn, completed: int, now: float) -> None:
        del self._turns[turn]
        self._scheduler.finish(turn, completed, now)
        if self._is_stopped:
            self._turn_waiters.unpark()
        else:
            self.step()

    def _describe_failure(self, failure: Any) -> tuple[Atom, bytes]:
        """Return the status and the encoded reason to report for a failed or cancelled job."""
        if type(failure) is not Failure:
            return LOST, encode(NOCONNECTION)

        # Jobs lose their locks when this node leaves. Another node can run such a job again.
        error = failure.exception
        if isinstance(error, trio.ClosedResourceError) and self._work.refusing:
            return LOST, encode(NOCONNECTION)

        self._failures.report(failure)

        # A gen_server caller would mistake the reason ``busy`` for a refusal, and run the job
        # again.
        reason = (ERROR, BUSY) if failure.reason is BUSY else failure.reason
        try:
            return ERROR, encode(reason, limits=self._limits)
        except Exception as encode_error:
            return ERROR, encode(Failure.capture(encode_error).python_error)
