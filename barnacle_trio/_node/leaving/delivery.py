"""Delivers the program's last messages before the node closes its connections.

Only the messages that `Writer` tracks count: those of `Node.send` and of the methods that are built
on it, and the replies of gen_servers. Nobody would notice if the former were lost, whereas a caller
always gets a result or an error.

A message is delivered when the peer's host has acknowledged it. It is not enough that our own
kernel has it, because a closed socket discards its data as soon as the peer sends anything.

In two cases, the peer must also have read it, which it shows by answering a probe or by closing:

- It is a BEAM node. If the node was busy, its first write fails, and it then discards what its host
  has received. A node of this library keeps reading instead.
- This system does not report acknowledgements, as only Linux does, and there is more data than TCP
  transmits immediately. A short message must not make a script wait for a busy peer.

A node that has read a message may still drop it, and then sends a notice; see `DropNotices`.
"""

import logging
from collections.abc import Awaitable, Callable

import trio

from barnacle_trio._base.background import unwrap_exit
from barnacle_trio._base.errors import PeerUnreachable
from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.names import NodeName
from barnacle_trio._beam.connections.connection import INITIAL_WINDOW_BYTES, Connection
from barnacle_trio._beam.connections.peers import LINGER_TIMEOUT, ConnectionManager
from .round_trips import RoundTrips, cancel_after

logger = logging.getLogger("barnacle_trio.node")

# Seconds for which a peer may accept no data before its messages count as lost.
STALL_TIMEOUT = 10.0
# Seconds between two checks of a socket, since the kernel has no event for an acknowledgement.
POLL_INTERVAL = 0.02
# A script that blocks its event loop can send to a peer that has ended meanwhile. The node notices
# that while the script leaves its inner blocks, for which it gets this many seconds.
UNWINDING_SECONDS = 1.0


class Delivery:
    """The last messages of a node. Both a drain and the end of the node's block wait for them."""

    def __init__(self, manager: ConnectionManager, round_trips: RoundTrips) -> None:
        self._manager = manager
        self._round_trips = round_trips
        self._is_drain = False
        self._connections: list[Connection] = []
        self._just_lost: set[NodeName] = set()
        self._unconfirmed: set[Connection] = set()  # peers that must show that they have read all
        self._unread: set[Connection] = set()  # those that have failed to do so in time

    def start(self, *, is_drain: bool = False) -> None:
        """Declare the messages so far to be the last ones. Later calls do nothing.

        Later messages are still sent, but a task that keeps sending cannot delay the exit. The
        messages of a connection that ended earlier do not count: that loss must not fail a service
        that stops a week later, or that drains just after its peer, as when a whole cluster stops.
        """
        if self._manager.phase.is_delivering:
            return
        self._manager.phase.is_delivering = True
        self._is_drain = is_drain

        if not is_drain:
            since = trio.current_time() - UNWINDING_SECONDS
            self._just_lost = {name for name, at in self._manager.late_sends.items() if at > since}
        self._connections = [*self._manager.peers]
        for connection in self._connections:
            connection.writer.is_tracking = False
            is_beam = connection.capabilities.is_beam
            if (is_beam and connection.has_unconfirmed_messages) or _may_be_unsent(connection):
                self._unconfirmed.add(connection)

    async def finish(self) -> None:
        """Deliver the last messages, and say goodbye. If cancelled, this acts like `abort`.

        Raises:
          PeerUnreachable: some of the messages may be lost. Or, unless the node has drained, a
            message was dropped at any time. A service must not fail at its stop for an old drop.
        """
        try:
            await self.wait()
            if not self._is_drain:
                await self._wait_for_notices()
        except BaseException:
            await self.abort()  # noqa: ASYNC102 - the goodbye is shielded
            raise

        await self._manager.say_goodbye(self.wait_until_read)
        if problem := self._describe_loss():
            raise PeerUnreachable(
                f"{problem}: check that the peer is running and reachable. If this node has "
                "drained, also allow a longer grace period"
            )
        if not self._is_drain and (drop := self._manager.peers.drops.first_drop):
            raise PeerUnreachable(drop)

    async def abort(self) -> None:
        """Say goodbye without waiting for the last messages, and log a warning if any are lost."""
        await self._manager.say_goodbye()
        if problem := self._describe_loss():
            logger.warning("%s: only a block that ends normally waits for them", problem)

    async def wait(self) -> None:
        """Wait until each peer has its last messages, has disconnected, or has stalled."""
        await _run_for_each(self._deliver, [*filter(_is_pending, self._connections)])

    async def disconnect(self, connection: Connection) -> None:
        """Deliver the last messages of one connection, and close it, even if cancelled."""
        connection.writer.is_tracking = False
        may_be_unsent = _may_be_unsent(connection) and not connection.capabilities.is_foreign
        try:
            with unwrap_exit("the node"):
                if _is_pending(connection):
                    await self._deliver(connection)
                if may_be_unsent and _is_written(connection):
                    may_be_unsent = not await self._ask_for_receipt(connection)
        finally:
            connection.close("closed_by_us")
            if self._failed(connection) or (may_be_unsent and not _is_leaving(connection)):
                logger.warning("%s, because of a disconnect", _may_be_lost({connection.peer.name}))

    async def wait_until_read(self, connections: list[Connection]) -> None:
        """Wait for peers to close their side after the goodbye, which shows that they have read it.

        This takes at most `STALL_TIMEOUT`. It does not wait for a peer that was given up on.
        """
        unread = self._unconfirmed.intersection(connections) - self._unread
        try:
            with trio.move_on_after(STALL_TIMEOUT):  # noqa: ASYNC912 - may be empty
                for connection in unread:
                    if not _is_pending(connection):
                        await connection.closed.wait()
        finally:
            self._unread |= {connection for connection in unread if connection.reason is None}

    async def _wait_for_notices(self) -> None:
        """Let Python peers read the last messages, and report those that they drop."""
        connections = [
            connection
            for connection in filter(_is_written, self._connections)
            if connection.capabilities.runs_library and connection.has_unconfirmed_messages
        ]
        await _run_for_each(self._confirm, connections)

    async def _confirm(self, connection: Connection) -> None:
        if await self._ask_for_receipt(connection):
            self._unconfirmed.discard(connection)
        elif connection in self._unconfirmed:
            self._unread.add(connection)

    async def _ask_for_receipt(self, connection: Connection) -> bool:
        """Probe a peer, and return whether it has replied in time, and so has read everything."""
        # Only a burst of messages is worth a long wait for a busy peer. But the probe would also
        # wait behind the data of an abandoned call, which nobody needs any more.
        is_behind_call = connection.waiting_bytes > INITIAL_WINDOW_BYTES
        if _may_be_unsent(connection) or (connection.has_unconfirmed_burst and not is_behind_call):
            return await self._round_trips.make(connection, STALL_TIMEOUT, is_brief=False)
        return await self._round_trips.make(connection, LINGER_TIMEOUT)

    def _describe_loss(self) -> str | None:
        """Say which peers may have missed messages, if any. The connections must be closed."""
        failed = {connection.peer.name for connection in filter(self._failed, self._connections)}
        failed |= self._just_lost
        return _may_be_lost(failed) if failed else None

    def _failed(self, connection: Connection) -> bool:
        if _is_leaving(connection):
            return False
        if connection.reason == "silent" and connection in self._unconfirmed:
            return True
        return connection.has_lost_messages or connection in self._unread

    async def _deliver(self, connection: Connection) -> None:
        # Polling is enough for a right result. The two tasks make the usual cases fast, and let
        # them work with a mock clock that stands still.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._cancel_when_confirmed, connection, nursery.cancel_scope)
            nursery.start_soon(cancel_after, connection.closed.wait, nursery.cancel_scope)
            await _poll(connection)
            nursery.cancel_scope.cancel()

    async def _cancel_when_confirmed(self, connection: Connection, scope: trio.CancelScope) -> None:
        await connection.writer.flush()
        if _is_pending(connection):
            # A host delays its acknowledgement by 40 ms or more, unless it has a reply to send.
            await self._manager.ping(connection)
        if not _is_pending(connection):
            scope.cancel()


def _may_be_lost(peers: set[NodeName]) -> str:
    return f"the last messages to {shorten(', '.join(sorted(peers)), 200)} may be lost"


async def _run_for_each(
    function: Callable[[Connection], Awaitable[None]], connections: list[Connection]
) -> None:
    if connections:
        with unwrap_exit("the node"):
            async with trio.open_nursery() as nursery:
                for connection in connections:
                    nursery.start_soon(function, connection)


async def _poll(connection: Connection) -> None:
    """Wait until the connection has no pending messages, or has stopped making progress."""
    delivered_bytes = connection.writer.delivered_bytes()
    deadline = trio.current_time() + STALL_TIMEOUT
    while True:
        await trio.sleep(POLL_INTERVAL)
        if not _is_pending(connection):
            return

        if (latest := connection.writer.delivered_bytes()) > delivered_bytes:
            delivered_bytes = latest
            deadline = trio.current_time() + STALL_TIMEOUT
            # On a slow link, probes wait behind the messages, so the peer would seem silent.
            connection.detector.record_read(0)
        elif trio.current_time() >= deadline:
            return


def _is_pending(connection: Connection) -> bool:
    return connection.reason is None and connection.writer.has_undelivered()


def _is_written(connection: Connection) -> bool:
    """Return whether the connection is open, and no message is known to be on its way."""
    return connection.reason is None and not connection.writer.has_undelivered()


def _may_be_unsent(connection: Connection) -> bool:
    """Return whether this host may hold messages that `Writer.has_undelivered` cannot see."""
    return connection.has_unconfirmed_burst and not connection.reports_acknowledgements


def _is_leaving(connection: Connection) -> bool:
    """Return whether the peer has chosen to receive no more."""
    return connection.peer_has_left or connection.peer_is_draining
