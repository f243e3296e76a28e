"""Sends signals to other nodes and between local processes, and resolves destinations."""

import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

import trio

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.dataclasses import pickle_by_name
from barnacle_trio._base.errors import ConnectError, PeerUnreachable, RemoteProtocolError
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.connections.dial import Dialler
from barnacle_trio._beam.connections.peers import AutoConnect, PeerTable
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.fragments import Parties
from barnacle_trio._beam.protocol.frames import UNFRAGMENTED_FLAGS, frame
from barnacle_trio.etf import Atom, DecodeError, EncodeError, Limits, Pid, Reference
from barnacle_trio.etf._terms import Encoded

logger = logging.getLogger("barnacle_trio.messages")

# Replaces an exit reason that exceeds the limits.
SYSTEM_LIMIT = Atom("system_limit")

# With ``dist_auto_connect once``, former peers are not dialled again. This many are remembered.
MAX_PAST_PEERS = 10_000
# When a process exits, this many processes are notified before other tasks get to run.
NOTIFY_BATCH_SIZE = 250


def parties(message: control.Message) -> Parties:
    """Return the sender and the receiver of a signal. Either is None if the signal omits it."""
    match message:
        case control.AliasSend(sender=sender, to=to, owner=owner):
            return sender, owner or to
        case control.Monitor() | control.Demonitor():
            return message.sender, message.target
        case control.MonitorExit(target=target, to=to):
            return target, to
        case control.SpawnRequest(sender=sender):
            # The receiver does not exist yet, so no other signal must be ordered after this one.
            return sender, sender
        case control.SpawnReply(to=to):
            return None, to
        case control.Unknown():
            return None, None
    return message.sender, message.to


class Signals:
    """Sends signals, and connects to their destination on demand.

    Signals between local processes are queued. After `enqueue`, call `dispatch_local` to handle
    them in order.
    """

    def __init__(
        self,
        local: NodeName,
        peers: PeerTable,
        dialler: Dialler,
        nursery: trio.Nursery,
        limits: Limits,
        auto_connect: AutoConnect = "always",
    ) -> None:
        self.limits = limits
        self.local = local
        # Returns the connection to a peer, or None.
        self.get: Callable[[NodeName], Connection | None] = peers.get
        self.drops = peers.drops
        self._dialler = dialler
        self._nursery = nursery
        self._log = RateLimitedLogger(logger)

        self._auto_connect = auto_connect
        # Filled only if `auto_connect` is "once".
        self._past_peers = BoundedDict[NodeName, None](MAX_PAST_PEERS)
        self._connect_callbacks: dict[NodeName, list[Callable[[], object]]] = {}

        self._handle_local_signal: Callable[[NodeName, control.Message], None]
        self._local_queue: deque[control.Message] = deque()
        self.is_dispatching = False  # Whether a signal between local processes is being handled.
        # The unfinished calls of `notify_all`: their remaining items, and the function to call.
        self._pending_notifications: dict[Iterator[Any], Callable[[Any], object]] = {}

    def register_local_handler(self, handler: Callable[[NodeName, control.Message], None]) -> None:
        """Set the function that handles signals between local processes.

        The handler cannot be a constructor argument, because the object that provides it is built
        from this one. A forwarding function would solve that, but cost an extra call per signal.
        """
        self._handle_local_signal = handler

    # -- sending without backpressure -------------------------------------------------------------

    def enqueue(self, peer: NodeName, message: control.Message) -> bool:
        """Queue a signal for a node. Returns False if the node is not connected."""
        try:
            return self._enqueue(peer, message)
        except (DecodeError, EncodeError) as error:
            if not isinstance(message, control.LinkExit | control.MonitorExit):
                raise
            # Do not raise, because other processes must still be notified of the same exit.
            self._log.warning(
                "[%s] could not send an exit reason, sending system_limit instead: %s", peer, error
            )
            return self._enqueue(peer, message._replace(reason=SYSTEM_LIMIT))

    def _enqueue(self, peer: NodeName, message: control.Message) -> bool:
        if peer == self.local:
            self._local_queue.append(self._copy(message))
            return True

        connection = self.get(peer)
        if connection is None:
            return False
        if connection.capabilities.is_c_or_java and isinstance(
            message, control.Monitor | control.Demonitor
        ):
            return True  # These nodes lack monitors, so ours fire only on disconnection.

        encoded = control.encode(message, connection.capabilities.agreed_bits, self.limits)
        if type(message) is control.SpawnReply and connection.writer.defer_frame(
            frame(bytes(encoded))
        ):
            return True  # If the process exits quickly, both signals share one write.
        connection.writer.send_body(encoded, parties(message))
        return True

    def _copy(self, message: control.Message) -> control.Message:
        """Copy a local signal's term, so that the receiver sees what a remote one would see."""
        match message:
            case control.LinkExit() | control.Exit2() | control.MonitorExit() if (
                type(message.reason) is not Encoded
            ):
                return message  # Exit reasons have been copied already.
        return control.copy_message(message, self.limits)

    def enqueue_to(self, to: Pid, message: control.Message) -> bool:
        """Like `enqueue`, for the node that ``to`` belongs to."""
        return self.enqueue(NodeName(to.node.name), message)

    def enqueue_unless_stale(self, to: Pid, message: control.Message) -> bool:
        """Like `enqueue_to`, but return False if ``to`` is from another incarnation of its node.

        A node gets a new incarnation each time it restarts. A BEAM node closes the connection if it
        receives an unlink or an exit signal for a pid of an older incarnation. (It does reply to a
        link request for such a pid.)
        """
        connection = self.get(NodeName(to.node.name))
        if connection is not None and connection.peer.creation != to.creation:
            return False
        return self.enqueue_to(to, message)

    def dispatch_local(self) -> None:
        """Handle the queued signals between local processes. A nested call does nothing."""
        if self.is_dispatching:
            return

        self.is_dispatching = True
        try:
            while self._local_queue:
                self._handle_local_signal(self.local, self._local_queue.popleft())
        finally:
            self.is_dispatching = False

    def notify_all[T](self, items: Sequence[T], notify: Callable[[T], object]) -> None:
        """Call ``notify`` for each item.

        Only the first batch is processed immediately. A background task processes the others, so
        that a process with very many watchers does not block the event loop when it exits.
        """
        remaining = iter(items)
        if len(items) <= NOTIFY_BATCH_SIZE or self._nursery.cancel_scope.cancel_called:
            for item in remaining:
                notify(item)
            return

        for item in islice(remaining, NOTIFY_BATCH_SIZE):
            notify(item)
        self._pending_notifications[remaining] = notify
        self._nursery.start_soon(self._notify_in_batches, remaining, notify)

    def flush_notifications(self) -> None:
        """Immediately send all notifications that `notify_all` has left to background tasks.

        Call this before the node announces that it is leaving, because peers ignore later signals.
        """
        while self._pending_notifications:
            remaining, notify = self._pending_notifications.popitem()
            for item in remaining:
                notify(item)
            self.dispatch_local()

    async def _notify_in_batches[T](
        self, remaining: Iterator[T], notify: Callable[[T], object]
    ) -> None:
        try:
            await trio.lowlevel.checkpoint()
            while batch := list(islice(remaining, NOTIFY_BATCH_SIZE)):
                for item in batch:
                    notify(item)
                self.dispatch_local()
                await trio.lowlevel.checkpoint()
        finally:
            # Items remain only if the node was closed.
            for item in remaining:
                notify(item)
            self._pending_notifications.pop(remaining, None)
            self.dispatch_local()

    # -- sending with backpressure, for the user's messages ---------------------------------------

    def can_send_nowait(self, peer: NodeName, between: Parties) -> bool:
        """Return whether a message of any size can be sent to ``peer`` without waiting."""
        connection = self.get(peer)
        if connection is None:
            return peer == self.local
        return connection.writer.writable(self.limits.max_bytes, between)

    def try_send(self, peer: NodeName, message: control.Message, is_tracked: bool = False) -> bool:
        """Send a message. Returns False if the node is not connected or the send queue is full.

        The end of the node's block waits for a message that ``is_tracked``; see `Writer`.
        """
        if peer == self.local:
            return self._send_local(message)

        # Encode the message even without a connection, so that an invalid term always raises.
        connection = self.get(peer)
        flags = UNFRAGMENTED_FLAGS if connection is None else connection.capabilities.agreed
        encoded = control.encode(message, flags, self.limits)
        between = parties(message)
        if connection is None or not connection.writer.writable(len(encoded), between):
            return False

        connection.writer.send_body(encoded, between, is_tracked)
        return True

    async def send(
        self, peer: NodeName, message: control.Message, is_tracked: bool = False
    ) -> bool:
        """Send a message, waiting while the send queue is full.

        Returns False if the node is not connected or the connection was lost. Never dials.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        if peer == self.local:
            return self._send_local(message)

        connection = self.get(peer)
        if connection is None:
            return False

        encoded = control.encode(message, connection.capabilities.agreed, self.limits)
        between = parties(message)
        if not connection.writer.writable(len(encoded), between):
            await connection.writer.wait_writable(len(encoded), between)
        connection.writer.send_body(encoded, between, is_tracked)
        return connection.reason is None

    def _send_local(self, message: control.Message) -> bool:
        self._enqueue(self.local, message)
        self.dispatch_local()
        return True

    # -- connecting -------------------------------------------------------------------------------

    async def connect(self, peer: NodeName) -> Connection:
        """Return the connection to a peer, dialling it if necessary. Raises `ConnectError`."""
        connection = self.get(peer)
        if connection is not None:
            await trio.lowlevel.checkpoint_if_cancelled()
            return connection

        if self._auto_connect == "never" or peer in self._past_peers:
            await trio.lowlevel.checkpoint()
            raise PeerUnreachable(
                f"{peer} is not connected, and dist_auto_connect is {self._auto_connect}: "
                "use Node.connect or a barnacle"
            )

        try:
            await self._dialler.connect(peer)
        except RemoteProtocolError as error:
            # For the sender of a message, this is the same as an unreachable node.
            raise PeerUnreachable(f"{peer}: {error}") from error

        connection = self.get(peer)
        if connection is None:
            raise PeerUnreachable(f"the connection to {peer} was lost immediately after it opened")
        return connection

    def call_when_connected(self, peer: NodeName, callback: Callable[[], object]) -> None:
        """Call ``callback`` once ``peer`` is connected or dialling it has failed.

        The callback runs before any other signal is sent on the new connection.
        """
        callbacks = self._connect_callbacks.get(peer)
        if peer == self.local or self.get(peer) is not None:
            callback()
        elif callbacks is not None:
            callbacks.append(callback)
        elif self._nursery.cancel_scope.cancel_called:
            callback()  # The node was closed and no longer dials.
        else:
            callbacks = [callback]
            self._nursery.start_soon(
                self._connect_in_background, peer, callbacks, name=f"connect {peer}"
            )
            self._connect_callbacks[peer] = callbacks

    async def _connect_in_background(
        self, peer: NodeName, callbacks: list[Callable[[], object]]
    ) -> None:
        try:
            await self.connect(peer)
        except ConnectError as error:
            logger.debug("[%s] cannot be reached: %s", peer, error)
            await trio.lowlevel.checkpoint()
        except Exception:
            # For example, the user's `allow=` raised. That must not crash the node.
            logger.exception("[%s] connecting failed because of a bug in barnacle-trio", peer)
            await trio.lowlevel.checkpoint()

        # If the peer has connected, the callbacks have already run.
        if self._connect_callbacks.get(peer) is callbacks:
            self.run_connect_callbacks(peer)

    def run_connect_callbacks(self, peer: NodeName) -> None:
        """Run the callbacks of `call_when_connected`, after a peer connected or a dial failed."""
        if self._auto_connect == "once" and self.get(peer) is not None:
            self._past_peers[peer] = None

        for callback in self._connect_callbacks.pop(peer, ()):
            try:
                callback()
            except Exception:  # The other callbacks must still run.
                logger.exception(
                    "[%s] a message or call failed because of a bug in barnacle-trio", peer
                )


# The destination of a message: a pid, an alias, or ``(registered name, node)``.
type Dest = Pid | Reference | tuple[str | Atom, str | Atom]


@pickle_by_name
@dataclass(frozen=True, slots=True)
class GlobalName:
    """A destination that addresses a process by its cluster-wide name.

    ``name`` is any term, usually an `Atom`; see `Node.register_name`. The process is looked up
    for each message.
    """

    name: Any


# A destination that may have to be looked up first.
type AnyDest = Dest | GlobalName


def locate(dest: Dest) -> tuple[NodeName, Pid | Atom]:
    """Return a destination's node, and the pid or name on it. An alias raises `TypeError`."""
    if isinstance(dest, Pid):
        return NodeName(dest.node.name), dest
    if isinstance(dest, tuple) and len(dest) == 2:
        name, node = (part.name if isinstance(part, Atom) else part for part in dest)
        return NodeName(node), Atom(name)
    raise TypeError(f"invalid destination {dest!r}: expected a Pid or (registered name, node)")


def locate_any(dest: Dest) -> tuple[NodeName, Pid | Atom | Reference]:
    """Like `locate`, but also accepts an alias."""
    if isinstance(dest, Reference):
        return NodeName(dest.node.name), dest
    return locate(dest)
