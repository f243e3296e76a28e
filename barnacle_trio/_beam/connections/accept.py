"""Accepts incoming connections, and limits the number and duration of their handshakes."""

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Literal

import trio

from barnacle_trio._base.errors import BarnacleError, CookieRejected, PeerUnreachable
from barnacle_trio._base.logs import RateLimitedLogger
from barnacle_trio._base.names import NodeName, random_basename
from barnacle_trio._beam.protocol.frames import is_beam
from .challenges import GuessLimiter
from .connection import Connection
from .dial import Dialler, make_handshake_channel
from .handshake import HandshakeChannel, Identity, Status, accept_handshake, read_claim
from .network import remote_address
from .peers import ConnectionManager
from .tls_stream import TlsStream

logger = logging.getLogger("barnacle_trio.node")

# Seconds for a whole handshake, even if data keeps arriving. This is OTP's ``net_setuptime``.
# As in OTP, it grows with the timeout for dials, because a slow link is slow for both.
HANDSHAKE_TIMEOUT = 7.0
# When this many handshakes are in progress, a new one cancels the oldest.
MAX_PENDING_HANDSHAKES = 128


class HandshakeServer:
    """Performs the distribution handshake on incoming connections."""

    def __init__(self, manager: ConnectionManager, dialler: Dialler) -> None:
        self._manager = manager
        self._peers = manager.peers
        self._dialler = dialler
        self.pending_handshakes: dict[trio.CancelScope, None] = {}  # an ordered set, oldest first
        self._refusing = False
        self._free_names: list[str] = []
        self._guess_limiter = GuessLimiter(trio.current_time)
        self._log = RateLimitedLogger(logger)

    @property
    def _handshake_timeout(self) -> float:
        return HANDSHAKE_TIMEOUT + self._manager.settings.extra_connect_seconds

    def refuse(self) -> None:
        """Cancel the handshakes in progress, and refuse all new connections."""
        self._refusing = True
        for scope in self.pending_handshakes:
            scope.cancel("the node is leaving")

    async def accept(self, stream: trio.abc.Stream) -> None:
        """Perform the handshake, and then run the connection until it ends.

        Nothing that the peer does makes this method raise an exception.
        """
        with self._lease_dynamic_name() as allocate_name:
            await self._accept(stream, allocate_name)

    @contextmanager
    def _lease_dynamic_name(self) -> Iterator[Callable[[], str]]:
        """Yield a function that allocates a node name for a peer that requests a dynamic name.

        When the ``with`` block ends, the name becomes available to other peers. Names are reused
        because BEAM nodes never forget a node name.
        """
        leased: list[str] = []

        def allocate_name() -> str:
            name = self._free_names.pop() if self._free_names else random_basename()
            leased.append(name)
            return name

        try:
            yield allocate_name
        finally:
            self._free_names += leased

    async def _accept(self, stream: trio.abc.Stream, allocate_name: Callable[[], str]) -> None:
        established: tuple[Connection, bytes] | None = None
        channel = make_handshake_channel(stream)
        try:
            with self._handshake_slot() as scope:
                established = await self._handshake(stream, channel, scope, allocate_name)

            # Nomad's TCP check connects and stays silent, so such a timeout is not worth a warning.
            # A stalled TLS handshake looks the same here, but the dialling node reports it.
            is_silent = channel.peer is None and not channel.buffer
            if is_silent and trio.current_time() >= scope.deadline:
                logger.debug("a connection sent no handshake")
            elif scope.cancelled_caught and not self._refusing:
                self._log.warning("a handshake was aborted: it timed out, or too many were pending")
        except PeerUnreachable as error:
            logger.debug("a handshake was not completed: %s", error)
        except BarnacleError as error:
            self._log.warning("a connection was refused: %s", error)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            logger.debug("a connection was lost during the handshake")
        except Exception:
            logger.exception("a handshake failed because of a bug in barnacle-trio")
        finally:
            if established is None:
                await trio.aclose_forcefully(stream)

        if established is not None:
            connection, leftover = established
            await self._manager.run(connection, leftover)

    @contextmanager
    def _handshake_slot(self) -> Iterator[trio.CancelScope]:
        """Register a pending handshake, and yield its cancel scope.

        The scope is cancelled if the handshake times out, if it is the oldest of too many pending
        handshakes, or if this node is leaving.
        """
        while len(self.pending_handshakes) >= MAX_PENDING_HANDSHAKES:
            oldest = next(iter(self.pending_handshakes))
            del self.pending_handshakes[oldest]
            oldest.cancel("too many handshakes are pending, and this one is the oldest")

        with trio.move_on_after(self._handshake_timeout) as scope:
            self.pending_handshakes[scope] = None
            if self._refusing:
                scope.cancel("the node is leaving")
            try:
                yield scope
            finally:
                self.pending_handshakes.pop(scope, None)

    async def _handshake(
        self,
        stream: trio.abc.Stream,
        channel: HandshakeChannel,
        scope: trio.CancelScope,
        allocate_name: Callable[[], str],
    ) -> tuple[Connection, bytes] | None:
        """Perform the handshake on an incoming stream.

        Returns the new connection and any data received after the handshake, or None if the
        connection is refused.
        """
        address = remote_address(stream)
        claim = await read_claim(channel, allocate_name)
        name = claim.peer.name
        if not self._guess_limiter.allows_attempt(address, name):
            self._log.warning(
                "%s at %s is temporarily rejected: too many wrong cookies", name, address
            )
            return None

        may_be_simultaneous = name not in self._peers
        status = self._choose_status(stream, name)
        if status == "nok" or status == "not_allowed":
            await channel.write(b"s" + status.encode("ascii"))
            return None

        async def confirm(peer: Identity) -> bool:
            if not may_be_simultaneous:
                return True
            await self._resolve_own_dial(peer, scope)
            return peer.name not in self._peers

        self._dialler.inbound.append(name)
        try:
            cookie = self._manager.settings.cookies.for_peer(name)
            result = await accept_handshake(
                channel,
                self._manager.identity,
                claim,
                status,
                cookie,
                self._manager.challenges,
                confirm=confirm,
            )
            if result is None:
                return None

            self._guess_limiter.record_success(address, name)
            connection = self._manager.add_connection(
                stream, result, dialled=False, may_be_simultaneous=may_be_simultaneous
            )
            return None if connection is None else (connection, result.leftover)
        except CookieRejected:
            self._guess_limiter.record_failure(address, name)
            raise
        finally:
            self._dialler.inbound.remove(name)

    def _choose_status(
        self, stream: trio.abc.Stream, name: NodeName
    ) -> Status | Literal["nok", "not_allowed"]:
        """Return the handshake status to send to a peer that claims to be ``name``."""
        own_name = self._manager.identity.name
        if name == own_name:
            return "nok"

        rejection = None
        if not self._manager.settings.allowed(name):
            rejection = "its name is rejected by allow="
        elif isinstance(stream, TlsStream):
            rejection = stream.peer_name_problem(name)
        if rejection is not None:
            self._log.warning("%s may not connect: %s", name, rejection)
            return "not_allowed"

        if name in self._peers:
            return "alive"
        if self._dialler.is_handshaking(name):
            # Both nodes are dialling. The node with the greater name continues its attempt.
            return "ok_simultaneous" if name > own_name else "nok"
        return "ok"

    async def _resolve_own_dial(self, peer: Identity, scope: trio.CancelScope) -> None:
        """Finish or cancel our own dial to the peer, if one began during the incoming handshake.

        If two nodes dial each other, the node with the greater name continues its attempt. The
        peer may learn of our attempt only after we have accepted its connection, and may then close
        that connection at any time. So our attempt must be resolved before we confirm the peer's.
        """
        if self._manager.identity.name > peer.name:
            # Our attempt has its own timeout, so suspend the timeout of this handshake.
            deadline = max(scope.deadline, trio.current_time() + self._handshake_timeout)
            scope.deadline = math.inf
            await self._dialler.resolve_simultaneous_dial(peer.name, is_beam=is_beam(peer.flags))
            scope.deadline = deadline
        else:
            await trio.lowlevel.checkpoint()
