"""Gen_servers in Python: processes that pass messages to a handler, and restart after a crash."""

import logging
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from functools import partial
from math import inf
from time import perf_counter
from types import FunctionType
from typing import Any, Protocol
from weakref import WeakSet

import trio

from barnacle_trio._base.callables import (
    accepts_one_argument,
    async_callable_problem,
    callable_problem,
    redacted_repr,
)
from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.errors import ConfigurationError, ProcessExit
from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.logs import CRASH_INTERVAL, CrashLimiter, LogLimiter, RateLimitedLogger
from barnacle_trio._base.task_context import is_serving_peer
from barnacle_trio._base.validation import check_count
from barnacle_trio._beam.protocol.control import GEN_CALL, reference_from_tag
from barnacle_trio._beam.protocol.system import system_reply, unknown_request
from barnacle_trio._core.supervision.restarts import RestartPolicy, RestartTracker
from barnacle_trio._execution.containment import call_contained
from barnacle_trio._execution.disposable_task import run_in_disposable_task
from barnacle_trio._execution.executor import Executor
from barnacle_trio._execution.executors import Executors
from barnacle_trio._execution.failure import Failure
from barnacle_trio._execution.shared_tasks import TIME_SLICE, SharedTasks, start_eagerly
from barnacle_trio._execution.thread_pool import DedicatedThread
from barnacle_trio.etf import Atom, EncodeError, Pid, Reference
from .inbox import MAX_MAILBOX, NORMAL, Inbox, NodeLeft
from .mailbox import Process
from .messaging import Messaging

logger = logging.getLogger("barnacle_trio.messages")

FOREVER = RestartPolicy()
# Maximum seconds between a crash and the restart, if the policy never gives up.
MAX_RESTART_DELAY = 1.0

HANDLER_METHODS = ("call", "cast", "info", "started")

_ERROR = Atom("error")


class CallHandler(Protocol):
    """An object that handles messages. It may also have ``cast``, ``info`` and ``started``."""

    async def call(self, request: Any, sender: Pid, /) -> Any:
        """Return the reply to a request. ``sender`` is the pid of the caller."""
        ...


# The handler of a process: a function ``(request) -> reply``, or an object with methods. Functions
# and methods that are not async run in a thread.
type Handler = Callable[[Any], Any] | CallHandler


class GenServer:
    """A process that restarts after a crash. See `Node.serve_process`.

    The library's own handlers may have two extra attributes. If ``cancels_calls`` is true, a call
    is cancelled when its caller stops waiting (Erlang never cancels a call). ``continues(request)``
    returns whether a request belongs to work that is already running. Such a request is handled
    even after a draining node has begun to refuse new calls.

    Args:
      on_start: awaited at each start, before any message is handled.
    """

    def __init__(
        self,
        messaging: Messaging,
        name: str | None,
        handler: Handler,
        *,
        max_concurrent: int,
        max_length: int = MAX_MAILBOX,
        restart_policy: RestartPolicy = FOREVER,
        reply_errors: bool,
        executors: Executors,
        on_start: Callable[[Process], Awaitable[object]] | None = None,
        label: str = "a process",
    ) -> None:
        _check_handler(handler)
        check_count("max_concurrent", max_concurrent)
        check_count("max_length", max_length)

        self.messaging = messaging
        self.name = name
        self.label = label if name is None else shorten(name)
        self.handler = handler
        self.on_start = on_start
        self.max_concurrent = max_concurrent
        self.max_length = max_length
        self.reply_errors = reply_errors
        self.cancels_calls = getattr(handler, "cancels_calls", False)
        self.continues = getattr(handler, "continues", lambda _request: False)

        self._executors = executors
        self._thread = None
        if max_concurrent == 1:
            self._thread = DedicatedThread(executors.threads, self.label)

        call_method = getattr(handler, "call", None)
        self.passes_sender = call_method is not None
        self.call_executor = executors.create(
            handler if call_method is None else call_method,
            snapshot=True,
            thread=self._thread,
        )

        self._restarts = RestartTracker.like_otp(self.label, restart_policy, MAX_RESTART_DELAY)
        self._logged_errors = CrashLimiter()
        self._missing_methods = LogLimiter(CRASH_INTERVAL)
        self._exit_log = RateLimitedLogger(logger)
        self._has_started = False

    async def serve(self, task_status: trio.TaskStatus[Pid]) -> None:  # noqa: ASYNC128 - passed on
        """Run the gen_server, restarting it after crashes, until it stops permanently."""
        try:
            while True:
                delay = await self._run_once(task_status)
                if delay is None:
                    return
                await trio.sleep(delay)
        finally:
            if self._thread is not None:
                self._thread.close()

    async def _run_once(self, task_status: trio.TaskStatus[Pid]) -> float | None:  # noqa: ASYNC128
        """Run the process once. Return the delay before a restart, or None for no restart."""
        started_at = trio.current_time()
        run = _ProcessRun(self)
        try:
            with self.messaging.open_inbox(self.name, max_length=self.max_length) as inbox:
                inbox.reports_drops = not self.cancels_calls  # Not for the servers of streams.
                await trio.lowlevel.checkpoint()
                failure = await run.run(inbox, partial(self._report_start, inbox.pid, task_status))
                raise ProcessExit(failure.exit_reason)  # `open_inbox` ends the process with it.
        except Exception as error:
            # If `run.failure` is None, the name was already registered or the node was closed.
            failure = run.failure or Failure.capture(error)

        if not self._has_started:
            raise failure.take_exception() or failure.as_exception()
        if failure.exit_reason is NORMAL and not run.was_ended_by_signal:
            return None

        if run.handled:
            self._restarts.reset_backoff()
        delay = self._restarts.record_crash(started_at)

        self._log_exit(failure, run, gives_up=delay is None)
        if delay is None:
            raise failure.as_exception()

        failure.take_exception()
        return None if self.messaging.phase.is_closed else delay

    def _report_start(self, pid: Pid, task_status: trio.TaskStatus[Pid]) -> None:
        if not self._has_started:
            self._has_started = True
            task_status.started(pid)

    def _log_exit(self, failure: Failure, run: _ProcessRun, *, gives_up: bool) -> None:
        if gives_up:
            consequence = "its restart policy allows no more restarts"
        elif self.messaging.phase.is_closed:
            consequence = "its node was closed"
        else:
            consequence = "it restarts"

        reason = shorten(failure.exit_reason, 200)
        error = failure.exception
        if gives_up and _is_planned_exit(failure.exit_reason):
            # This is how a short-lived server ends, and `serve` raises the reason to its caller.
            logger.debug("[%s] has ended: %s; %s", self.label, reason, consequence)
        elif run.was_ended_by_signal:
            self._exit_log.warning(
                "[%s] was ended by an exit signal: %s; %s", self.label, reason, consequence
            )
        elif error is not None and (passed := self._logged_errors.record(error)):
            logger.error("[%s] crashed; %s%s", self.label, consequence, passed.note, exc_info=error)
        else:
            logger.debug("[%s] crashed again: %s; %s", self.label, reason, consequence)

    def log_failed_call(self, failure: Failure) -> None:
        """Log a handler's exception that does not end the process, at a limited rate."""
        error = failure.take_exception()
        if error is not None and (passed := self._logged_errors.record(error)):
            logger.warning("[%s] a call failed%s", self.label, passed.note, exc_info=error)

    def log_missing_method(self, name: str) -> None:
        if passed := self._missing_methods.record(name, trio.current_time()):
            logger.warning(
                "[%s] does not handle %s: such messages are dropped%s",
                self.label,
                name,
                passed.note,
            )

    def method_executor(self, name: str) -> Executor | None:
        """Return an executor for the handler's method ``name``, or None if there is no such method.

        This is used for the optional methods ``cast`` and ``info``.
        """
        method = getattr(self.handler, name, None)
        return None if method is None else self._executors.create(method, thread=self._thread)


class _ProcessRun:
    """One lifetime of a gen_server process. Each restart creates a new instance and pid."""

    def __init__(self, server: GenServer) -> None:
        self.handled = 0  # Messages that were handled without a crash.
        self.failure: Failure | None = None
        self.was_ended_by_signal = False

        self._server = server
        self._work = server.messaging.work
        self._cast_executor = server.method_executor("cast")
        self._info_executor = server.method_executor("info")
        self._scope = trio.CancelScope()
        self._inbox: Inbox

        self._running_calls = 0  # This includes those that are queued in `_tasks`.
        self._is_handling_message = False  # A cast, or any other message that is not a call.
        self._tasks: SharedTasks | None = None  # Only for concurrent calls.
        self._call_finished: trio.Event | None = None  # Only while `max_concurrent` is reached.
        self._waiting_caller: Pid | None = None  # Its call left the inbox, and waits for a slot.
        self._time_slice_deadline = -inf  # Until this time, messages are handled without yielding.

        # Used only with `cancels_calls`, and keyed by the call's reference: the cancel scopes of
        # running calls, and the calls whose caller stopped waiting before they started.
        self._call_scopes: dict[Any, trio.CancelScope] = {}
        self._abandoned: BoundedDict[Any, None] | None = None

    async def run(self, inbox: Inbox, report_start: Callable[[], None]) -> Failure:
        """Handle messages until the process ends, and return the reason why it ended."""
        server = self._server
        self._inbox = inbox
        inbox.on_exit = lambda: self._scope.cancel("the process got an exit signal")
        if server.cancels_calls:
            # Callers also demonitor after a reply, which adds useless entries. The size is doubled
            # so that those do not evict the entries of calls that really were abandoned.
            self._abandoned = BoundedDict(2 * (server.max_length + server.max_concurrent))
            inbox.on_demonitor = self._on_demonitor

        has_start_hook = hasattr(server.handler, "started") or server.on_start is not None
        token = is_serving_peer.set(True)
        try:
            with self._work.counted(self._count_pending_calls), self._scope:
                if has_start_hook or server.max_concurrent > 1:
                    await run_in_disposable_task(self._run_contained, report_start)
                else:  # This saves a task, and there may be very many such processes.
                    report_start()
                    await self._receive_messages()
        finally:
            inbox.on_exit = None
            inbox.on_demonitor = None
            is_serving_peer.reset(token)

        if self.failure is None:
            self.was_ended_by_signal = inbox.ended
            reason = inbox.exit_reason if inbox.ended else NORMAL  # Else the node was closed.
            self.failure = Failure.capture(ProcessExit(reason))
        return self.failure

    async def _run_contained(self, report_start: Callable[[], None]) -> None:
        failure = await call_contained(self._server.label, self._start_and_receive, (report_start,))
        if failure is not None:
            self._crash(failure)

    async def _start_and_receive(self, report_start: Callable[[], None]) -> None:
        server = self._server
        if hasattr(server.handler, "started"):
            # Whatever `started` opens, such as a nursery, stays open while the process runs.
            await server.handler.started(server.messaging.process(self._inbox))
        if server.on_start is not None:
            await server.on_start(server.messaging.process(self._inbox))
        report_start()

        if server.max_concurrent == 1:
            await self._receive_messages()
            return

        async with trio.open_nursery() as nursery:
            self._tasks = SharedTasks(nursery, self._work.progressed)
            await self._receive_messages()
            self._tasks.close()

    def _crash(self, failure: Failure) -> None:
        """End the process with ``failure``. If it is already ending, only log the failure."""
        if self.failure is None and not self._inbox.ended:
            self.failure = failure
            self._scope.cancel("the process crashed")
        elif not isinstance(failure.exception, ProcessExit):
            error = failure.take_exception()
            logger.error("[%s] crashed while shutting down", self._server.label, exc_info=error)

    # Receiving

    async def _receive_messages(self) -> None:
        """Handle messages until the node is closed. Running calls then continue to their end."""
        while await run_in_disposable_task(self._receive_in_this_task):
            pass

    async def _receive_in_this_task(self) -> bool:
        """Handle messages in the current task. Return False when no more can be received.

        Return True if the handler left a nursery open in this task, so that a new task must
        continue receiving.
        """
        inbox = self._inbox
        task = trio.lowlevel.current_task()
        while not task.child_nurseries:  # Otherwise, the handler has left a nursery open.
            is_idle = not len(inbox)
            if is_idle and self._abandoned and not self._tasks:
                # A request arrives before its demonitor and none is queued, so no entry is needed.
                self._abandoned.clear()

            # Yield while the next message is still in the inbox, where a drain counts it.
            if not is_idle and perf_counter() > self._time_slice_deadline:
                await trio.lowlevel.checkpoint()
                self._time_slice_deadline = perf_counter() + TIME_SLICE

            self._work.progressed()
            try:
                message = await inbox.receive()
            except NodeLeft, ProcessExit:
                return False

            if is_idle:
                self._time_slice_deadline = perf_counter() + TIME_SLICE

            if type(message) is tuple and len(message) == 3 and message[0] is GEN_CALL:
                _, sender, request = message
                if type(sender) is tuple and len(sender) == 2 and type(sender[0]) is Pid:
                    await self._accept_call(*sender, request)
                    continue

            self._is_handling_message = True
            await self._handle_other_message(message)
            self._is_handling_message = False
        return True

    async def _handle_other_message(self, message: Any) -> None:
        while self._tasks:  # noqa: ASYNC110 - earlier calls start first, within a tick or two
            await trio.lowlevel.checkpoint()

        # `tuple` is spelled out, because a bare pattern would also match lists.
        match message:
            case tuple((Atom("$gen_cast"), payload)):
                await self._call_method("cast", self._cast_executor, payload)
            case tuple((Atom("system"), tuple((Pid() as caller, tag)), request)):
                await self._handle_system_message(caller, tag, request)
            case _:
                await self._call_method("info", self._info_executor, message)

    async def _call_method(self, name: str, executor: Executor | None, message: Any) -> None:
        if executor is None:
            self._server.log_missing_method(name)
        else:
            result = await executor.run_inline((message,))
            if type(result) is Failure and not self._survives_failure(result):
                return
        self.handled += 1

    # Calls

    async def _accept_call(self, caller: Pid, tag: Any, request: Any) -> None:
        server = self._server
        if self._work.refuses(caller.node.name) and not server.continues(request):
            return  # The caller will learn that this node is gone.

        if self._tasks is None:
            self._running_calls += 1
            await self._handle_call(caller, tag, request)
            return

        while self._running_calls >= server.max_concurrent:
            self._waiting_caller = caller
            self._call_finished = trio.Event()
            await self._call_finished.wait()
        self._waiting_caller = None
        self._call_finished = None

        self._running_calls += 1
        # The call sees the context variables that earlier casts and messages have set.
        self._tasks.add(partial(self._start_call, caller, tag, request, copy_context()))

    def _start_call(
        self, caller: Pid, tag: Any, request: Any, context: Context, _scope: trio.CancelScope
    ) -> Awaitable[None] | None:
        return start_eagerly(self._handle_call(caller, tag, request), context)

    async def _handle_call(self, caller: Pid, tag: Any, request: Any) -> None:
        try:
            if self._abandoned is None:
                await self._run_call(caller, tag, request)
                return

            ref = reference_from_tag(tag)
            if ref in self._abandoned:
                return

            with trio.CancelScope() as self._call_scopes[ref]:
                try:
                    await self._run_call(caller, tag, request)
                finally:
                    self._call_scopes.pop(ref, None)  # Two calls may have the same reference.
        finally:
            self._running_calls -= 1
            if self._call_finished is not None:
                self._call_finished.set()
            self._work.progressed()

    async def _run_call(self, caller: Pid, tag: Any, request: Any) -> None:
        server = self._server
        args = (request, caller) if server.passes_sender else (request,)
        reply = await server.call_executor.run_inline(args)

        if type(reply) is not Failure:
            # While more calls follow in this time slice, their replies are sent together.
            has_more = (
                bool(len(self._inbox) or self._tasks) and perf_counter() < self._time_slice_deadline
            )
            try:
                await self._reply(caller, tag, reply, more=has_more)
            except Exception as error:  # The reply cannot be encoded, or an object in it raises.
                reply = Failure.capture(error)
            else:
                self.handled += 1
                return

        if self._survives_failure(reply):
            await self._reply_with_error(caller, tag, reply.reason)
            self.handled += 1

    def _survives_failure(self, failure: Failure) -> bool:
        """Return whether the process keeps running after its handler failed.

        If it does, the failure is logged. Otherwise, this method ends the process with the failure.
        """
        wants_exit = failure.erlang is not None and failure.erlang.is_process_exit
        if not self._server.reply_errors or (wants_exit and failure.kind == "exit"):
            self._crash(failure)
            return False

        self._server.log_failed_call(failure)
        return True

    async def _reply_with_error(self, caller: Pid, tag: Any, reason: Any) -> None:
        try:
            await self._reply(caller, tag, (_ERROR, reason))
        except Exception as error:  # The reason cannot be encoded.
            encoding_failure = Failure.capture(error)
            self._server.log_failed_call(encoding_failure)
            await self._reply(caller, tag, (_ERROR, encoding_failure.reason))

    async def _reply(self, caller: Pid, tag: Any, reply: Any, *, more: bool = False) -> None:
        messaging = self._server.messaging
        is_tracked = not self._server.cancels_calls  # Those replies are the items of streams.
        try:
            await messaging.reply(
                self._inbox.pid, caller, tag, reply, more=more, is_tracked=is_tracked
            )
        except EncodeError as error:
            if not messaging.is_sendable(reply):
                raise
            # The reply exceeds the limits only because of the tag that the caller chose. One caller
            # must not be able to crash a process that also serves others.
            logger.debug("[%s] cannot reply to %r: %s", self._server.label, caller, error)

    def _on_demonitor(self, ref: Reference) -> None:
        scope = self._call_scopes.get(ref)
        if scope is not None:
            scope.cancel("the caller has stopped waiting")
        elif self._abandoned is not None:
            self._abandoned[ref] = None  # The call may have arrived, but not started yet.

    def _count_pending_calls(self) -> int:
        """Count the accepted calls, plus all other messages unless new calls are refused."""
        count = self._running_calls
        waiting = self._waiting_caller
        if not self._work.refusing:
            count += len(self._inbox) + (waiting is not None) + self._is_handling_message
        elif waiting is not None and waiting.node != self._inbox.pid.node:
            count += 1  # Local calls are never refused, so one of them might always be waiting.

        # The log and the callers learn of a crash only when the process has ended.
        return count if self.failure is None else max(count, 1)

    # OTP's "sys" module, which inspects or stops a process from a shell

    async def _handle_system_message(self, caller: Pid, tag: Any, request: Any) -> None:
        reply = system_reply(request, self._inbox.pid, self._state)
        if reply is None:
            await self._reply_with_error(caller, tag, unknown_request(request))
            return

        await self._reply(caller, tag, reply.term)
        if reply.must_exit:
            self._inbox.exit(reply.exit_reason)

    def _state(self) -> dict[Atom, Any]:
        return {
            Atom("handler"): type(self._server.handler).__qualname__,
            Atom("handled"): self.handled,
            Atom("calls"): self._running_calls,
            Atom("waiting"): len(self._inbox),
        }


def _is_planned_exit(reason: Any) -> bool:
    """Return whether this is one of the exit reasons that OTP does not report as a crash."""
    match reason:
        case Atom("normal" | "shutdown") | tuple((Atom("shutdown"), _)):
            return True
    return False


# The functions that passed `_check_handler`. The check is slow, and many processes may share one.
_valid_handlers: WeakSet[FunctionType] = WeakSet()


def _check_handler(handler: object) -> None:
    if isinstance(handler, FunctionType) and handler in _valid_handlers:
        return

    if isinstance(handler, type):
        raise ConfigurationError(
            f"the handler is the class {redacted_repr(handler)}: pass an instance of it"
        )
    if isinstance(handler, Awaitable):
        if hasattr(handler, "close"):
            handler.close()  # Otherwise, Python warns that it was never awaited.
        raise ConfigurationError("the handler is a coroutine: pass the function without calling it")

    if not hasattr(handler, "call"):
        _check_handler_function(handler)

    for name in HANDLER_METHODS:
        method = getattr(handler, name, None)
        find_problem = async_callable_problem if name == "started" else callable_problem
        problem = None if method is None else find_problem(method)
        if problem is not None:
            raise ConfigurationError(f"`{name}` of the handler {redacted_repr(handler)} {problem}")

    if isinstance(handler, FunctionType):
        _valid_handlers.add(handler)


def _check_handler_function(handler: object) -> None:
    problem = callable_problem(handler)
    if problem is not None:
        raise ConfigurationError(
            "the handler must be a function or an object with `call`, but "
            f"{redacted_repr(handler)} {problem}"
        )

    if not accepts_one_argument(handler):
        raise ConfigurationError(
            "a handler function must take the request as its only argument, but "
            f"{redacted_repr(handler)} does not. To get the sender too, pass an object with "
            "`call(request, sender)`"
        )
