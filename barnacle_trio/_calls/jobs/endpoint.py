"""The process of a submitter or a worker: its messages, its monitors and its timer."""

import logging
import math
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from typing import Any, NoReturn

import outcome
import trio

from barnacle_trio._base.names import NodeName
from barnacle_trio._base.soon import current_soon
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.processes.inbox import Down, Inbox
from barnacle_trio._beam.processes.router import Processes
from barnacle_trio._beam.protocol import control
from barnacle_trio.etf import EncodeError, Pid, Reference
from .protocol import envelope

logger = logging.getLogger("barnacle_trio.messages")

# A peer is disconnected if it keeps sending requests while this many messages to it are unsent.
MAX_UNSENT_MESSAGES = 200_000


class _LosslessInbox(Inbox):
    """An inbox without limits, since a dropped message would leave a job waiting for ever.

    The inbox stays small, because it holds only the messages from one pass of the event loop.
    """

    def __init__(self, pid: Pid, name: str | None, on_message: Callable[[], None]) -> None:
        super().__init__(pid, name=name, max_length=sys.maxsize)
        self._on_message = on_message
        self.unread = self._messages

    def deliver(self, message: Any, _size: int = 0, /) -> None:
        self.deliver_small([message])

    def deliver_small(self, messages: list[Any]) -> None:
        if not self.ended:
            self._messages += messages
            self._on_message()


class Endpoint:
    """The Erlang process through which a submitter or a worker (its "user") exchanges messages.

    The user handles all messages synchronously, in the ``step`` callback that it passes to `run`.
    That callback may run outside the user's task; see `Soon`.

    Sending never waits, and never calls back into the user.

    Attributes:
      messages: those that have arrived, in order. The user removes them.
    """

    def __init__(self, processes: Processes, nursery: trio.Nursery, name: str | None) -> None:
        self._processes = processes
        self._signals = processes.signals
        self._nursery = nursery

        self.pid = processes.identifiers.make_pid()
        self.inbox = _LosslessInbox(self.pid, name, self.wake)
        self.messages = self.inbox.unread
        processes.add(self.inbox)

        self._end: BaseException | None = None  # Why nothing more can be received.
        self._monitors: set[Reference] = set()
        self._unsent: dict[Connection, deque[control.Message]] = {}
        self._senders: set[trio.CancelScope] = set()  # Of the tasks that send these messages.

        self._soon = current_soon()
        self._step_without_task: Callable[[], None]
        self._is_woken = False
        self._sleeper: trio.lowlevel.Task | None = None  # The task in `run`, while it waits.
        self._timer = trio.CancelScope()
        self._deadline = math.inf
        self.inbox.add_waiter(self._on_end, None)  # Called only with the error that ends the inbox.

    async def run(self, step: Callable[[], object]) -> NoReturn:
        """Call ``step`` whenever a message arrives, `wake` is called or the deadline passes.

        Raises:
          ProcessExit: another process made this one exit.
          NodeLeft: the node was closed.
        """
        self._step_without_task = partial(copy_context().run, self._step_if_woken, step)
        while True:
            self._deadline = math.inf
            with trio.CancelScope() as self._timer:
                while True:
                    self._is_woken = False
                    step()
                    if self._end is not None:
                        raise self._end

                    if self._is_woken:
                        await trio.lowlevel.checkpoint()
                    else:
                        await self._sleep()

    @trio.lowlevel.enable_ki_protection
    async def _sleep(self) -> None:
        def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
            self._sleeper = None
            return trio.lowlevel.Abort.SUCCEEDED

        self._sleeper = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(abort)

    @trio.lowlevel.enable_ki_protection
    def _end_sleep(self) -> None:
        task, self._sleeper = self._sleeper, None
        if task is not None:
            trio.lowlevel.reschedule(task)

    def wake(self) -> None:
        """Make `run` call its ``step`` callback again soon."""
        if not self._is_woken:
            self._is_woken = True
            if self._sleeper and not self._soon.try_call(self._step_without_task):
                self._end_sleep()

    def _step_if_woken(self, step: Callable[[], object]) -> None:
        """Call ``step`` if `wake` has asked for it, without waking the task that is in `run`."""
        if not self._is_woken or not self._sleeper:  # The task has woken up for another reason.
            return

        self._is_woken = False
        try:
            step()
        except BaseException as error:  # noqa: ASYNC103 - `run` raises it
            self._end = error
        if self._end is not None:
            self._end_sleep()

    def set_deadline(self, deadline: float) -> None:
        """Make `run` call its ``step`` callback no later than ``deadline``."""
        if deadline < self._deadline:
            self._deadline = deadline
            self._timer.deadline = deadline

    def close(self, reason: Any) -> None:
        """End the process with ``reason``. Its unsent messages go out before its exit signal."""
        for ref in list(self._monitors):
            self.demonitor(ref)
        for sender in self._senders:
            sender.cancel("the process has ended")

        for connection, messages in self._unsent.items():
            while messages and connection.reason is None:
                with _logging_encode_error(connection):
                    self._signals.enqueue(connection.peer.name, messages.popleft())
            messages.clear()
        self._processes.close(self.inbox, reason)

    # -- receiving --------------------------------------------------------------------------------

    def _on_end(self, result: outcome.Outcome[Any]) -> None:
        if self._end is None and isinstance(result, outcome.Error):
            self._end = result.error
        self.wake()

    def monitor(self, pid: Pid, node: NodeName) -> Reference:
        """Monitor a process without connecting to its node. A `Down` message reports its exit."""
        ref = self._processes.identifiers.make_reference()

        def on_down(reason: Any) -> None:
            self._monitors.discard(ref)
            self.inbox.deliver(Down(ref, pid, reason))

        self._monitors.add(ref)
        self._processes.monitors.add(ref, node, pid, self.pid, on_down)
        return ref

    def demonitor(self, ref: Reference) -> None:
        """Remove a monitor, unless it has fired."""
        self._monitors.discard(ref)
        self._processes.monitors.demonitor(ref)

    # -- sending ----------------------------------------------------------------------------------

    @property
    def unsent_messages(self) -> int:
        """The number of outgoing messages that are queued because their connection is busy."""
        return sum(map(len, self._unsent.values()))

    def is_congested(self, node: str) -> bool:
        """Return whether messages to a node are queued because its connection is busy."""
        return bool(self._unsent) and self._signals.get(NodeName(node)) in self._unsent

    def send(self, pid: Pid, node: NodeName, body: tuple[Any, ...]) -> None:
        """Send ``body`` to a submitter or a worker, wrapped as a message of the job protocol."""
        self.send_signal(node, control.Send(self.pid, pid, envelope(self.pid, body)))

    def send_signal(self, node: NodeName, message: control.Message) -> None:
        """Send a message to ``node``, or queue it if the connection is busy.

        The message is dropped if there is no connection to ``node``.
        """
        connection = self._signals.get(node)
        if connection in self._unsent:
            self._add_unsent(connection, message)
        elif not self._signals.try_send(node, message) and connection is not None:
            self._unsent[connection] = deque([message])
            self._nursery.start_soon(self._send_later, connection, name=f"send jobs to {node}")

    def _add_unsent(self, connection: Connection, message: control.Message) -> None:
        messages = self._unsent[connection]
        messages.append(message)

        if len(messages) > MAX_UNSENT_MESSAGES:
            logger.warning(
                "[%s] does not read its job results: disconnecting", connection.peer.name
            )
            connection.close("closed_by_us")

    async def _send_later(self, connection: Connection) -> None:
        messages = self._unsent[connection]
        scope = trio.CancelScope()
        self._senders.add(scope)
        try:
            # Sessions end with their connection, so a new connection must not carry these messages.
            with scope:
                while messages and connection.reason is None:
                    with _logging_encode_error(connection):
                        await self._signals.send(connection.peer.name, messages[0])
                    if messages:
                        messages.popleft()
        finally:
            self._senders.remove(scope)
            del self._unsent[connection]
            self.wake()


@contextmanager
def _logging_encode_error(connection: Connection) -> Iterator[None]:
    try:
        yield
    except EncodeError as error:  # A caller's own tag can make its reply too large.
        logger.debug("[%s] cannot send a reply: %s", connection.peer.name, error)


def node_of(pid: Pid) -> NodeName | None:
    """Return the name of a process's node, or None if the name in the pid is invalid."""
    try:
        return NodeName(pid.node.name)
    except ValueError:
        return None
