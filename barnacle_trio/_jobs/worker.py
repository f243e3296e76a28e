"""The process that `Node.serve_jobs` runs."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import trio

from barnacle_trio._errors import ConfigurationError, ProcessExit
from barnacle_trio._execution.executors import Executors
from barnacle_trio._execution.failure import DETAILS_LIMITS, Failure
from barnacle_trio._execution.thread_executor import ThreadExecutor
from barnacle_trio._execution.thread_pool import HARD_THREAD_LIMIT
from barnacle_trio._formatting import safe_repr, shorten
from barnacle_trio._names import NodeName
from barnacle_trio._util.callables import callable_problem
from barnacle_trio._util.logs import CrashDeduplicator, RateLimitedLogger
from barnacle_trio._util.task_context import is_serving_peer
from barnacle_trio._util.validation import check_count
from barnacle_trio.distribution._processes.groups import Groups
from barnacle_trio.distribution._processes.inbox import Down, NodeLeft
from barnacle_trio.distribution._processes.links import NOCONNECTION
from barnacle_trio.distribution._processes.messaging import exit_reason
from barnacle_trio.distribution._processes.router import Processes
from barnacle_trio.distribution._processes.signals import SYSTEM_LIMIT
from barnacle_trio.distribution._protocol.control import GEN_CALL, reference_from_tag, reply_to
from barnacle_trio.etf import Atom, DecodeError, EncodeError, Limits, Pid, Reference, decode, encode
from barnacle_trio.etf._encode import as_binary, encode_bare
from barnacle_trio.etf._terms import Encoded
from . import protocol
from .endpoint import Endpoint
from .protocol import BUSY, ERROR, LOST, OK, SCOPE, Level
from .scheduler import Grant, JobRequest, Lane, Reservation, Scheduler, Turn
from .turns import RunningTurn, encode_batch

logger = logging.getLogger("barnacle_trio.messages")

MAX_SESSIONS = 50_000
# New jobs fail while this many jobs are waiting for nested jobs. Queueing them could deadlock.
HARD_SUSPENDED_LIMIT = 10_000
# A job in a thread keeps the thread while it waits for nested jobs, which may need threads too.
# While this many jobs wait in threads, only nested jobs start.
MAX_SUSPENDED_THREADS = HARD_THREAD_LIMIT // 4
# Seconds between an exit signal and the start of the next process.
RESTART_DELAY = 0.1

_NO_LIMITS = Limits(max_bytes=2**40, max_elements=2**40)
_NO_METADATA: dict[Atom, Any] = {}
_SYSTEM = Atom("system")


class WorkerOptions(NamedTuple):
    """The validated arguments of `Node.serve_jobs`."""

    name: str
    function: Callable[[Any], Any]
    slots: int
    batch: int


def worker_options(
    name: str, function: Callable[[Any], Any], max_concurrent: int | None, at_once: int, batch: int
) -> WorkerOptions:
    """Validate the arguments of `Node.serve_jobs`."""
    problem = callable_problem(function)
    if problem is not None:
        raise ConfigurationError(
            f"serve_jobs needs a function, but {safe_repr(function)} {problem}"
        )
    check_count("at_once", at_once)
    check_count("batch", batch)

    if max_concurrent is None:
        return WorkerOptions(name, function, at_once, batch)

    check_count("max_concurrent", max_concurrent)
    if at_once not in (1, max_concurrent):
        raise ConfigurationError(
            f"at_once is an older name for max_concurrent, but at_once={at_once} differs "
            f"from max_concurrent={max_concurrent}: pass only max_concurrent"
        )
    return WorkerOptions(name, function, max_concurrent, batch)


async def serve_worker(  # noqa: ASYNC128 - `JobWorker.run` calls `started`
    options: WorkerOptions,
    *,
    processes: Processes,
    groups: Groups,
    executors: Executors,
    nursery: trio.Nursery,
    task_status: trio.TaskStatus[Pid],
) -> None:
    """Run a worker until the node is closed. Restart the worker after an exit signal."""
    exit_log = RateLimitedLogger(logger)

    while not processes.left:
        worker = JobWorker(options, processes, executors, nursery)
        try:
            await worker.run(groups, task_status)
        except NodeLeft:
            return
        except ProcessExit as exit_signal:
            reason = shorten(exit_signal.reason, 200)
            exit_log.warning("[%s] received an exit signal (%s); restarting", options.name, reason)

        task_status = trio.TASK_STATUS_IGNORED
        await trio.sleep(RESTART_DELAY)


@dataclass(eq=False, slots=True)
class _SubmitterSession:
    """A worker's state for one submitter that uses the job protocol."""

    pid: Pid
    node: NodeName
    monitor: Reference
    max_result_bytes: int
    reservation: Reservation = field(init=False)
    requests: dict[int, JobRequest] = field(default_factory=dict)
    results: list[tuple[Any, ...]] = field(default_factory=list)  # Not sent yet.
    result_bytes: int = 0


class _PlainCaller(NamedTuple):
    """A process that sent an ordinary ``gen_server`` call instead of using the job protocol."""

    pid: Pid
    tag: Any


class _Demonitored(NamedTuple):
    """A notice that a gen_server caller has removed its monitor, and so has stopped waiting.

    The notice passes through the worker's inbox, so it cannot overtake the call that it cancels.
    """

    ref: Reference


class JobWorker:
    """A worker process, which translates incoming messages into calls of its `Scheduler`.

    A restart creates a new instance with a new pid.
    """

    def __init__(
        self,
        options: WorkerOptions,
        processes: Processes,
        executors: Executors,
        nursery: trio.Nursery,
    ) -> None:
        self._options = options
        self._processes = processes
        self._work = processes.work
        self._limits = protocol.payload_limits(processes.signals.limits)

        encode_result = encode_batch if options.batch > 1 else protocol.encode_payload
        self._executor = executors.create(
            options.function, encode=partial(encode_result, limits=self._limits)
        )
        self._running_calls = executors.running
        self._context = copy_context()
        self._context.run(is_serving_peer.set, True)
        self._failure_kinds = CrashDeduplicator()

        uses_threads = isinstance(self._executor, ThreadExecutor)
        self._scheduler = Scheduler(
            self,
            slots=options.slots,
            batch=options.batch,
            local=processes.signals.local,
            max_suspended=MAX_SUSPENDED_THREADS if uses_threads else None,
        )
        self._sessions: dict[Pid, _SubmitterSession] = {}
        self._sessions_with_results: dict[_SubmitterSession, None] = {}
        self._plain_calls: dict[Reference, set[JobRequest]] = {}  # By the caller's monitor.
        self._turns: dict[Turn, RunningTurn] = {}
        self._running_jobs = 0
        self._is_stepping = False
        self._is_stopped = False
        self._is_draining = False
        self._turn_waiters = trio.lowlevel.ParkingLot()

        self._endpoint = Endpoint(processes, nursery, options.name)
        self._endpoint.inbox.on_demonitor = self._on_demonitor

    async def run(self, groups: Groups, task_status: trio.TaskStatus[Pid]) -> None:
        """Serve until the process ends. Then cancel the running jobs, and wait for them."""
        with self._work.counted(self._unfinished):
            self._work.drain_callbacks.append(self._step)
            try:
                await trio.lowlevel.checkpoint()
                self._join(groups)
                task_status.started(self._endpoint.pid)
                await self._endpoint.run(self._step)
            except BaseException as error:
                self._stop(Atom("normal") if isinstance(error, NodeLeft) else exit_reason(error))
                raise
            finally:
                self._work.drain_callbacks.remove(self._step)
                while self._turns:
                    with trio.CancelScope(shield=True):
                        await self._turn_waiters.park()

    def _join(self, groups: Groups) -> None:
        options = self._options
        inbox = self._endpoint.inbox

        # Join the job protocol's group first. Otherwise, a submitter could conclude that this
        # worker only answers ordinary gen_server calls.
        for _ in range(options.slots * options.batch):
            groups.join(inbox, SCOPE, protocol.queue_group(options.name))

        # Advertise one extra batch, so that gen_server callers can fill it while all slots are
        # busy.
        batches = options.slots + 1 if options.batch > 1 else options.slots
        for _ in range(batches * options.batch):
            groups.join(inbox, SCOPE, protocol.plain_group(options.name))

    def _stop(self, reason: Any) -> None:
        self._is_stopped = True
        for running_turn in self._turns.values():
            running_turn.shorten()

        self._send_results()
        for session in self._sessions.values():
            requests = session.requests.values()
            self.refuse([request for request in requests if request.turn not in self._turns])
            self._announce_closing(session)
        self._endpoint.close(reason)

        for turn in list(self._turns):
            for request in turn.requests:
                self._cancel(request)

    def _start_drain(self) -> None:
        self._is_draining = True
        self._scheduler.drain()
        self._send_results()
        for session in self._sessions.values():
            if session.node != self._processes.signals.local:
                self._announce_closing(session)

    def _announce_closing(self, session: _SubmitterSession) -> None:
        """Tell a submitter that jobs on their way here will not start, so that it can resend them.

        All buffered results must have been sent, or their jobs would count as not started.
        """
        self._send(session, (protocol.CLOSING, list(session.requests)))

    def _unfinished(self) -> int:
        """Count the running jobs, queued jobs and unsent messages, for which a drain waits."""
        queued = self._scheduler.queued_requests + self._scheduler.turns_awaiting_jobs
        return self._running_jobs + queued + self._endpoint.unsent_messages

    @trio.lowlevel.enable_ki_protection
    def _step(self) -> None:
        if self._is_stopped or self._is_stepping:
            return

        self._is_stepping = True
        try:
            now = trio.current_time()
            if self._work.drain_started.is_set() and not self._is_draining:
                self._start_drain()
            for message in self._endpoint.take_messages():
                self._handle_message(message, now)

            self._send_results()
            self._endpoint.set_deadline(self._scheduler.schedule(now))
            self._work.progressed()
        finally:
            self._is_stepping = False

    def _handle_message(self, message: Any, now: float) -> None:
        opened = protocol.open_envelope(message)
        if opened is not None:
            self._handle_command(*opened)
            return

        match message:
            case _Demonitored(ref):
                for request in self._plain_calls.pop(ref, ()):
                    self._cancel(request)
            case Down(ref=ref, item=pid, reason=reason):
                session = self._sessions.get(pid)
                if session is not None and session.monitor == ref:
                    if reason is SYSTEM_LIMIT:  # The submitter lives, but cannot be monitored.
                        self._send(session, (protocol.CLOSED, reason))
                    self._close_session(session)
            case tuple((label, tuple((Pid() as pid, tag)), request)):
                if label is GEN_CALL:
                    self._handle_plain_call(_PlainCaller(pid, tag), request, now)
                elif label is _SYSTEM:
                    self._handle_system_call(_PlainCaller(pid, tag), request)

    def _cancel(self, request: JobRequest) -> None:
        self._scheduler.cancel(request)
        if request.turn in self._turns:
            self._turns[request.turn].cancel(request)

    # -- the job protocol -------------------------------------------------------------------------

    def _handle_command(self, sender: Pid, command: tuple[Any, ...]) -> None:
        session = self._sessions.get(sender)

        match command:
            case (protocol.OPEN, dict(options)):
                if session is not None:
                    self._close_session(session)
                self._open_session(sender, options)
        if session is None:
            return

        match command:
            case (protocol.RUN, int() | None as grant, list(entries), int(demand)):
                self._handle_run(session, grant, entries)
                self._scheduler.reserve(session.reservation, demand)
            case (protocol.RESERVE, int(demand)):
                self._scheduler.reserve(session.reservation, demand)
            case (protocol.CANCEL, int(key)) if key in session.requests:
                self._cancel(session.requests.pop(key))

    def _open_session(self, pid: Pid, options: dict[Any, Any]) -> None:
        node = _node_of(pid)
        if node is None:
            return
        if len(self._sessions) >= MAX_SESSIONS:
            self._endpoint.send(pid, node, (protocol.CLOSED, SYSTEM_LIMIT))
            return

        level = options.get(protocol.LEVEL)
        if level not in tuple(Level):
            level = Level.TOP
        max_bytes = options.get(protocol.MAX_BYTES)
        if type(max_bytes) is not int:
            max_bytes = self._limits.max_bytes

        session = _SubmitterSession(pid, node, self._endpoint.monitor(pid, node), max_bytes)
        session.reservation = Reservation(Lane(node, Level(level)), session)
        self._sessions[pid] = session
        if self._is_draining and node != self._processes.signals.local:
            self._announce_closing(session)

    def _close_session(self, session: _SubmitterSession) -> None:
        del self._sessions[session.pid]
        self._sessions_with_results.pop(session, None)
        self._endpoint.demonitor(session.monitor)
        self._scheduler.close(session.reservation)

        for request in session.requests.values():
            self._cancel(request)
        session.requests.clear()

    def _handle_run(
        self, session: _SubmitterSession, grant: int | None, entries: list[Any]
    ) -> None:
        lane = session.reservation.lane
        requests = []

        for entry in entries:
            if type(entry) is not tuple or len(entry) != 3:
                continue
            key, payload, metadata = entry
            if type(key) is not int or type(payload) is not bytes or key in session.requests:
                continue

            if self._scheduler.suspended_turns >= HARD_SUSPENDED_LIMIT:
                self._add_result(session, key, LOST, encode(SYSTEM_LIMIT))
                continue

            try:
                argument = decode(payload, limits=self._limits)
            except DecodeError:  # Another worker may have higher limits.
                self._add_result(session, key, LOST, encode(SYSTEM_LIMIT))
                continue

            alone = type(metadata) is dict and metadata.get(protocol.ALONE) is True
            request = JobRequest(lane, session, key, argument, len(payload), alone)
            session.requests[key] = request
            requests.append(request)

        if grant is not None:
            self._scheduler.answer(session.reservation, grant, requests)
        else:
            for request in requests:
                self._scheduler.offer(request)

    def _add_result(
        self,
        session: _SubmitterSession,
        key: int,
        status: Atom,
        payload: protocol.Payload,
        failure: Failure | None = None,
    ) -> None:
        if len(payload) > session.max_result_bytes:
            status = protocol.TOO_LARGE
            payload = encode(len(payload))

        size = len(payload) + protocol.ENTRY_BYTES
        metadata = _NO_METADATA
        if failure is not None:
            max_bytes = min(session.max_result_bytes, self._limits.max_bytes) - size
            details = _encode_details(failure, max_bytes)
            if details is not None:
                metadata = {protocol.FAILURE: Encoded(details)}
                size += len(details)

        if session.results and session.result_bytes + size > protocol.SHARED_MESSAGE_BYTES:
            self._send_session_results(session)

        session.results.append((key, status, as_binary(payload), metadata))
        session.result_bytes += size
        self._sessions_with_results[session] = None

    def _send_results(self) -> None:
        for session in self._sessions_with_results:
            self._send_session_results(session)
        self._sessions_with_results.clear()

    def _send_session_results(self, session: _SubmitterSession) -> None:
        self._send(session, (protocol.RESULTS, session.results, self._scheduler.capacity))
        session.results = []
        session.result_bytes = 0

    def _send(self, session: _SubmitterSession, event: tuple[Any, ...]) -> None:
        try:
            self._endpoint.send(session.pid, session.node, event)
        except EncodeError as error:  # The submitter has chosen very large integers as job IDs.
            logger.debug("[%s] cannot send job results: %s", session.node, error)

    # -- plain calls ------------------------------------------------------------------------------

    def _handle_plain_call(self, caller: _PlainCaller, argument: Any, now: float) -> None:
        node = _node_of(caller.pid)
        if node is None:
            return

        ref = reference_from_tag(caller.tag)
        size = len(encode_bare((caller.tag, argument), limits=_NO_LIMITS))
        request = JobRequest(Lane(node, Level.TOP), caller, ref, argument, size)
        if ref is not None:  # The calls of a request collection can share one reference.
            self._plain_calls.setdefault(ref, set()).add(request)

        if ref is not None and self._was_called_by_pid(caller.pid, ref):
            self._scheduler.add_pid_call(request, now)
        else:
            self._scheduler.add_name_call(request)

    def _was_called_by_pid(self, caller: Pid, ref: Reference) -> bool:
        # A message does not say how it was addressed, but the caller's monitor does.
        entry = self._processes.table.find(self._endpoint.pid)
        target = None if entry is None else entry.watchers.get(caller.wire + ref.wire)
        return target == self._endpoint.pid.wire

    def _on_demonitor(self, ref: Reference) -> None:
        self._endpoint.inbox.deliver(_Demonitored(ref))

    def _answer_plain_call(self, request: JobRequest, reply: Any) -> None:
        sharing_ref = self._plain_calls.get(request.key)
        if sharing_ref is not None:
            sharing_ref.discard(request)
            if not sharing_ref:
                del self._plain_calls[request.key]

        self._reply(request.owner, reply)

    def _reply(self, caller: _PlainCaller, reply: Any) -> None:
        message = reply_to(self._endpoint.pid, caller.pid, caller.tag, reply)
        try:
            self._endpoint.send_signal(NodeName(message.to.node.name), message)
        except DecodeError:  # The caller is on this node, and the reply has too many elements.
            ref = reference_from_tag(caller.tag)
            if ref is not None:
                signals = self._processes.signals
                self._processes.monitors.fail_call(
                    signals.local, self._endpoint.pid, (caller.pid, ref)
                )
                signals.dispatch_local()
        except ValueError as error:  # An invalid node name, or too large a tag.
            logger.debug("[%s] cannot reply to %r: %s", self._options.name, caller.pid, error)

    def _handle_system_call(self, caller: _PlainCaller, request: Any) -> None:
        """Answer OTP's ``sys`` module, which inspects or stops a process from a shell."""
        state = {
            Atom("calls"): self._running_jobs,
            Atom("waiting"): self._scheduler.queued_requests,
        }

        match request:
            case Atom("get_state"):
                self._reply(caller, (OK, state))
            case Atom("get_status"):
                pid = self._endpoint.pid
                module = (Atom("module"), Atom("barnacle_trio"))
                details = [[], Atom("running"), pid, [], [(Atom("data"), [("State", state)])]]
                self._reply(caller, (Atom("status"), pid, module, details))
            case tuple((Atom("terminate"), reason)):
                self._reply(caller, OK)
                self._endpoint.inbox.exit(reason)
            case _:
                self._reply(caller, (ERROR, (Atom("unknown_system_msg"), request)))

    # -- the scheduler's output -------------------------------------------------------------------

    def is_congested(self, node: str) -> bool:
        return self._endpoint.is_congested(node)

    def send_grant(self, grant: Grant) -> None:
        max_bytes = self._limits.max_bytes
        target_bytes = max_bytes if self._options.batch > 1 else protocol.SHARED_MESSAGE_BYTES
        event = (protocol.GRANT, grant.number, grant.max_jobs, target_bytes, max_bytes)
        self._send(grant.reservation.owner, event)

    def refuse(self, requests: list[JobRequest]) -> None:
        returned: dict[_SubmitterSession, list[int]] = {}

        for request in requests:
            if request.is_cancelled:
                continue
            if isinstance(request.owner, _SubmitterSession):
                del request.owner.requests[request.key]
                returned.setdefault(request.owner, []).append(request.key)
            else:
                self._answer_plain_call(request, (ERROR, BUSY))
            request.is_cancelled = True

        for session, keys in returned.items():
            self._send(session, (protocol.RETURNED, keys))

    def start_turn(self, turn: Turn) -> None:
        self._turns[turn] = RunningTurn(
            turn,
            name=self._options.name,
            running=self._running_calls,
            listener=self,
            scheduler=self._scheduler,
            executor=self._executor,
            context=self._context,
            is_batched=self._options.batch > 1,
        )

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

    def job_ended(self, request: JobRequest, result: Any) -> None:
        if isinstance(result, protocol.Payload):
            self._processes.jobs[self._options.name, "done"] += 1
            status = OK
            payload = result
        else:
            # An exception that a remote function lists in ``raises`` is an expected outcome.
            is_declared = type(result) is Failure and result.raised is not None
            self._processes.jobs[self._options.name, "done" if is_declared else "failed"] += 1
            status, payload = self._describe_failure(request, result)

        if request.is_cancelled:
            return
        if type(request.owner) is _SubmitterSession:
            del request.owner.requests[request.key]
            failure = result if status is ERROR else None
            self._add_result(request.owner, request.key, status, payload, failure)
        elif status is LOST:
            self._answer_plain_call(request, (ERROR, BUSY))
        else:
            self._answer_plain_call(request, (status, protocol.payload_term(payload)))

    def turn_ended(self, turn: Turn, completed: int) -> None:
        del self._turns[turn]
        self._scheduler.finish(turn, completed, trio.current_time())
        self._turn_waiters.unpark()
        self._step()

    def _describe_failure(self, request: JobRequest, failure: Any) -> tuple[Atom, bytes]:
        """Return the status and the encoded reason to report for a failed or cancelled job."""
        if type(failure) is not Failure:
            return LOST, encode(NOCONNECTION)

        # Jobs lose their locks when this node leaves. Another node can run such a job again.
        error = failure.exception
        if isinstance(error, trio.ClosedResourceError) and self._work.refuses(request.lane.node):
            return LOST, encode(NOCONNECTION)

        if error is not None and failure.raised is None and self._failure_kinds.is_new(error):
            logger.warning("[%s] a job failed", self._options.name, exc_info=error)

        # A gen_server caller would mistake the reason ``busy`` for a refusal, and run the job
        # again.
        reason = (ERROR, BUSY) if failure.reason is BUSY else failure.reason
        try:
            return ERROR, encode(reason, limits=self._limits)
        except Exception as encode_error:
            return ERROR, encode(Failure.capture(encode_error).python_error)


def _encode_details(failure: Failure, max_bytes: int) -> bytes | None:
    """Encode the traceback of a failure. Return None if the submitter could not receive it."""
    if max_bytes <= 0:
        return None
    try:
        limits = replace(DETAILS_LIMITS, max_bytes=max_bytes)
        return bytes(encode_bare(failure.to_term(), limits=limits))
    except EncodeError:
        return None


def _node_of(pid: Pid) -> NodeName | None:
    try:
        return NodeName(pid.node.name)
    except ValueError:
        return None
