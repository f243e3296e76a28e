"""The fast path for serving exposed functions.

Serving an ``erpc:call`` normally takes an Erlang-style process, a Trio task, and two separately
built frames: the spawn reply and the result. On the fast path, one task serves many calls, and most
calls finish without a process being created.
"""

from collections.abc import Awaitable
from functools import partial
from typing import Any

import outcome
import trio

from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.processes import exposed
from barnacle_trio._beam.processes.exposed import (
    CallProcess,
    Exposed,
    ExposedFunction,
    parse_spawn_request,
)
from barnacle_trio._beam.processes.rpc import RETURN
from barnacle_trio._beam.protocol import control
from barnacle_trio._execution.executors import Executors
from barnacle_trio._execution.failure import Failure
from barnacle_trio._execution.shared_tasks import SharedTasks, first_step
from barnacle_trio._execution.thread_executor import ThreadExecutor
from barnacle_trio._execution.thread_pool import ThreadCall
from barnacle_trio.etf import Pid, Reference
from barnacle_trio.etf._decode import decode_bare
from barnacle_trio.etf._speed import write_frame
from .routing import FastProcesses
from .rpc import ERPC_FUNCTION, ERPC_OPTIONS
from .wire import MONITOR_EXIT_PREFIX, SPAWN_REPLY_PREFIX, TUPLE_OF_3, encoded

_MONITORED_FLAGS = encoded(control.SPAWNED_MONITORED)
_RESULT_ENVELOPE_ELEMENTS = 1


class FastCall:
    """An incoming ``erpc:call``, whose `CallProcess` is created only when needed.

    Few calls need one: only those whose pid receives a signal, or whose reply cannot be sent on
    the fast path.
    """

    __slots__ = ("connection", "function", "pid_wire", "process", "request", "scope", "thread_call")
    awaited = True

    def __init__(
        self, connection: Connection, request: control.SpawnRequest, function: ExposedFunction
    ) -> None:
        self.connection = connection
        self.request = request
        self.function = function
        self.thread_call: ThreadCall | None = None  # Set if the call runs in the shared thread.
        self.scope: trio.CancelScope | None = None  # Set once the function has suspended.
        self.pid_wire = b""  # The call's encoded pid. Empty until it is sent to the caller.
        self.process: CallProcess | None = None

    @property
    def pid(self) -> Pid | None:
        return decode_bare(self.pid_wire)[0] if self.pid_wire else None

    def cancel(self, reason: str) -> None:
        if self.scope is not None:
            self.scope.cancel(reason)
        elif self.thread_call is not None:
            self.thread_call.cancel()


class FastExposed(Exposed):
    """Serves ``erpc:call`` requests in tasks and a thread that are reused for many calls."""

    _processes: FastProcesses

    def __init__(
        self, processes: FastProcesses, nursery: trio.Nursery, executors: Executors
    ) -> None:
        super().__init__(processes, nursery, executors)
        self._tasks = SharedTasks(nursery, processes.work.progressed)
        self._queued = 0  # Calls that are waiting for a task, or are in the shared thread.
        processes.register_erpc_handler(self._on_erpc_call)

    def _on_erpc_call(self, connection: Connection, signal: Any, erpc_arguments: Any) -> bool:
        """Queue an incoming ``erpc:call``. Return False to leave the request to the slow path."""
        _, ref, sender, group_leader, entry_point, options = signal
        peer = connection.peer.name
        is_ordinary_call = (
            entry_point == ERPC_FUNCTION
            and options == ERPC_OPTIONS
            and type(ref) is Reference
            and type(sender) is type(group_leader) is Pid
            and type(erpc_arguments) is list
            and len(erpc_arguments) == 4
            and sender.node.name == peer
            and connection.capabilities.supports_fragments
        )
        if not is_ordinary_call or self._processes.work.refuses(peer):
            return False
        if len(self._calls.get(peer, ())) >= exposed.MAX_CALLS:
            return False

        tag, module, name, arguments = erpc_arguments
        function = self._find(module, name)
        if function is None or type(tag) is not Reference or type(arguments) is not list:
            return False
        if not function.accepts(len(arguments)):
            return False

        request = control.SpawnRequest(
            ref, sender, group_leader, entry_point, options, erpc_arguments
        )
        call = FastCall(connection, request, function)
        self._calls.setdefault(peer, set()).add(call)
        self._queued += 1

        executor = function.executor
        if type(executor) is ThreadExecutor and not executor.slowness:
            notify = partial(self._on_thread_call, call)
            call.thread_call = ThreadCall(executor, arguments, function.context.copy(), notify)
            executor.pool.put(call.thread_call)
        else:
            self._tasks.add(partial(self._start, call))
        return True

    def _on_thread_call(self, call: FastCall, thread_call: ThreadCall) -> None:
        """Send the result of a function that ran in the shared thread.

        If the function has not returned, or its result cannot be sent right away, queue the call
        for a Trio task to complete.
        """
        self._queued -= 1
        if call.connection.reason is not None:  # The caller is lost, or this node was closed.
            self._remove(call.connection.peer.name, call)
        elif not (thread_call.has_returned and self._try_reply(call, thread_call.result)):
            self._queued += 1
            self._tasks.add(partial(self._start, call))

    def _start(self, call: FastCall, scope: trio.CancelScope) -> Awaitable[None] | None:
        """Run the called function until it returns or first suspends.

        Returns an awaitable that completes the call, or None if the call is already over. The
        caller is sent a pid ahead of the result only if the call could not be completed here.
        """
        self._queued -= 1
        if call.connection.reason is not None:
            self._remove(call.connection.peer.name, call)
            return None

        executor: Any = call.function.executor
        if call.thread_call is None:
            coroutine = executor.run_inline(call.request.arguments[3])
        else:
            coroutine = executor.complete(call.thread_call)

        try:
            rest = first_step(coroutine, call.function.context.copy())
        except StopIteration as stop:
            if self._try_reply(call, stop.value):
                return None
            call.scope = scope
            result = _unwrap(outcome.Value(stop.value))
            return self._complete(self._create_process(call), None, result)

        call.scope = scope
        if call.connection.reason is not None:
            call.cancel("the caller was lost during the function's first step")
        return self._wait(call, rest)

    async def _wait(self, call: FastCall, rest: Awaitable[Any]) -> None:
        """Complete a call whose function has suspended.

        Send the spawn reply with the call's pid, await ``rest`` (the remainder of the function),
        and send the result.
        """
        pid_wire = self._processes.identifiers.next_pid()
        if call.connection.writer.defer_frame(_spawn_reply_frame(call.request, pid_wire)):
            call.pid_wire = pid_wire
            self._processes.table.deferred[pid_wire] = partial(self._create_process, call)
        else:
            self._create_process(call)

        result: outcome.Outcome[Any]
        try:
            value = await rest
        except BaseException as error:  # noqa: ASYNC103 - `_complete` raises it again
            result = outcome.Error(error)
        else:
            if call.process is None and self._try_reply(call, value):
                return
            result = outcome.Value(value)

        # An inbox is false while it is empty, so `or` cannot be used here.
        process = self._create_process(call) if call.process is None else call.process
        await self._complete(process, None, _unwrap(result))

    def _create_process(self, call: FastCall) -> CallProcess:
        """Create a call's `CallProcess`, and send the spawn reply if that was not yet sent."""
        request = call.request
        peer = call.connection.peer.name
        pid = call.pid
        process = self._add_process(peer, parse_spawn_request(request), call.function, pid)
        process.scope = call.scope or process.scope
        call.process = process
        self._calls[peer].discard(call)

        if pid is None:
            self._processes.spawned(peer, request, process.pid, link=False, monitor=True)
            return process

        del self._processes.table.deferred[call.pid_wire]
        if call.connection.reason is None:
            entry = self._processes.table.by_pid[pid]
            self._processes.monitors.add_watcher(entry, request.sender, pid, request.ref)
        return process

    def _try_reply(self, call: FastCall, result: Any) -> bool:
        """Send a call's result on the fast path. Return False if nothing was sent.

        If the caller does not have the call's pid yet, the spawn reply is sent in the same write.
        """
        if type(result) is Failure:
            return False

        connection = call.connection
        request = call.request
        spawn_reply = b""
        pid_wire = call.pid_wire
        if not pid_wire:
            pid_wire = self._processes.identifiers.next_pid()
            spawn_reply = _spawn_reply_frame(request, pid_wire)

        # The process exits with the reason {Tag, return, Result}.
        prefix = b"".join(
            (
                MONITOR_EXIT_PREFIX,
                pid_wire,
                request.sender.wire,
                request.ref.wire,
                TUPLE_OF_3,
                request.arguments[0].wire,
                RETURN.wire,
            )
        )
        limits = self._processes.signals.limits
        exit_frame = write_frame(prefix, result, limits, _RESULT_ENVELOPE_ELEMENTS)
        if exit_frame is None:
            return False

        # While more calls are queued, their results are sent together.
        send = connection.writer.defer_frame if self._queued else connection.writer.try_send_frame
        if not send(spawn_reply + exit_frame):
            return False

        if spawn_reply:
            connection.writer.sent_messages += 1  # `send` counted the two frames as one.
        else:
            del self._processes.table.deferred[pid_wire]
        self._remove(connection.peer.name, call)
        return True


def _spawn_reply_frame(request: control.SpawnRequest, pid_wire: bytes) -> bytes:
    """Build the spawn reply frame, which reports the spawned pid and confirms the monitor."""
    body = b"".join(
        (SPAWN_REPLY_PREFIX, request.ref.wire, request.sender.wire, _MONITORED_FLAGS, pid_wire)
    )
    return len(body).to_bytes(4) + body


async def _unwrap(result: outcome.Outcome[Any]) -> Any:
    return result.unwrap()
