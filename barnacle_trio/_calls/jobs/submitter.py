"""The process that sends jobs to workers. A node has one for each job name and nesting level."""

import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Literal, Protocol

import trio

from barnacle_trio._base.errors import (
    BarnacleError,
    ConnectError,
    ProcessDown,
    ProcessExit,
    RemoteError,
    copy_exception,
    printable,
)
from barnacle_trio._base.formatting import safe_repr, shorten
from barnacle_trio._base.logs import LogLimiter
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.validation import check_count, check_timeout
from barnacle_trio._beam.connections.peers import ConnectionManager
from barnacle_trio._beam.processes.groups import Scope
from barnacle_trio._beam.processes.inbox import NORMAL, Down, NodeLeft
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._beam.processes.signals import SYSTEM_LIMIT
from barnacle_trio._calls.unserved import describe_cordoned, describe_unserved
from barnacle_trio._execution.failure import Failure, remote_error
from barnacle_trio.etf import Atom, DecodeError, Limits, Pid, Reference
from barnacle_trio.etf._encode import encode_bare
from . import protocol
from .backpressure import current_backpressure
from .dispatcher import Dispatcher, process_down
from .endpoint import Endpoint
from .job import Job
from .pending import JobListener, PendingJob, ReceivedGrant, RetryPolicy, WorkerLink
from .protocol import BacklogReport, Level
from .slots import enclosing_job, slot_released
from .timers import Timers

logger = logging.getLogger("barnacle_trio.messages")

# The answer to a grant repeats its number, which must fit into `protocol.ENVELOPE_BYTES`.
MAX_GRANT_NUMBER_BITS = 64
# Seconds for which the first jobs wait until all peers have listed their workers. That spreads the
# jobs evenly, but a frozen peer must not hold them up.
MAX_DISCOVERY_WAIT = 0.05
# A worker that fails most calls, but not all, is avoided again and again. That is logged a few
# times, and then once in this many seconds.
AVOIDANCE_LOG_INTERVAL = 60.0

_NO_LIMITS = Limits(max_bytes=2**40, max_elements=2**40)


def retry_policy(timeout: float, retries: int) -> RetryPolicy:
    """Validate the ``timeout`` and ``retries`` of a job, and return them as a `RetryPolicy`."""
    check_timeout("timeout", timeout)
    check_count("retries", retries, minimum=0)
    return RetryPolicy(timeout, retries)


class SubmittedDeclaration(Protocol):
    """The caller's version of a remote function, which is sent to each worker."""

    @property
    def term(self) -> Any: ...

    @property
    def related_name(self) -> str:
        """The job name that the function would have if it were a generator, or if it were not.

        Workers with that name get no jobs. Their declarations are fetched so that error messages
        can explain the mismatch.
        """

    def compare(self, worker: Pid, worker_term: Any) -> Callable[[Any], bool] | None:
        """Record the declaration that a worker has sent, and compare it with the caller's.

        Return a function that says whether the worker can run a job with some `PendingJob.shape`,
        or None if the worker can run every call.
        """


class _SingleJob:
    """Receives the result of one job on behalf of a `Node.run_job` call."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.result: Job

    def job_sent(self, job: PendingJob) -> None:
        pass

    def job_done(self, job: PendingJob, result: Job, size: int) -> None:
        self.result = result
        self.done.set()


class Submitter:
    """Sends the jobs with one name and nesting level to workers, until its node is closed.

    If ``node`` is given, only the workers on that node get jobs. With a ``declaration``, the jobs
    are calls of a remote function.

    ``will_redial(node)`` returns whether a barnacle would connect to that node again after a loss.

    ``on_no_worker`` is called, instead of logging a warning, when jobs have waited for some seconds
    without any worker. If it returns an exception, those jobs fail with it.

    ``on_wait(start, end, was_abandoned)`` is called when a job ends, with the times between which
    it waited for a worker, and whether it was given up while it waited.
    """

    dispatcher_class = Dispatcher

    def __init__(
        self,
        name: str,
        level: Level,
        *,
        processes: Processes,
        scope: Scope,
        call: Callable[[Pid, Any], Awaitable[Any]],
        prober: ConnectionManager,
        will_redial: Callable[[NodeName], bool],
        nursery: trio.Nursery,
        node: str | None = None,
        on_no_worker: Callable[[], Exception | None] | None = None,
        declaration: SubmittedDeclaration | None = None,
        on_wait: Callable[[float, float, bool], None] | None = None,
    ) -> None:
        self._declaration = declaration
        self._on_wait = on_wait
        self._node = node
        self._is_pinned = node is not None  # Whether cordoned workers must run the jobs too.
        self._on_no_worker = on_no_worker or self._log_no_worker
        self._lifetime = trio.CancelScope()
        self._name = name
        self._level = level
        self._plain_group = protocol.plain_group(name)
        self._queue_group = protocol.queue_group(name)
        self._cordoned_group = protocol.cordoned_group(name)
        self._processes = processes
        self._scope = scope
        self._prober = prober
        self._will_redial = will_redial
        self._call = call
        self._nursery = nursery
        self._clock = trio.lowlevel.current_clock()
        self._limits = protocol.payload_limits(processes.signals.limits)

        self._dispatcher = self.dispatcher_class(
            self,
            prober,
            is_nested=level is not Level.TOP,
            is_for_calls=declaration is not None,
            on_job_end=self._on_job_end,
        )
        self._endpoint = Endpoint(processes, nursery, None)
        self._sessions: dict[WorkerLink, Reference] = {}  # The monitor on each worker in use.
        self._related_workers: set[Pid] = set()
        self._plain_calls: dict[int, trio.CancelScope] = {}  # By attempt.
        self._is_closed = False
        self._timeouts = 0  # Of waiting calls. The next worker that gets a report counts them.
        self._avoidance_limiter = LogLimiter(AVOIDANCE_LOG_INTERVAL, burst=3)
        self.timers = Timers()  # A new timer takes effect at the next `step`.
        # Gets the events that this module does not know.
        self.on_event: Callable[[WorkerLink, tuple[Any, ...], float], None] | None = None

        # This submitter's share of the node's counters.
        self._reported_waiting_jobs = 0
        self._reported_submitted_jobs = 0

        nursery.start_soon(self._serve, name=f"submit jobs {safe_repr(name)}")

    @property
    def capacity(self) -> int:
        """The number of jobs that all available workers together can accept at a time."""
        return self._dispatcher.roster.capacity

    @property
    def waiting(self) -> int:
        """The number of jobs that are waiting to be sent to a worker."""
        return self._dispatcher.backlog.length

    @property
    def slots(self) -> int:
        """The total number of slots of the available workers, times their batch sizes."""
        return self._dispatcher.roster.slots

    def backlog_report(self) -> BacklogReport:
        """Return the number of waiting jobs, their age and their latest deadline."""
        return self._dispatcher.backlog.report(trio.current_time())

    def report_now(self) -> None:
        """Send the workers a report about the backlog now, instead of at the next interval."""
        self._dispatcher.report_backlog(trio.current_time())

    async def run(self, argument: Any, policy: RetryPolicy) -> Job:
        """Submit one job, and return it when it has finished. If cancelled, cancel the job."""
        await trio.lowlevel.checkpoint_if_cancelled()
        caller = _SingleJob()
        job = self.create_job(caller, None, argument, policy)

        if self._level is Level.TOP:
            return await self._wait_for(job, caller)
        async with slot_released():
            return await self._wait_for(job, caller)

    @trio.lowlevel.enable_ki_protection  # An interrupt inside `Event.wait` would corrupt Trio.
    async def _wait_for(self, job: PendingJob, caller: _SingleJob) -> Job:
        try:
            self.submit(job, self._clock.current_time())
            await caller.done.wait()
        except BaseException:
            self.cancel(job)
            raise
        return caller.result

    def create_job(
        self, listener: JobListener, lane: object, argument: Any, policy: RetryPolicy
    ) -> PendingJob:
        """Create a job. Its argument is encoded now, so the caller may change it afterwards."""
        if self._is_closed:
            raise trio.ClosedResourceError("this node was closed")
        payload = protocol.encode_payload(argument, self._limits)
        job = PendingJob(listener, lane, argument, payload, policy)
        if self._level is not Level.TOP:
            job.backpressure = current_backpressure.get()
            if self._declaration is not None:
                job.parent = enclosing_job()
        return job

    @trio.lowlevel.enable_ki_protection
    def add(self, job: PendingJob) -> None:
        """Queue a job. The next call of `step` tries to send it."""
        self._dispatcher.add(job, self._clock.current_time())
        self._endpoint.wake()

    @trio.lowlevel.enable_ki_protection
    def submit(self, job: PendingJob, now: float) -> None:
        """Queue a job, and try to send it immediately if no other job is unfinished.

        Otherwise, it is left to the next `step`, so that several jobs can share a message.
        """
        dispatcher = self._dispatcher
        dispatcher.add(job, now)
        if dispatcher.submitted or dispatcher.backlog.length > 1:
            self._endpoint.wake()
        else:
            self.step()

    def shed(self, job: PendingJob, error: Exception) -> None:
        """Fail a job with ``error`` if it is still waiting, or once it is returned unstarted."""
        self._dispatcher.shed(job, error)
        self._endpoint.wake()

    def shed_waiting(self, error: Exception) -> None:
        """Call `shed` for every job in the backlog, each with its own copy of ``error``."""
        for job in list(self._dispatcher.backlog):
            self.shed(job, copy_exception(error))

    def cancel(self, job: PendingJob) -> None:
        """Cancel a job, whether it is still queued or already running."""
        self._dispatcher.cancel(job)
        self._endpoint.wake()

    def record_result(self, job: PendingJob, failure: Failure | None) -> None:
        """Count a result of a running job that the caller has learned of in another way."""
        if job.worker is not None:
            job.has_answered = True
            has_failed = failure is not None and not failure.is_listed
            self._dispatcher.record_result(job.worker, has_failed=has_failed)

    def close(self) -> None:
        """End the process of a submitter that is no longer used."""
        self._lifetime.cancel("the submitter is no longer used")

    # -- the process ------------------------------------------------------------------------------

    async def _serve(self) -> None:
        try:
            with self._lifetime:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._watch_group, self._plain_group)
                    nursery.start_soon(self._watch_group, self._queue_group)
                    nursery.start_soon(self._watch_group, self._cordoned_group)
                    if self._declaration is not None:
                        nursery.start_soon(self._watch_related, self._declaration.related_name)
                    await self._handle_messages()
                    nursery.cancel_scope.cancel()
        finally:  # The node was closed, or it crashed.
            self._is_closed = True
            for job in self._dispatcher.cancel_all():
                error = trio.ClosedResourceError("this node was closed")
                job.listener.job_done(job, Job(job.argument, error=error), 0)
            self._update_counters()
            self._endpoint.close(NORMAL)

    async def _handle_messages(self) -> None:
        while not self._processes.phase.is_closed:
            try:
                await self._endpoint.run(self.step)
            except NodeLeft:
                return
            except ProcessExit as exit_signal:
                # Workers drop the jobs of a process that has ended, so a new process retries them.
                for worker in list(self._sessions):
                    self._end_session(worker, exit_signal.reason)
                self._endpoint.close(exit_signal.reason)
                self._endpoint = Endpoint(self._processes, self._nursery, None)

    @trio.lowlevel.enable_ki_protection  # Ctrl-C belongs to the program's tasks.
    async def _watch_group(self, group: Any) -> None:
        try:
            async for _change in self._scope.changes(group, max_wait=MAX_DISCOVERY_WAIT):
                plain_worker_counts = self._count_members(self._plain_group)
                queue_worker_counts = self._count_members(self._queue_group)
                if self._is_pinned:
                    queue_worker_counts |= self._count_members(self._cordoned_group)
                elif not plain_worker_counts and not queue_worker_counts:
                    queue_worker_counts = self._count_own_cordoned_workers()
                self._dispatcher.roster.set_members(plain_worker_counts, queue_worker_counts)
                self._endpoint.wake()
        except trio.ClosedResourceError:
            pass

    @trio.lowlevel.enable_ki_protection  # Ctrl-C belongs to the program's tasks.
    async def _watch_related(self, name: str) -> None:
        group = protocol.queue_group(name)
        with suppress(trio.ClosedResourceError):
            async for _change in self._scope.changes(group):
                members = set(self._count_members(group))
                for pid in members - self._related_workers:
                    self._open(pid, NodeName(pid.node.name))
                self._related_workers = members

    def _count_own_cordoned_workers(self) -> dict[Pid, int]:
        """Return the last resort, which the calls that a cordoned node is finishing may need."""
        node = self._processes.signals.local
        counts = self._scope.counts(self._cordoned_group)
        return {pid: count for pid, count in counts.items() if pid.node.name == node}

    def _count_members(self, group: Any) -> dict[Pid, int]:
        counts = self._scope.counts(group)
        if self._node is None:
            return counts
        return {pid: count for pid, count in counts.items() if pid.node.name == self._node}

    @trio.lowlevel.enable_ki_protection
    def step(self) -> None:
        """Handle the messages that have arrived, then send waiting jobs and reservations."""
        now = self._clock.current_time()
        messages = self._endpoint.messages
        while messages:
            self._handle_message(messages.popleft(), now)

        if self._dispatcher.backlog.length and self._prober.was_paused(now):
            self._avoid_closed_connections(now)

        deadline = self._dispatcher.dispatch(now)
        if now >= self.timers.next_deadline:
            self.timers.run_expired(now)
        self._endpoint.set_deadline(min(deadline, self.timers.next_deadline))
        self._update_counters()

    def _avoid_closed_connections(self, now: float) -> None:
        """Hold jobs back from workers that disconnected during a pause, where they would be lost.

        If nothing dials the worker again, a job could wait for ever. So it is sent, and fails.
        """
        for worker in self._dispatcher.workers.values():
            if not self._prober.has_unnoticed_loss(worker.node):
                continue
            # A call for a given node dials that node itself.
            if self._node is not None or self._will_redial(worker.node):
                self._dispatcher.back_off(worker, now, is_lost=False)

    def _on_job_end(self, job: PendingJob, was_waiting: bool) -> None:
        if self._on_wait is not None:
            until = trio.current_time() if was_waiting or not job.attempt else job.sent_at
            self._on_wait(job.queued_at, until, was_waiting)
            if was_waiting and (job.shed_error is not None or job.effective_deadline() <= until):
                self._timeouts += 1

    def _update_counters(self) -> None:
        counters = self._processes.jobs

        waiting = self._dispatcher.backlog.length
        if waiting != self._reported_waiting_jobs:
            counters[self._name, "waiting"] += waiting - self._reported_waiting_jobs
            self._reported_waiting_jobs = waiting

        submitted = self._dispatcher.submitted
        if submitted != self._reported_submitted_jobs:
            counters[self._name, "submitted"] += submitted - self._reported_submitted_jobs
            self._reported_submitted_jobs = submitted

    # -- events of workers ------------------------------------------------------------------------

    def _handle_message(self, message: Any, now: float) -> None:
        if type(message) is Down:
            worker = self._dispatcher.workers.get(message.item)
            if worker is not None and self._sessions.get(worker) == message.ref:
                self._end_session(worker, message.reason)
            return

        opened = protocol.open_envelope(message)
        if opened is None:
            return
        sender, event = opened
        worker = self._dispatcher.workers.get(sender)
        if worker is not None and worker in self._sessions:
            self._handle_event(worker, event, now)
        elif sender in self._related_workers:
            match event:
                case (protocol.OPENED, term, _capacity, _options) if self._declaration is not None:
                    self._declaration.compare(sender, term)

    def _handle_event(self, worker: WorkerLink, event: tuple[Any, ...], now: float) -> None:
        worker.has_replied = True
        match event:
            case (protocol.RESULTS, list(results), int(capacity)):
                if capacity != worker.capacity:
                    self._dispatcher.roster.set_capacity(worker, capacity)
                self._handle_results(worker, results, now)
            case (protocol.GRANT | protocol.ADVANCE as tag, *fields):
                self._handle_grant(worker, fields, is_advance=tag is protocol.ADVANCE)
            case (protocol.OPENED, term, int(capacity), dict(options)) if (
                self._declaration is not None
            ):
                worker.accepts_split = options.get(protocol.SPLIT) is True
                fit = self._declaration.compare(worker.pid, term)
                self._dispatcher.opened(worker, capacity, fit)
            case (protocol.RETURNED, list(attempts)):
                self._dispatcher.returned(worker, [n for n in attempts if type(n) is int])
            case (protocol.CLOSING, list(attempts)):
                self._dispatcher.closing(worker, {n for n in attempts if type(n) is int})
            case (protocol.CLOSED, reason):
                self._end_session(worker, reason)
            case _ if self.on_event is not None:
                self.on_event(worker, event, now)

    def _handle_grant(self, worker: WorkerLink, fields: list[Any], *, is_advance: bool) -> None:
        if len(fields) not in (4, 5) or any(type(field) is not int for field in fields):
            return
        number, max_jobs, target_bytes, max_bytes, *rest = fields
        if number.bit_length() > MAX_GRANT_NUMBER_BITS:
            return

        target_bytes = min(target_bytes, self._limits.max_bytes)
        min_time_left = protocol.seconds(rest[0]) if rest else 0.0
        grant = ReceivedGrant(number, max_jobs, target_bytes, max_bytes, min_time_left, is_advance)
        self._dispatcher.granted(worker, grant)

    def _handle_results(self, worker: WorkerLink, results: list[Any], now: float) -> None:
        outcomes = set()
        for result in results:
            outcomes.add(self._handle_result(worker, result, now))

        # One bad input fails a whole batch, so the results of one message count as one.
        if "answered" in outcomes or "failed" in outcomes:
            self._dispatcher.record_result(worker, has_failed="answered" not in outcomes)

    def _handle_result(
        self, worker: WorkerLink, result: Any, now: float
    ) -> Literal["answered", "failed"] | None:
        """End a job with its result. Return what that shows about the worker, if anything."""
        if type(result) is not tuple or len(result) != 4:
            return None
        attempt, status, payload, metadata = result
        size = protocol.packed_size(payload)
        if type(attempt) is not int or size is None or attempt not in worker.attempts:
            return None

        layout = worker.attempts[attempt].result_layout if status is protocol.OK else None
        try:
            value = protocol.decode_payload(payload, self._limits, layout)
        except DecodeError as error:
            self._dispatcher.abort(worker, attempt, DecodeError(f"the reply is {error}"))
            return None

        if status is protocol.OK:
            self._dispatcher.succeeded(worker, attempt, value, size, now)
            return "answered"

        if type(metadata) is not dict:
            metadata = {}
        if status is protocol.LOST and metadata.get(protocol.OUT_OF_MEMORY) is True:
            self._dispatcher.out_of_memory(worker, attempt, now)
        elif status is protocol.LOST:
            self._dispatcher.lost(worker, attempt, process_down(worker, value), now)
        elif status is protocol.TOO_LARGE:
            too_large = DecodeError(
                f"the reply is larger than {self._limits.max_bytes} bytes: "
                "open_node(max_message=...) allows more"
            )
            self._dispatcher.abort(worker, attempt, too_large)
        else:
            failure = Failure.from_term(metadata.get(protocol.FAILURE))
            raised = remote_error("error", value, node=worker.node, failure=failure)
            self._dispatcher.failed(worker, attempt, raised, now)
            return "answered" if failure is not None and failure.is_listed else "failed"
        return None

    def _end_session(self, worker: WorkerLink, reason: Any) -> None:
        self.forget_worker(worker)
        was_closed_by_us = self._prober.was_closed_by_us(worker.node)
        self._dispatcher.worker_down(
            worker, reason, trio.current_time(), was_closed_by_us=was_closed_by_us
        )

    # -- the dispatcher's output ------------------------------------------------------------------

    def is_discovering(self) -> bool:
        return self._scope.is_discovering()

    def send_reserve(self, worker: WorkerLink) -> None:
        self._send(worker, (protocol.RESERVE, worker.reserved))

    def send_ahead(self, worker: WorkerLink) -> None:
        self._send(worker, (protocol.AHEAD, worker.sends_ahead))

    def send_backlog(self, worker: WorkerLink, report: BacklogReport) -> None:
        self._send(worker, report.to_command(trio.current_time()))
        if self._timeouts:
            self._send(worker, (protocol.TIMEOUTS, self._timeouts))
            self._timeouts = 0

    def send_jobs(self, worker: WorkerLink, grant: int | None, jobs: list[PendingJob]) -> None:
        if worker.has_queue:
            entries = [
                (
                    job.attempt,
                    protocol.pack_payload(job.payload, may_split=worker.accepts_split),
                    _metadata(job),
                )
                for job in jobs
            ]
            self._send(worker, (protocol.RUN, grant, entries, worker.reserved))
            return

        for job in jobs:
            cancel_scope = trio.CancelScope()
            self._plain_calls[job.attempt] = cancel_scope
            self._nursery.start_soon(
                self._call_plain, worker, job.attempt, job.payload, cancel_scope
            )

    def send_cancel(self, worker: WorkerLink, attempt: int) -> None:
        if worker.has_queue:
            self._send(worker, (protocol.CANCEL, attempt))
        elif attempt in self._plain_calls:
            self._plain_calls[attempt].cancel("the job was cancelled")

    def forget_worker(self, worker: WorkerLink) -> None:
        monitor = self._sessions.pop(worker, None)
        if monitor is not None:
            self._endpoint.demonitor(monitor)

    def report_no_worker(self) -> Exception | None:
        return self._on_no_worker()

    def report_avoidance(self, worker: WorkerLink, is_avoided: bool) -> None:
        passed = self._avoidance_limiter.record((worker.node, is_avoided), trio.current_time())
        if passed is None:
            return

        name = printable(self._name)
        if is_avoided:
            logger.warning(
                "[%s] avoiding %s, where %d calls in a row have failed: it only gets trial calls "
                "while another worker does better. Its log has the errors%s",
                name,
                worker.node,
                worker.failures_in_a_row,
                passed.note,
            )
        else:
            logger.info(
                "[%s] no longer avoiding %s: a call has succeeded there%s",
                name,
                worker.node,
                passed.note,
            )

    def _log_no_worker(self) -> None:
        groups = self._scope.names()
        names = [shorten(group.name) for group in groups if isinstance(group, Atom)]
        problem = describe_unserved("that name", names)
        if self._scope.counts(self._cordoned_group):
            problem = describe_cordoned("that name")
        logger.warning("jobs named %s are waiting, but %s", safe_repr(self._name), problem)

    def _send(self, worker: WorkerLink, command: tuple[Any, ...]) -> None:
        if worker not in self._sessions:
            self._sessions[worker] = self._endpoint.monitor(worker.pid, worker.node)
            self._open(worker.pid, worker.node)

        self._endpoint.send(worker.pid, worker.node, command)

    def _open(self, pid: Pid, node: NodeName) -> None:
        options = {
            protocol.LEVEL: int(self._level),
            protocol.MAX_BYTES: self._limits.max_bytes,
            protocol.SPLIT: True,
            protocol.TIME_LEFT: protocol.INFINITY,  # Jobs that have a deadline state their own.
        }
        if self._is_pinned:
            options[protocol.PINNED] = True
        if self._declaration is not None:
            options[protocol.DECLARATION] = self._declaration.term
            options[protocol.ABANDONED] = self._dispatcher.backlog.abandoned
            self._timeouts = 0  # They may be from long ago, when there was no worker.
        self._endpoint.send(pid, node, (protocol.OPEN, options))

    # -- workers that only answer plain calls -----------------------------------------------------

    async def _call_plain(
        self,
        worker: WorkerLink,
        attempt: int,
        payload: protocol.Payload,
        cancel_scope: trio.CancelScope,
    ) -> None:
        dispatcher = self._dispatcher
        try:
            with cancel_scope:
                reply = await self._call(worker.pid, protocol.payload_term(payload))
                self._handle_plain_reply(worker, attempt, reply)
        except (ProcessDown, ConnectError) as error:
            now = trio.current_time()
            is_full = isinstance(error, ProcessDown) and error.reason is SYSTEM_LIMIT
            dispatcher.back_off(worker, now, is_lost=not is_full)
            dispatcher.lost(worker, attempt, error, now)
        except (BarnacleError, trio.ClosedResourceError) as error:
            dispatcher.abort(worker, attempt, error)
        finally:
            del self._plain_calls[attempt]
            self._endpoint.wake()

    def _handle_plain_reply(self, worker: WorkerLink, attempt: int, reply: Any) -> None:
        now = trio.current_time()

        match reply:
            case (protocol.OK, value):
                size = len(encode_bare(value, limits=_NO_LIMITS))
                self._dispatcher.succeeded(worker, attempt, value, size, now)
                return
            case (protocol.ERROR, protocol.BUSY):
                self._dispatcher.back_off(worker, now, is_lost=False)
                self._dispatcher.returned(worker, [attempt])
                return
            case (protocol.ERROR, reason):
                pass
            case _:
                reason = (Atom("bad_return_value"), reply)

        self._dispatcher.failed(
            worker, attempt, RemoteError("error", reason, node=worker.node), now
        )


def _metadata(job: PendingJob) -> dict[Atom, Any]:
    metadata: dict[Atom, Any] = {}
    if job.is_retry:
        metadata[protocol.ALONE] = True
    if job.is_retry and job.address is not None:  # Only the owner of a key holds jobs back.
        metadata[protocol.WAITED] = protocol.milliseconds(job.sent_at - job.queued_at)
    if job.losses:
        metadata[protocol.REPEATED] = True
    if job.place is not None:
        metadata[protocol.CONVOY] = job.place
    if (deadline := job.effective_deadline()) < math.inf:
        metadata[protocol.TIME_LEFT] = protocol.milliseconds(deadline - trio.current_time())
    return metadata
