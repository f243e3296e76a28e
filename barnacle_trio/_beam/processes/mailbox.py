"""The public handles of a local process: `Process`, and `Mailbox`, which can also receive."""

from threading import get_ident
from typing import Any, NoReturn, Self

import trio

from barnacle_trio.etf import Pid, Reference
from .groups import Groups
from .inbox import Inbox, Match
from .router import Processes
from .signals import AnyDest


class Process:
    """A process of this node, with its links, monitors and groups.

    To receive its messages as well, use the subclass `Mailbox`.
    """

    def __init__(self, processes: Processes, inbox: Inbox, groups: Groups) -> None:
        self._processes = processes
        self._groups = groups
        self._inbox = inbox
        self._thread = processes.thread

    def __repr__(self) -> str:
        return repr(self._inbox)

    @property
    def pid(self) -> Pid:
        """The pid of the process."""
        return self._inbox.pid

    @property
    def name(self) -> str | None:
        """The name under which the process is registered, if any."""
        return self._inbox.name

    @property
    def ended(self) -> bool:
        """Whether the process has ended. Nothing can be received after that."""
        return self._inbox.ended

    @property
    def exit_reason(self) -> Any:
        """The exit reason if another process ended this one, and None otherwise."""
        return self._inbox.exit_reason

    @property
    def trap_exits(self) -> bool:
        """Whether a linked process's exit arrives as an `Exit` instead of ending this one."""
        return self._inbox.trap_exits

    @trap_exits.setter
    def trap_exits(self, value: bool) -> None:
        self._thread.check()
        self._inbox.trap_exits = value

    def monitor(self, dest: AnyDest) -> Reference:
        """Request a `Down` message, delivered once, when a process ends or cannot be reached.

        Args:
          dest: a pid, ``(registered name, node)``, or a `GlobalName`. If the node is not connected,
            it is dialled in the background.

        Returns: the reference that the `Down` will contain; pass it to `demonitor`.

        Raises:
          EncodeError: the name in a `GlobalName` cannot be encoded.
          trio.ClosedResourceError: the mailbox was closed.
        """
        self._thread.check()
        return self._processes.monitors.monitor(self._inbox, dest)

    def demonitor(self, ref: Reference) -> None:
        """Remove a monitor, and its `Down` message if that is already in the mailbox."""
        self._thread.check()
        self._processes.monitors.demonitor(ref)
        self._inbox.forget_down(ref)

    def link(self, pid: Pid) -> None:
        """Link this process to another one.

        When one of them ends with a reason other than ``normal``, the other ends too. A process
        with ``trap_exits`` set receives an `Exit` message instead.

        If the other process does not exist, this acts as if it had ended with reason ``noproc``.

        Raises:
          TypeError: ``pid`` is not a `Pid`. To watch a process by its name, use `monitor`.
          trio.ClosedResourceError: the mailbox was closed.
        """
        self._thread.check()
        self._processes.links.link(self._inbox, pid)

    def unlink(self, pid: Pid) -> None:
        """Remove a link. After this returns, the link no longer has any effect.

        Raises:
          TypeError: ``pid`` is not a `Pid`.
        """
        self._thread.check()
        self._processes.links.unlink(self._inbox, pid)

    def join_group(self, scope: str, group: Any) -> None:
        """Join a process group, as with OTP's ``pg``.

        Other nodes see the new member shortly afterwards. A process that joins twice is a member
        twice, and it leaves all its groups when it ends. When two nodes reconnect, they exchange
        their members.

        Args:
          scope: the name of the scope. OTP uses ``"pg"`` if none is given. The first use on this
            node starts a process of that name, which runs until the node ends.
          group: any term. Note that a `str` is a binary to other nodes. Groups of Erlang or Elixir
            programs often have an `Atom` as their name.

        Raises:
          ConfigurationError: another process is registered under the scope's name, or this node
            already has 100,000 memberships in the scope.
          EncodeError: the group cannot be encoded, or the scope is not a valid atom.
          trio.ClosedResourceError: the mailbox was closed.
        """
        self._thread.check()
        self._groups.join(self._inbox, scope, group)

    def leave_group(self, scope: str, group: Any) -> bool:
        """Leave a group, or return False if this process is not a member.

        A process that joined several times must leave as many times.

        Raises:
          EncodeError: the group cannot be encoded.
        """
        self._thread.check()
        return self._groups.leave(self._inbox, scope, group)


class Mailbox(Process):
    """A process of this node that receives messages. Created by `Node.open_mailbox`.

    Messages are terms as `barnacle_trio.etf.decode` returns them, whether they come from this node
    or another: a `str` that was sent arrives as `bytes`. A mailbox also receives `Down` and
    `Exit` objects.

    After the node was closed or has drained, the messages in the queue can still be received. Then
    iteration ends.
    """

    @property
    def rejected(self) -> int:
        """The number of messages that were too large or arrived while the mailbox was full.

        Rejections are also logged, at a limited rate.
        """
        return self._inbox.rejected

    def __len__(self) -> int:
        """Return the number of messages in the queue."""
        return len(self._inbox)

    def __bool__(self) -> NoReturn:
        """Raise `TypeError`, because ``if mailbox:`` could test for messages or for None."""
        raise TypeError(
            "a mailbox is neither true nor false: write `len(mailbox) > 0` to test for messages, "
            "or `mailbox is not None`"
        )

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        if get_ident() != self._thread.ident:
            self._thread.check()
        try:
            return await self._inbox.receive()
        except trio.ClosedResourceError:
            raise StopAsyncIteration from None

    async def receive(self, match: Match | None = None) -> Any:
        """Return the oldest message, or the oldest that ``match`` accepts, waiting if necessary.

        Messages that are not accepted stay in the queue. While this waits, ``match`` is called once
        for each new message. If cancelled, no message is lost.

        Raises:
          ProcessExit: a linked process ended, or another process sent an exit signal.
          trio.ClosedResourceError: the mailbox was closed, or its node was closed and no accepted
            message is in the queue.
          Exception: whatever ``match`` raised.
        """
        if get_ident() != self._thread.ident:
            self._thread.check()
        return await self._inbox.receive(match)
