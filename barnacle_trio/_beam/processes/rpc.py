"""Calls functions on other nodes with OTP's ``erpc`` protocol.

A call is a spawn request for ``erpc:execute_call/4`` with the option ``monitor``. The new process
exits with the result of the function as its exit reason. OTP's "erpc" module defines these reasons.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, NamedTuple

import trio
from outcome import Error, Outcome, Value

from barnacle_trio._base.errors import ProcessDown, RemoteError
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.control import NOTSUP
from barnacle_trio._beam.protocol.frames import Flag
from barnacle_trio._execution.failure import Failure, remote_error
from barnacle_trio._execution.stacks import details_entry, from_stack, to_stack
from barnacle_trio.etf import Atom, Pid
from barnacle_trio.etf._decode import decode_bare
from barnacle_trio.etf._encode import encode_bare, pre_encode
from barnacle_trio.etf._terms import Encoded
from .inbox import KILL, NORMAL
from .links import NOCONNECTION
from .pending import PendingReply
from .router import Processes

ERPC = Atom("erpc")
EXECUTE_CALL = Atom("execute_call")
MONITOR = Atom("monitor")


class RpcClient:
    """Calls functions on other nodes. Whatever the functions print goes to ``group_leader``."""

    def __init__(self, pid: Pid, group_leader: Pid, processes: Processes) -> None:
        self._pid = pid
        self._group_leader = group_leader
        self._processes = processes
        self._signals = processes.signals

    def __len__(self) -> int:
        """Return the number of calls in flight, including cancelled ones that await cleanup."""
        return sum(type(call) is RpcCall for call in self._processes.calls.values())

    async def call(self, node: str, module: str | Atom, function: str | Atom, args: Any) -> Any:
        """Call a function on ``node`` and return its result."""
        await trio.lowlevel.checkpoint_if_cancelled()
        arguments = self.arguments(module, function, args)
        call = self.start_call_nowait(node, arguments) or await self._start_call(node, arguments)
        return await self.result(call, arguments, RpcCall.wait)

    def arguments(self, module: str | Atom, function: str | Atom, args: Iterable[Any]) -> list[Any]:
        """Build the arguments of ``erpc:execute_call/4``.

        The first one is a new reference, with which the peer tags the result.
        """
        tag = Encoded(self._processes.identifiers.next_reference())
        return [tag, _to_atom(module), _to_atom(function), list(args)]

    def start_call_nowait(self, _node: str, _arguments: list[Any]) -> RpcCall | None:
        """Send a call immediately, or return None if it must be sent with `_start_call`.

        This base version always returns None. The fast path overrides it.
        """
        return None

    async def result(
        self, call: RpcCall, arguments: list[Any], wait: Callable[[RpcCall], Awaitable[Any]]
    ) -> Any:
        """Wait for a call, then return the function's value or raise its error.

        ``wait(call)`` does the waiting. It is a parameter so that asyncio callers can replace it.
        """
        try:
            reason = await wait(call)
        except RemoteError as error:
            if error.reason == (ERPC, NOTSUP):
                raise _not_exposed_error(call.peer, *arguments[1:3]) from None
            raise
        finally:
            call.finish()
        return _unwrap_result(reason, arguments[0].wire, call.peer, call.hint)

    async def call_all(
        self, nodes: Iterable[NodeName], module: str | Atom, function: str | Atom, args: Any
    ) -> tuple[dict[NodeName, Any], dict[NodeName, Exception]]:
        """Call a function on all ``nodes`` concurrently. Return ``(results, errors)`` by node."""
        values: dict[NodeName, Any] = {}
        errors: dict[NodeName, Exception] = {}

        # Encode up front, so that an invalid argument raises instead of being reported per node.
        limits = self._signals.limits
        encoded_args = [pre_encode(arg, limits) for arg in args]

        async def call_node(node: NodeName) -> None:
            await trio.lowlevel.checkpoint()
            try:
                values[node] = await self.call(node, module, function, encoded_args)
            except Exception as error:
                errors[node] = error

        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(call_node, node)
        return values, errors

    async def _start_call(self, node: str, arguments: list[Any]) -> RpcCall:
        """Connect if necessary, wait for space in the send queue, and send the spawn request."""
        peer = NodeName(node)
        if peer == self._signals.local:
            await trio.lowlevel.checkpoint()
        else:
            connection = await self._signals.connect(peer)
            if Flag.SPAWN not in connection.capabilities.agreed:
                raise RemoteError("error", (ERPC, NOTSUP))
            if connection.waiting_bytes:
                size = len(encode_bare(arguments, limits=self._signals.limits))
                # The receiver does not exist yet, so `parties` uses the sender in its place.
                await connection.writer.wait_writable(size, (self._pid, self._pid))

        ref = self._processes.identifiers.make_reference()
        request = control.SpawnRequest(
            ref=ref,
            sender=self._pid,
            group_leader=self._group_leader,
            function=(ERPC, EXECUTE_CALL, len(arguments)),
            options=[MONITOR],
            arguments=arguments,
        )
        call = RpcCall(ref.wire, peer, self._processes, self._pid)
        try:
            if not self._processes.emit(peer, request):
                call.down(NOCONNECTION)
        except BaseException:
            # The request could not be encoded, so it was not sent.
            del self._processes.calls[ref.wire]
            raise
        return call


class RpcCall(PendingReply):
    """An outgoing spawn request. Its result is the exit reason of the spawned process."""

    __slots__ = ("_abandoned", "_caller", "_processes", "_spawned_pid", "hint")

    def __init__(self, ref: bytes, peer: NodeName, processes: Processes, caller: Pid) -> None:
        super().__init__(ref, peer)
        self.hint: str | None = None  # Explains the exit reason, if that becomes a `ProcessDown`.
        self._processes = processes
        self._caller = caller
        self._spawned_pid: bytes | None = None
        self._abandoned = False  # Whether the caller was cancelled before the pid arrived.
        processes.calls[ref] = self

    def started(self, pid: bytes) -> None:
        self._spawned_pid = pid
        if self._abandoned:
            self._kill(pid)

    def refused(self, reason: Any) -> None:
        self._complete(Error(RemoteError("error", (ERPC, reason), node=self.peer)))

    def down(self, reason: Any, hint: str | None = None) -> None:
        if self.result is None:  # Only the first result counts.
            self.hint = hint
        self._complete(Value(reason))

    def _complete(self, result: Outcome[Any]) -> None:
        self._settle(result)
        if self._abandoned:
            del self._processes.calls[self.ref]

    def finish(self) -> None:
        """Clean up when the caller stops waiting.

        If the call has not completed, the remote process is killed as soon as its pid is known.
        """
        if self.result is not None:
            del self._processes.calls[self.ref]
        elif self._spawned_pid is not None:
            self._kill(self._spawned_pid)
        else:
            self._abandoned = True

    def _kill(self, pid: bytes) -> None:
        del self._processes.calls[self.ref]
        self._processes.emit(self.peer, control.Exit2(self._caller, decode_bare(pid)[0], KILL))


def _unwrap_result(reason: Any, tag: bytes, node: str, hint: str | None) -> Any:
    """Return the function's value from an exit reason, or raise the error that it describes."""
    is_tagged = type(reason) is tuple and reason and getattr(reason[0], "wire", None) == tag
    if is_tagged:
        match reason[1:]:
            case (Atom("return"), value):
                return value
            case (Atom("throw" | "exit" | "error" as kind), value):
                raise RemoteError(kind, value, node=node)
            case (Atom("error"), value, stack):
                failure = from_stack(value, stack)
                raise remote_error("error", value, stack, node=node, failure=failure)

    # The process was killed, or its node was lost.
    raise _process_down_error(reason, node, hint)


def _process_down_error(reason: Any, node: str, hint: str | None) -> ProcessDown:
    error = ProcessDown(reason, f"the process that ran the call at {node}")
    error._hint = hint
    return error


def _not_exposed_error(node: str, module: Atom, function: Atom) -> RemoteError:
    failure = Failure("", f"the node does not expose {module.name}:{function.name}")
    return remote_error("error", (ERPC, NOTSUP), node=node, failure=failure)


def _to_atom(name: str | Atom) -> Atom:
    return name if isinstance(name, Atom) else Atom(name)


# -- results of incoming calls, in the formats of "erpc", "rpc" and plain exit reasons ------------

RETURN = Atom("return")
THROW = Atom("throw")
EXIT = Atom("exit")
ERROR = Atom("error")
NOCATCH = Atom("nocatch")
UNDEF = Atom("undef")
BADRPC = Atom("badrpc")
EXIT_TAG = Atom("EXIT")

_EXCEPTION_KINDS = {"throw": THROW, "exit": EXIT, "error": ERROR}


class CallResult(NamedTuple):
    """How a call ended.

    ``kind`` is `RETURN`, `THROW`, `EXIT` or `ERROR`. Only an `ERROR` has a ``stack``.
    """

    kind: Atom
    value: Any
    stack: list[Any] | tuple[()] = ()


# Converts a result into the term that the caller receives.
type ReplyForm = Callable[[CallResult], Any]


def undefined_function_error(
    module: Atom, function: Atom, arguments: list[Any], message: str | None = None
) -> RemoteError:
    """Return Erlang's ``undef`` error, for an unknown function or a wrong number of arguments."""
    explanation = [] if message is None else [details_entry(Failure("", message))]
    return RemoteError("error", UNDEF, [(module, function, arguments, []), *explanation])


def result_from_failure(failure: Failure) -> CallResult:
    """Convert the failure of a function into the Erlang exception that its caller gets."""
    kind = _EXCEPTION_KINDS.get(failure.kind, ERROR)
    return CallResult(kind, failure.reason, to_stack(failure) if kind is ERROR else ())


def as_erpc(tag: Any, result: CallResult) -> Any:
    """Return the exit reason with which ``erpc:execute_call/4`` reports a result to its caller."""
    if result.kind is ERROR:
        return (tag, ERROR, result.value, list(result.stack))
    return (tag, result.kind, result.value)


def as_exit(result: CallResult) -> Any:
    """Return the exit reason of a process that was spawned directly to run the function."""
    if result.kind is RETURN:
        return NORMAL
    if result.kind is EXIT:
        return result.value

    value = (NOCATCH, result.value) if result.kind is THROW else result.value
    return (value, list(result.stack))


def as_rex(result: CallResult) -> Any:
    """Return the reply of ``rex``, the RPC server that predates ``erpc``."""
    if result.kind is RETURN or result.kind is THROW:
        return result.value
    if result.kind is EXIT:
        return badrpc((EXIT_TAG, result.value))
    return badrpc((EXIT_TAG, (result.value, list(result.stack))))


def badrpc(reason: Any) -> Any:
    return (BADRPC, reason)
