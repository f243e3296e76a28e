"""The functions of this node that peers may call, and their running calls.

Peers can only call functions that were passed to `Node.expose`. While a call runs, it is a process
of this node: it can be monitored, linked and killed.
"""

import inspect
import logging
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple, Protocol

import trio

from barnacle_trio._base.callables import callable_problem, redacted_repr, signature_of
from barnacle_trio._base.errors import ConfigurationError, printable
from barnacle_trio._base.formatting import safe_repr, shorten
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.task_context import is_serving_peer
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.control import NOTSUP, restore_atom
from barnacle_trio._execution.disposable_task import run_in_disposable_task
from barnacle_trio._execution.executor import Executor
from barnacle_trio._execution.executors import Executors
from barnacle_trio._execution.failure import PYTHON_ERROR, Failure
from barnacle_trio.etf import Atom, EncodeError, Pid
from barnacle_trio.etf._encode import encode_bare
from barnacle_trio.etf._terms import Encoded
from .inbox import NORMAL, Inbox
from .links import NOCONNECTION
from .messaging import SHUTDOWN
from .router import Processes
from .rpc import (
    MONITOR,
    RETURN,
    CallResult,
    ReplyForm,
    as_erpc,
    as_exit,
    result_from_failure,
    undefined_function_error,
)
from .signals import SYSTEM_LIMIT

logger = logging.getLogger("barnacle_trio.rpc")

# Calls of one peer that may run concurrently. Further ones are refused with ``system_limit``.
MAX_CALLS = 1000

BADARG = Atom("badarg")
BADOPT = Atom("badopt")
LINK = Atom("link")

_POSITIONAL_KINDS = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)

type Function = Callable[..., Any]
# Functions that peers may call: ``{("module", "function"): function}``. Names may be `Atom`.
type Functions = Mapping[tuple[Any, Any], Function]
type SendReply = Callable[[Any], object]


class CallRefused(Exception):
    """Raised to refuse an incoming call. The remote caller gets the atom ``reason``."""

    def __init__(self, reason: Atom) -> None:
        super().__init__(reason.name)
        self.reason = reason


class CallRequest(NamedTuple):
    """A call as a peer has requested it, before validation."""

    module: Any
    function: Any
    arguments: Any
    reply_form: ReplyForm = as_exit
    awaited: bool = False  # If so, the call is cancelled when the caller's node is lost.

    def __str__(self) -> str:
        """Format the function as Erlang does, such as ``math:add/2``. The request must be valid."""
        return printable(f"{self.module.name}:{self.function.name}/{len(self.arguments)}")


class ExposedFunction:
    """An exposed function, with the number of arguments that it accepts."""

    def __init__(self, function: Function, create_executor: Callable[[Any], Executor]) -> None:
        problem = callable_problem(function)
        if problem is not None:
            raise ConfigurationError(
                f"expose() expects functions, but {redacted_repr(function)} {problem}"
            )

        self._min_arity, self._max_arity = _arity_range(function)
        self.executor = create_executor(function)
        # Each call runs in a copy of this context, and not in that of the connection.
        self.context = copy_context()
        self.context.run(is_serving_peer.set, True)

    def accepts(self, arity: int) -> bool:
        return self._min_arity <= arity <= self._max_arity

    def describe_arity(self) -> str:
        """Return the accepted number of arguments in words, such as "1 to 3 arguments"."""
        if self._max_arity == math.inf:
            return f"{self._min_arity} or more arguments"
        if self._min_arity < self._max_arity:
            return f"{self._min_arity} to {self._max_arity} arguments"
        return "1 argument" if self._min_arity == 1 else f"{self._min_arity} arguments"


def _arity_range(function: Function) -> tuple[int, float]:
    """Return the minimum and maximum number of arguments of a function."""
    try:
        parameters = signature_of(function).parameters.values()
    except TypeError, ValueError:  # Some functions that are written in C have no signature.
        return 0, math.inf

    minimum = 0
    maximum: float = 0
    for parameter in parameters:
        is_required = parameter.default is parameter.empty
        if parameter.kind in _POSITIONAL_KINDS:
            maximum += 1
            if is_required:
                minimum += 1
        elif parameter.kind is parameter.VAR_POSITIONAL:
            maximum = math.inf
        elif parameter.kind is parameter.KEYWORD_ONLY and is_required:
            raise ConfigurationError(
                f"{redacted_repr(function)} requires {parameter.name!r} as a keyword argument, but "
                "peers can only pass positional ones: give it a default, or use functools.partial"
            )
    return minimum, maximum


class IncomingCall(Protocol):
    """A running incoming call. If ``awaited``, it is cancelled when its caller disconnects."""

    @property
    def awaited(self) -> bool: ...
    def cancel(self, reason: str) -> None: ...


class CallProcess(Inbox):
    """The process that represents a running call to an exposed function.

    It rejects all messages, and an exit signal cancels the call.
    """

    def __init__(
        self, pid: Pid, peer: NodeName, request: CallRequest, function: ExposedFunction
    ) -> None:
        super().__init__(pid, max_length=0)
        self.peer = peer
        self.request = request
        self.function = function
        self.awaited = request.awaited
        self.scope = trio.CancelScope()

    def deliver(self, message: Any, size: int = 0) -> None:
        """Reject a message, so that a gen_server call to this process fails instead of waiting."""
        if self.on_reject is not None:
            self.on_reject(self, message)

    def exit(self, reason: Any) -> None:
        super().exit(reason)
        self.cancel("the process of the call got an exit signal")

    def cancel(self, reason: str) -> None:
        self.scope.cancel(reason)


class Exposed:
    """The exposed functions of a node. ``len()`` is the number of running calls."""

    def __init__(self, processes: Processes, nursery: trio.Nursery, executors: Executors) -> None:
        self._processes = processes
        self._nursery = nursery
        self._create_executor = partial(executors.create, snapshot=True)
        # By `id`, because blocks may be left in any order, and two tables may be equal.
        self._tables: dict[int, dict[tuple[Atom, Atom], ExposedFunction]] = {}
        self._calls: dict[NodeName, set[IncomingCall]] = {}
        self._log = RateLimitedLogger(logger)
        processes.work.add_counter(self.__len__)
        processes.register_spawn_handler(self._on_spawn_request)

    def __len__(self) -> int:
        return sum(map(len, self._calls.values()))

    @contextmanager
    def expose(self, functions: Functions) -> Iterator[None]:
        table = {
            _table_key(names): ExposedFunction(function, self._create_executor)
            for names, function in functions.items()
        }
        self._tables[id(table)] = table
        try:
            yield
        finally:
            del self._tables[id(table)]

    def start_call(self, peer: NodeName, request: CallRequest, send_reply: SendReply) -> None:
        """Start a call to an exposed function, and pass its result to ``send_reply``.

        Unlike with a spawn request, the peer is not told the pid of the call's process.

        Raises:
          CallRefused: the call cannot be started.
        """
        self._start_task(self._admit(peer, request), send_reply)

    def peer_gone(self, peer: NodeName) -> None:
        """Cancel the running calls from a disconnected peer, if it was awaiting their results."""
        for call in tuple(self._calls.get(peer, ())):
            if call.awaited:
                call.cancel(f"the connection to the caller's node, {peer}, was lost")

    # Admitting calls

    def _on_spawn_request(self, peer: NodeName, request: control.SpawnRequest) -> None:
        try:
            link, monitor = _parse_spawn_options(request.options)
            if type(request.arguments) is control.OversizedPayload:
                raise CallRefused(SYSTEM_LIMIT)
            call = self._admit(peer, parse_spawn_request(request))
        except CallRefused as refusal:
            flags = control.SpawnFlags(0)
            reply = control.SpawnReply(request.ref, request.sender, flags, refusal.reason)
            self._processes.emit(peer, reply)
            return

        self._processes.spawned(peer, request, call.pid, link=link, monitor=monitor)
        self._start_task(call, None)

    def _admit(self, peer: NodeName, request: CallRequest) -> CallProcess:
        if self._processes.work.refuses(peer):
            raise CallRefused(NOCONNECTION)  # The same reason as for a node that is gone.

        function = self._find(request.module, request.function)
        if function is None:
            if logger.isEnabledFor(logging.DEBUG):
                name = shorten(f"{request.module}:{request.function}")
                logger.debug("[%s] asked for %s, which is not exposed", peer, name)
            raise CallRefused(NOTSUP)

        if type(request.arguments) is not list:
            raise CallRefused(BADARG)

        if len(self._calls.get(peer, ())) >= MAX_CALLS:
            self._log.warning(
                "[%s] has %d running calls, which is the limit: further ones are refused",
                peer,
                MAX_CALLS,
            )
            raise CallRefused(SYSTEM_LIMIT)

        return self._add_process(peer, request, function)

    def _add_process(
        self,
        peer: NodeName,
        request: CallRequest,
        function: ExposedFunction,
        pid: Pid | None = None,
    ) -> CallProcess:
        call = CallProcess(pid or self._processes.identifiers.make_pid(), peer, request, function)
        self._processes.add(call)
        self._calls.setdefault(peer, set()).add(call)
        return call

    def _remove(self, peer: NodeName, call: IncomingCall) -> None:
        calls = self._calls[peer]
        calls.discard(call)
        if not calls:
            del self._calls[peer]
            self._processes.work.progressed()

    def _find(self, module: Any, function: Any) -> ExposedFunction | None:
        if type(module) is not Atom or type(function) is not Atom:
            return None

        key = (module, function)
        for table in reversed(self._tables.values()):
            if key in table:
                return table[key]
        return None

    # Running calls

    def _start_task(self, call: CallProcess, send_reply: SendReply | None) -> None:
        start_soon = partial(self._nursery.start_soon, name=f"{call.request} for {call.peer}")
        call.function.context.run(start_soon, run_in_disposable_task, self._run, call, send_reply)

    async def _run(self, call: CallProcess, send_reply: SendReply | None) -> None:
        with call.scope:
            await self._complete(call, send_reply, _call_function(call))

    async def _complete(
        self, call: CallProcess, send_reply: SendReply | None, result: Awaitable[Any]
    ) -> None:
        """Wait for a function's result, send it, and end the process of the call.

        Without ``send_reply``, the result travels as the exit reason of the process.
        """
        exit_reason: Any = SHUTDOWN
        try:
            reply = self._encode_reply(call, await result)
            connection = self._processes.signals.get(call.peer)
            if connection is not None:  # The peer may be reading slowly.
                await connection.writer.wait_writable(len(reply.wire), (call.pid, None))

            if send_reply is None:
                exit_reason = reply
            else:
                self._send(call, send_reply, reply)
                exit_reason = NORMAL
        finally:
            self._processes.close(call, exit_reason)
            self._remove(call.peer, call)

    def _send(self, call: CallProcess, send_reply: SendReply, reply: Encoded) -> None:
        try:
            send_reply(reply)
        except EncodeError as error:  # The tag that the caller chose makes the reply too large.
            self._log.warning(
                "[%s] called %s, but the reply cannot be sent: %s", call.peer, call.request, error
            )

    def _encode_reply(self, call: CallProcess, result: Any) -> Encoded:
        if type(result) is Failure:
            outcome = self._report_failure(call, result)
        else:
            outcome = CallResult(RETURN, result)

        try:
            return self._encode_outcome(call, outcome)
        except Exception as error:  # The term cannot be encoded, or an object in it raises.
            outcome = self._report_failure(call, Failure.capture(error))

        try:
            return self._encode_outcome(call, outcome)
        except EncodeError:  # The caller's reference makes even the error reply too large.
            return Encoded(SYSTEM_LIMIT.wire)

    def _encode_outcome(self, call: CallProcess, outcome: CallResult) -> Encoded:
        try:
            return self._encode(call.request.reply_form(outcome))
        except EncodeError:
            is_python_error = type(outcome.value) is tuple and outcome.value[:1] == (PYTHON_ERROR,)
            if not (outcome.stack and is_python_error):
                raise
        # The reason matters more than a traceback that exceeds the limits.
        return self._encode(call.request.reply_form(outcome._replace(stack=())))

    def _report_failure(self, call: CallProcess, failure: Failure) -> CallResult:
        """Convert the failure of an exposed function into the result that its caller gets.

        The failure is also logged, unless the function deliberately raised an Erlang error.
        """
        error = failure.take_exception()
        if failure.erlang is None:
            self._log.warning(
                "[%s] called %s, which raised %s",
                call.peer,
                call.request,
                safe_repr(error, 200),
                error=error,
            )
        return result_from_failure(failure)

    def _encode(self, term: Any) -> Encoded:
        return Encoded(bytes(encode_bare(term, limits=self._processes.signals.limits)))


async def _call_function(call: CallProcess) -> Any:
    await trio.lowlevel.checkpoint_if_cancelled()  # The process may have been killed already.
    module, function, arguments, *_ = call.request
    if not call.function.accepts(len(arguments)):
        expected = call.function.describe_arity()
        message = f"{module.name}:{function.name} takes {expected}, got {len(arguments)}"
        return Failure.capture(undefined_function_error(module, function, arguments, message))
    return await call.function.executor.run_inline(arguments)


def _table_key(names: Any) -> tuple[Atom, Atom]:
    try:
        module, function = (Atom(name) if isinstance(name, str) else name for name in names)
    except TypeError, ValueError:
        pass
    else:
        if not isinstance(names, str) and type(module) is Atom and type(function) is Atom:
            return module, function

    raise ConfigurationError(
        f"expose() expects keys of the form ('module', 'function'), got {safe_repr(names)}"
    )


def parse_spawn_request(request: control.SpawnRequest) -> CallRequest:
    """Return the function call that a spawn request asks for.

    For ``erpc:execute_call`` and ``erpc:execute_cast``, return the call that they wrap.
    """
    module, function, _arity = request.function
    match (module.name, function.name, request.arguments):
        case ("erpc", "execute_call", [reference, inner_module, inner_function, arguments]):
            return CallRequest(
                restore_atom(inner_module),
                restore_atom(inner_function),
                arguments,
                reply_form=partial(as_erpc, reference),
                awaited=True,
            )
        case ("erpc", "execute_cast", [inner_module, inner_function, arguments]):
            return CallRequest(restore_atom(inner_module), restore_atom(inner_function), arguments)
    return CallRequest(module, function, request.arguments)


def _parse_spawn_options(options: list[Any]) -> tuple[bool, bool]:
    """Return whether the spawn options ask for a link, and whether they ask for a monitor.

    Options of the form ``{Name, Value}`` are ignored, because they matter only to a BEAM node.
    """
    link = False
    monitor = False
    for option in options:
        if option is MONITOR:
            monitor = True
        elif option is LINK:
            link = True
        elif type(option) is not tuple or len(option) != 2 or type(option[0]) is not Atom:
            raise CallRefused(BADOPT)
    return link, monitor
