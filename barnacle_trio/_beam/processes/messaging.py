"""Sends messages to pids, names and aliases, and calls gen_servers."""

from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import outcome
import trio

from barnacle_trio._base.errors import ConnectError, PeerUnreachable, ProcessDown, ProcessExit
from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.validation import check_count
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.control import ALIAS, GEN_CALL, reply_to
from barnacle_trio._beam.protocol.frames import supports_aliases
from barnacle_trio._execution.failure import Failure
from barnacle_trio.etf import (
    Atom,
    DecodeError,
    EncodeError,
    ImproperList,
    Pid,
    Reference,
    decode,
    encode,
)
from barnacle_trio.etf._decode import decode_bare
from barnacle_trio.etf._encode import encode_bare
from barnacle_trio.etf._terms import Encoded
from .groups import Groups
from .inbox import MAX_MAILBOX, NORMAL, Inbox
from .links import NOCONNECTION
from .mailbox import Mailbox, Process
from .pending import PendingReply
from .router import Processes
from .signals import Dest, locate, locate_any

# A sender that never has to wait yields to other tasks after this many messages (about 0.5 ms).
SEND_BATCH_SIZE = 128

SHUTDOWN = Atom("shutdown")
_CANCELLED = (trio.Cancelled, GeneratorExit)


class Messaging:
    """Sends messages, makes calls and opens mailboxes. ``pid`` is the default sender."""

    def __init__(self, pid: Pid, processes: Processes, groups: Groups) -> None:
        self._local = processes.signals.local
        self._pid = pid
        self._processes = processes
        self._groups = groups
        self._signals = processes.signals
        self._limits = processes.signals.limits
        self._sent = 0
        self.work = processes.work
        self.phase = processes.phase

    # -- processes --------------------------------------------------------------------------------

    @asynccontextmanager
    async def open_mailbox(
        self, name: str | None = None, *, trap_exits: bool = False, max_length: int = MAX_MAILBOX
    ) -> AsyncIterator[Mailbox]:
        """Implement `Node.open_mailbox`."""
        check_count("max_length", max_length, minimum=0)
        with self.open_inbox(name, trap_exits=trap_exits, max_length=max_length) as inbox:
            inbox.reports_drops = True
            await trio.lowlevel.checkpoint()
            yield Mailbox(self._processes, inbox, self._groups)

    @contextmanager
    def open_inbox(
        self, name: str | None, *, trap_exits: bool = False, max_length: int
    ) -> Iterator[Inbox]:
        """Create a process, yield its inbox, and end the process when the block exits.

        If the block raises, the exception is converted into the exit reason of the process.
        """
        inbox = self._processes.open(name=name, trap_exits=trap_exits, max_length=max_length)
        reason: Any = NORMAL
        try:
            yield inbox
        except BaseException as error:
            reason = exit_reason(error)
            raise
        finally:
            self._processes.close(inbox, reason)

    def process(self, inbox: Inbox) -> Process:
        """Return a public `Process` handle for an inbox. The handle cannot receive messages."""
        return Process(self._processes, inbox, self._groups)

    # -- messages ---------------------------------------------------------------------------------

    async def send(self, dest: Dest, term: Any, is_tracked: bool = True) -> None:
        """Implement `Node.send`. The library's own messages are not tracked; see `Writer`."""
        # Check for cancellation on every call, but yield to other tasks only once per batch.
        self._sent += 1
        if self._sent % SEND_BATCH_SIZE:
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            await trio.lowlevel.checkpoint()

        peer, target = locate_any(dest)
        if peer != self._local and self._signals.get(peer) is None:
            encode_bare(term, limits=self._limits)  # Reject an invalid term before dialling.
            await self._signals.connect(peer)

        message = control.message_to(target, self._pid, term)
        if not await self._signals.send(peer, message, is_tracked):
            raise PeerUnreachable(f"{peer} was lost before the message was sent")
        if is_tracked:
            self._record_message(peer)

    def send_nowait(
        self, dest: Dest, term: Any, is_tracked: bool = True, *, more: bool = False
    ) -> None:
        """Implement `Node.send_nowait`.

        ``more`` says that another message follows, so that the fast path can write them together.
        If none does, the caller must call `Writer.send_deferred`.
        """
        peer, target = locate_any(dest)
        if not self._signals.try_send(
            peer, control.message_to(target, self._pid, term), is_tracked
        ):
            raise trio.WouldBlock(
                f"the message was not sent, because {peer} is not connected, or over 1 MiB is "
                "queued for it: use `await node.send(...)`, which connects and waits"
            )
        if is_tracked:
            self._record_message(peer)

    def _record_message(self, peer: NodeName) -> None:
        if connection := self._signals.get(peer):
            connection.has_unprobed_messages = True

    def is_sendable(self, term: Any) -> bool:
        """Return whether a term can be encoded within the node's limits."""
        try:
            encode_bare(term, limits=self._limits)
        except EncodeError:
            return False
        return True

    async def broadcast(
        self, name: str, term: Any, nodes: Iterable[str]
    ) -> dict[NodeName, Exception]:
        """Send a term to ``name`` on each node. Return the error for each unreachable node."""
        errors: dict[NodeName, Exception] = {}

        async def send_to(node: NodeName) -> None:
            await trio.lowlevel.checkpoint()
            try:
                await self.send((name, node), term)
            except ConnectError as error:
                errors[node] = error

        peers = {NodeName(node) for node in nodes}
        # Encode up front, so that an invalid term raises instead of being reported per node.
        encoded = Encoded(bytes(encode_bare(term, limits=self._limits)))

        await trio.lowlevel.checkpoint()
        async with trio.open_nursery() as nursery:
            for peer in peers:
                message = control.RegSend(self._pid, Atom(name), encoded)
                if self._signals.try_send(peer, message, is_tracked=True):
                    self._record_message(peer)
                else:
                    nursery.start_soon(send_to, peer)
        return errors

    # -- gen_server calls -------------------------------------------------------------------------

    async def call(self, dest: Dest, request: Any) -> Any:
        """Call a gen_server and return its reply."""
        await trio.lowlevel.checkpoint_if_cancelled()
        call = self.start_call(dest, request) or await self._start_call_when_ready(dest, request)
        try:
            return await call.wait()
        finally:
            self.finish_call(call)

    def start_call(self, dest: Dest, request: Any) -> GenCall | None:
        """Send a gen_server call now, or return None if that requires connecting or waiting.

        The returned call must be passed to `finish_call`.
        """
        peer, target = locate(dest)
        if not self._signals.can_send_nowait(peer, (self._pid, target)):
            return None

        call = self._monitor(peer, target)
        try:
            self._processes.emit(peer, self._request_message(call, request))
        except BaseException:
            self.finish_call(call)
            raise
        return call

    async def _start_call_when_ready(self, dest: Dest, request: Any) -> GenCall:
        """Like `start_call`, but connect and wait for space in the send queue."""
        peer, target = locate(dest)
        await self._signals.connect(peer)

        call = self._monitor(peer, target)
        try:
            if not await self._signals.send(peer, self._request_message(call, request)):
                call.down(NOCONNECTION)
        except BaseException:
            self.finish_call(call)
            raise
        return call

    def _monitor(self, peer: NodeName, target: Pid | Atom) -> GenCall:
        """Register a pending call, and monitor the gen_server ``target``.

        The monitor's reference is also the alias to which the server sends its reply.
        """
        ref = self._processes.identifiers.make_reference()
        call = GenCall(ref.wire, peer, target)
        self._processes.calls[ref.wire] = call
        if not self._processes.emit(peer, control.Monitor(self._pid, target, ref)):
            call.down(NOCONNECTION)
        return call

    def _request_message(self, call: GenCall, request: Any) -> control.Message:
        connection = self._signals.get(call.peer)
        ref = decode_bare(call.ref)[0]
        use_alias = connection is None or supports_aliases(connection.capabilities.agreed)
        tag = ImproperList((ALIAS,), ref) if use_alias else ref
        return control.message_to(call.target, self._pid, (GEN_CALL, (self._pid, tag), request))

    def finish_call(self, call: GenCall) -> None:
        """Clean up after a call that has completed or was abandoned."""
        del self._processes.calls[call.ref]
        if not call.is_down:
            self._demonitor(call)

    def _demonitor(self, call: GenCall) -> None:
        message = control.Demonitor(self._pid, call.target, decode_bare(call.ref)[0])
        self._processes.emit(call.peer, message)

    async def reply(
        self,
        sender: Pid,
        caller: Pid,
        tag: Any,
        reply: Any,
        *,
        more: bool = False,
        is_tracked: bool = False,
    ) -> None:
        """Send the reply to a call, waiting while the send queue is full.

        ``more`` says that another reply follows, so that the fast path can write them together.
        """
        message = reply_to(sender, caller, tag, reply)
        try:
            peer = NodeName(message.to.node.name)
        except ValueError:  # The caller sent a node name that no connected node can have.
            await trio.lowlevel.checkpoint()
            return
        await self._signals.send(peer, message, is_tracked)


class GenCall(PendingReply):
    """A call to a gen_server. It completes with the reply, or fails if the server ends first."""

    __slots__ = ("is_down", "target")

    def __init__(self, ref: bytes, peer: NodeName, target: Pid | Atom) -> None:
        super().__init__(ref, peer)
        self.target = target
        self.is_down = False  # Whether the monitor on the server has fired.

    def reply(self, message: Any) -> None:
        if type(message) is control.OversizedPayload:
            self._settle(outcome.Error(DecodeError(f"the reply was dropped: {message.why}")))
        elif type(message) is tuple and len(message) == 2:
            tag, reply = message
            if type(tag) is ImproperList:  # [alias|Reference]
                tag = tag.tail
            if type(tag) is Reference and tag.wire == self.ref:
                self._settle(outcome.Value(reply))

    def down(self, reason: Any, hint: str | None = None) -> None:
        self.is_down = True
        target = self.target
        name = shorten(target.name) if isinstance(target, Atom) else repr(target)
        error = ProcessDown(reason, f"the process {name} at {self.peer}")
        error._hint = hint
        self._settle(outcome.Error(error))


def exit_reason(error: BaseException) -> Any:
    """Convert an exception into an exit reason.

    An exception group with only one exception, apart from cancellations, is unwrapped first.
    """
    while isinstance(error, BaseExceptionGroup):
        _cancelled, failures = error.split(_CANCELLED)
        if failures is None:
            return SHUTDOWN
        if len(failures.exceptions) > 1:
            break
        error = failures.exceptions[0]

    if isinstance(error, _CANCELLED):
        return SHUTDOWN
    if isinstance(error, ProcessExit):
        try:
            return decode(encode(error.reason))  # Local processes see what remote ones would see.
        except Exception as encoding_error:
            error = encoding_error

    return Failure.capture(error).python_error
