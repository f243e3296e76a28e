"""Lets a worker act as a gen_server: ordinary calls become jobs, and ``sys`` can inspect it."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._beam.protocol.control import GEN_CALL, reference_from_tag, reply_to
from barnacle_trio._beam.protocol.system import system_reply, unknown_request
from barnacle_trio._execution.failure import Failure
from barnacle_trio.etf import Atom, DecodeError, Limits, Pid, Reference
from barnacle_trio.etf._encode import encode_bare
from . import protocol
from .endpoint import Endpoint, node_of
from .protocol import BUSY, ERROR, LOST, Level
from .queue_items import JobRequest, Lane
from .scheduler import Scheduler

logger = logging.getLogger("barnacle_trio.messages")

_NO_LIMITS = Limits(max_bytes=2**40, max_elements=2**40)
_SYSTEM = Atom("system")


class _Demonitored(NamedTuple):
    """A notice that a gen_server caller has removed its monitor, and so has stopped waiting.

    The notice passes through the worker's inbox, so it cannot overtake the call that it cancels.
    """

    ref: Reference


class PlainCalls:
    """Turns ordinary gen_server calls to a worker into jobs, and replies with their results.

    ``cancel`` stops a job, whether it is queued or running. ``get_state`` returns the state that
    Erlang's debugging module ``sys`` shows for the worker.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        scheduler: Scheduler,
        processes: Processes,
        cancel: Callable[[JobRequest], None],
        get_state: Callable[[], Any],
    ) -> None:
        self._endpoint = endpoint
        self._scheduler = scheduler
        self._processes = processes
        self._cancel = cancel
        self._get_state = get_state
        self._requests: dict[Reference, set[JobRequest]] = {}  # By the caller's monitor.
        endpoint.inbox.on_demonitor = self._on_demonitor

    def handle_message(self, message: Any, now: float) -> None:
        """Handle a call, or its cancellation. Ignore any other message."""
        match message:
            case _Demonitored(ref):
                for request in self._requests.pop(ref, ()):
                    self._cancel(request)
            case tuple((label, tuple((Pid() as pid, tag)), request)):
                if label is GEN_CALL:
                    self._handle_call(_Caller(self, pid, tag), request, now)
                elif label is _SYSTEM:
                    self._handle_system_call(_Caller(self, pid, tag), request)

    def answer(self, caller: _Caller, request: JobRequest, reply: Any) -> None:
        """Send ``reply`` to a gen_server caller, and forget the job that its call created."""
        sharing_ref = self._requests.get(request.key)
        if sharing_ref is not None:
            sharing_ref.discard(request)
            if not sharing_ref:
                del self._requests[request.key]

        self._reply(caller, reply)

    def _handle_call(self, caller: _Caller, argument: Any, now: float) -> None:
        node = node_of(caller.pid)
        if node is None:
            return

        ref = reference_from_tag(caller.tag)
        size = len(encode_bare((caller.tag, argument), limits=_NO_LIMITS))
        is_by_name = ref is None or not self._was_called_by_pid(caller.pid, ref)
        request = JobRequest(Lane(node, Level.TOP, is_by_name), caller, ref, argument, size)
        if ref is not None:  # The calls of a request collection can share one reference.
            self._requests.setdefault(ref, set()).add(request)

        if is_by_name:
            self._scheduler.add_name_call(request)
        else:
            self._scheduler.add_pid_call(request, now)

    def _was_called_by_pid(self, caller: Pid, ref: Reference) -> bool:
        # A message does not say how it was addressed, but the caller's monitor does.
        entry = self._processes.table.find(self._endpoint.pid)
        target = None if entry is None else entry.watchers.get(caller.wire + ref.wire)
        return target == self._endpoint.pid.wire

    def _on_demonitor(self, ref: Reference) -> None:
        self._endpoint.inbox.deliver(_Demonitored(ref))

    def _handle_system_call(self, caller: _Caller, request: Any) -> None:
        reply = system_reply(request, self._endpoint.pid, self._get_state)
        if reply is None:
            self._reply(caller, (ERROR, unknown_request(request)))
            return

        self._reply(caller, reply.term)
        if reply.must_exit:
            self._endpoint.inbox.exit(reply.exit_reason)

    def _reply(self, caller: _Caller, reply: Any) -> None:
        pid = self._endpoint.pid
        message = reply_to(pid, caller.pid, caller.tag, reply)
        try:
            self._endpoint.send_signal(NodeName(message.to.node.name), message)
        except DecodeError:  # The caller is on this node, and the reply has too many elements.
            ref = reference_from_tag(caller.tag)
            if ref is not None:
                signals = self._processes.signals
                self._processes.monitors.fail_call(signals.local, pid, (caller.pid, ref))
                signals.dispatch_local()
        except ValueError as error:  # An invalid node name, or too large a tag.
            logger.debug("%r cannot reply to %r: %s", pid, caller.pid, error)


@dataclass(eq=False, slots=True)
class _Caller:
    """The sender of one gen_server call. As the job's `Sender`, it gets the outcome."""

    calls: PlainCalls
    pid: Pid
    tag: Any

    def finish(
        self, request: JobRequest, status: Atom, payload: protocol.Payload, failure: Failure | None
    ) -> None:
        reply = (ERROR, BUSY) if status is LOST else (status, protocol.payload_term(payload))
        self.calls.answer(self, request, reply)

    def give_back(self, requests: list[JobRequest]) -> None:
        for request in requests:
            self.calls.answer(self, request, (ERROR, BUSY))
