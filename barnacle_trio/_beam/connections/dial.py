"""Dials peers. All tasks that need the same peer share a single connection attempt."""

import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Literal

import trio

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.errors import (
    BarnacleError,
    CookieRejected,
    HandshakeRefused,
    PeerUnreachable,
    WrongNode,
    copy_exception,
)
from barnacle_trio._base.names import NodeName, check_host
from barnacle_trio._base.net.dial_progress import DialProgress, DialStep
from barnacle_trio._beam.protocol.frames import is_foreign
from barnacle_trio._core.loop.hooks import ExplainTimeout
from barnacle_trio._core.transport import PeerChange, PeerDown
from .challenges import UNANSWERED_DIGEST_BURST, UNANSWERED_DIGEST_INTERVAL, KeyedRateLimiter
from .connection import Connection
from .handshake import HandshakeChannel, HandshakeNok, HandshakeResult, initiate_handshake
from .network import Network, receive, remote_address, remote_port, send
from .peers import ConnectionManager, Settings
from .tls_stream import handshake_header

logger = logging.getLogger("barnacle_trio.node")

# Seconds to wait for the connection from a peer that is dialling us, before we dial it again.
INBOUND_WAIT_TIMEOUT = 0.2
# Seconds for which an incoming connection from a BEAM node waits for our own attempt to finish.
SIMULTANEOUS_DIAL_TIMEOUT = 5.0
# If another node with our name takes over our connection to a peer twice within this many seconds,
# we stop taking it back.
NAME_CONFLICT_WINDOW = 60.0
# The number of peers for which such takeovers are tracked.
MAX_TRACKED_PEERS = 10_000
# Seconds for a peer to acknowledge our digest, or to close. The peer allows 7 s for the whole
# handshake. If we gave up earlier, it would see this node connect and then disappear.
DIGEST_REPLY_TIMEOUT = 8.0
# A peer that closes after this many seconds may have timed out, rather than rejected the cookie.
SLOW_HANDSHAKE_SECONDS = 5.0
# Seconds to find out whether a peer that closed the connection after our digest is shutting down.
SHUTDOWN_CHECK_TIMEOUT = 1.0
# If a step has hung for this many seconds, it explains a timeout better than an earlier ``nok``.
HUNG_STEP_SECONDS = 1.0
HANDSHAKE_RECEIVE_SIZE = 4096  # bytes

# The outcome of an attempt. ``error`` means, for example, that the other side is not a node.
DialResult = Literal["ok", "unreachable", "refused", "error"]


class InvalidHostError(PeerUnreachable, ValueError):
    """The host part of a peer's name is neither an IP address nor a valid host name."""


def proves_exit(error: Exception) -> bool:
    """Return whether the error of a dial shows that the peer's host is up, but the peer is not.

    That is so if its port or its port mapper's port refuses the connection, if the port mapper does
    not know it, or if another node has its port.
    """
    if not isinstance(error, PeerUnreachable):
        return False
    is_refused = isinstance(error.__cause__, ConnectionRefusedError)
    return is_refused or error._is_unregistered or isinstance(error, WrongNode)


class _PendingDial:
    """The state of an attempt to connect to a peer. The attempt runs in its own task."""

    def __init__(self, name: NodeName, settings: Settings) -> None:
        self.name = name
        self.deadline = trio.current_time() + settings.connect_timeout  # for the callers
        self.callers = 0
        self.cancel_scope = trio.CancelScope()
        self.abandoned = False  # If so, the next caller starts a new attempt.

        self.done = trio.Event()
        self.connected = False  # whether there is a connection, regardless of which node dialled
        self.error: Exception | None = None
        self.last_nok: HandshakeNok | None = None
        self.progress = DialProgress(settings.extra_connect_seconds)
        self.port: int | None = None  # where the latest handshake took place

        # Once the peer has our digest, it may already consider this node connected.
        self.digest_sent = False
        # This event exists while the peer has our name, but has not accepted or refused us yet.
        self.handshake_done: trio.Event | None = None

    def result(self) -> DialResult:
        """Return the outcome of the attempt: ``unreachable`` if all callers abandoned it."""
        if self.connected:
            return "ok"
        if isinstance(self.error, HandshakeRefused):
            return "refused"
        if self.error is None or isinstance(self.error, PeerUnreachable):
            return "unreachable"
        return "error"

    def timeout_error(self, seconds: float) -> PeerUnreachable:
        """Return the error for a caller that has waited for this attempt for ``seconds``."""
        if self.last_nok is None or self.progress.seconds_in_step() >= HUNG_STEP_SECONDS:
            return PeerUnreachable(f"{self.name}: {self.progress.describe_timeout(seconds)}")

        text = f"{self.last_nok}; no connection arrived within {seconds:g} s"
        if self.port is not None:
            text += f", and the handshake on port {self.port} did not finish"
        error = PeerUnreachable(text)
        error.__cause__ = self.last_nok
        return error

    def unblock_inbound(self) -> None:
        """Stop making an incoming connection from the peer wait for this outgoing attempt.

        The incoming connection then proceeds no matter which node has the greater name.

        This is called when our handshake ends, and when the peer sends the status ``alive``. In the
        second case, the peer may notice that its old connection is gone and dial us. A BEAM node
        then forgets our attempt, so waiting for that attempt to end would take 7 s.
        """
        if self.handshake_done is not None:
            self.handshake_done.set()
            self.handshake_done = None


# The attempts that the current task has waited for, while it is in a block of `watch_dial`.
_watched_dials: ContextVar[list[_PendingDial]] = ContextVar("barnacle_trio.watched_dials")


@contextmanager
def watch_dial() -> Iterator[ExplainTimeout]:
    """Yield a function that explains a timeout which has cancelled `Dialler.connect` in the block.

    The caller cannot ask the dialler afterwards, because its cancellation also ends the attempt.
    """
    dials: list[_PendingDial] = []
    token = _watched_dials.set(dials)
    try:
        yield lambda seconds: dials[-1].timeout_error(seconds) if dials else None
    finally:
        _watched_dials.reset(token)


class Dialler:
    """Establishes the outgoing connections of a node.

    ``check_dial`` is awaited before a peer is dialled, and raises `PeerUnreachable` to forbid it.
    """

    def __init__(
        self,
        manager: ConnectionManager,
        network: Network,
        *,
        check_dial: Callable[[NodeName], Awaitable[None]],
    ) -> None:
        self._manager = manager
        self._peers = manager.peers
        self._phase = manager.phase
        self._network = network
        self._check_dial = check_dial
        self._connect_timeout = manager.settings.connect_timeout
        self._nursery = manager.nursery
        self._context = copy_context()  # A connection outlives the request that caused its dial.

        # The names, not yet authenticated, of the peers whose connections are being accepted.
        self.inbound: list[NodeName] = []
        self.results: Counter[DialResult] = Counter()
        # This is called with the error of each failed dial, whoever has asked for it.
        self.on_failure: Callable[[NodeName, Exception], None] = lambda _name, _error: None

        self._dials: dict[NodeName, _PendingDial] = {}
        self._delays_refusals = False
        # Counts, per address, the digests that we sent without getting a valid digest back.
        self._unanswered_digests = KeyedRateLimiter(
            UNANSWERED_DIGEST_BURST, UNANSWERED_DIGEST_INTERVAL, trio.current_time
        )
        self._lost_at: BoundedDict[NodeName, float] = BoundedDict(MAX_TRACKED_PEERS)
        self._replaced_at: BoundedDict[NodeName, float] = BoundedDict(MAX_TRACKED_PEERS)

        self._peers.subscribe(self._on_peer_change)

    async def connect(self, name: NodeName) -> None:
        """Connect to a peer, or join the attempt in progress. Raises as `Node.connect` does.

        The attempt is cancelled when its last caller is cancelled, unless the peer already has our
        digest and so may consider this node connected.
        """
        try:
            if not self._manager.settings.allowed(name):
                raise HandshakeRefused(f"{name} is rejected by allow=")
            if name not in self._peers:
                check_host(name, InvalidHostError)
        except BarnacleError as error:
            self.on_failure(name, error)
            raise
        if name not in self._peers:
            await self._check_dial(name)

        while name not in self._peers:
            if self._phase.is_draining or self._nursery.cancel_scope.cancel_called:
                if self._delays_refusals:
                    await self._phase.wait_closed()
                raise _shutdown_error(name)

            dial = self._dials.get(name) or self._start_dial(name)
            _watched_dials.get([]).append(dial)
            await self._wait_for_dial(dial)
            if dial.error is not None:
                raise copy_exception(dial.error)
            if dial.connected:
                return
            if not dial.done.is_set():
                raise dial.timeout_error(self._connect_timeout)

        await trio.lowlevel.checkpoint()

    async def try_port(self, name: NodeName) -> None:
        """Open a stream to a peer and close it again, so that `on_failure` hears of a refusal."""
        try:
            check_host(name, InvalidHostError)
            with trio.move_on_after(self._connect_timeout):
                stream, _location = await self._network.dial(name)
                await trio.aclose_forcefully(stream)
        except BarnacleError as error:
            self.on_failure(name, error)

    async def abandon(self, name: NodeName) -> None:
        """Cancel the attempt to dial a peer, if it is still running but no task waits for it."""
        await trio.lowlevel.checkpoint()
        dial = self._dials.get(name)
        if dial is not None and not dial.callers:
            dial.abandoned = True
            dial.cancel_scope.cancel("the peer is being disconnected")
            await dial.done.wait()

    def cancel_dials(self) -> None:
        """Cancel the connection attempts in progress. A draining node starts no new ones."""
        for dial in self._dials.values():
            dial.cancel_scope.cancel("the node is leaving")

    def delay_refusals(self) -> None:
        """Make `connect` raise the error of a draining node only once that node is closed."""
        self._delays_refusals = True

    def is_handshaking(self, name: NodeName) -> bool:
        """Return whether we are dialling the peer and have already sent it our name."""
        dial = self._dials.get(name)
        return dial is not None and dial.handshake_done is not None

    def is_accepted(self, name: NodeName) -> bool:
        """Return whether the peer's host has accepted a dial that still waits for an answer."""
        dial = self._dials.get(name)
        return dial is not None and dial.progress.is_accepted

    def explain_wait(self, name: NodeName) -> PeerUnreachable | None:
        """Return an error that says what the attempt in progress waits for, if there is one."""
        dial = self._dials.get(name)
        if dial is None:
            return None
        return dial.timeout_error(round(trio.current_time() - dial.progress.started_at, 1))

    async def resolve_simultaneous_dial(self, name: NodeName, *, is_beam: bool) -> None:
        """Finish or cancel our attempt to dial a peer that is dialling us at the same time.

        Call this before confirming the peer's incoming connection. If the peer has our cookie
        digest, it may already be using our connection, so this waits for our handshake to end.
        Otherwise our attempt is cancelled. A BEAM node, however, abandons its own attempt when it
        receives our name, so our attempt first gets `SIMULTANEOUS_DIAL_TIMEOUT` seconds to finish.
        """
        dial = self._dials.get(name)
        await trio.lowlevel.checkpoint()
        if dial is None or dial.handshake_done is None:
            return

        handshake_done = dial.handshake_done
        if is_beam:
            with trio.move_on_after(SIMULTANEOUS_DIAL_TIMEOUT):
                await handshake_done.wait()

        if dial.digest_sent:
            await handshake_done.wait()
        elif not handshake_done.is_set():
            dial.cancel_scope.cancel("the peer's connection takes precedence")

    def _start_dial(self, name: NodeName) -> _PendingDial:
        dial = _PendingDial(name, self._manager.settings)
        run = partial(self._dial_and_run, name, dial)
        self._context.copy().run(self._nursery.start_soon, run, name=f"connection to {name}")
        self._dials[name] = dial
        return dial

    async def _wait_for_dial(self, dial: _PendingDial) -> None:
        dial.callers += 1
        # An attempt that has outlived its deadline is only waiting for the reply to our digest. A
        # caller that joins the attempt at this stage waits for that reply too.
        is_late = trio.current_time() >= dial.deadline
        deadline = dial.cancel_scope.deadline if is_late else dial.deadline
        try:
            with trio.CancelScope(deadline=deadline):
                await dial.done.wait()
        finally:
            dial.callers -= 1
            if not dial.callers and not dial.digest_sent and not dial.done.is_set():
                dial.abandoned = True
                dial.cancel_scope.cancel("no task is waiting for the connection any more")
                # Wait until the socket is closed, which does not block.
                with trio.CancelScope(shield=True):
                    await dial.done.wait()

    @trio.lowlevel.enable_ki_protection  # Ctrl-C must not end the node before its goodbye.
    async def _dial_and_run(self, name: NodeName, dial: _PendingDial) -> None:
        """Dial the peer, report the outcome to the callers, and run the new connection."""
        established: tuple[Connection, bytes] | None = None
        try:
            with dial.progress.recording():
                established = await self._dial(name, dial)
        except Exception as error:
            dial.error = error
        finally:
            if not dial.connected:
                # The cached port may be stale, so look it up again next time.
                self._network.forget(name)
            del self._dials[name]
            self.results[dial.result()] += 1
            dial.done.set()

        if dial.error is not None:
            self.on_failure(name, dial.error)
        if established is not None:
            connection, leftover = established
            await self._manager.run(connection, leftover)

    async def _dial(self, name: NodeName, dial: _PendingDial) -> tuple[Connection, bytes] | None:
        """Dial the peer, retrying if needed, until the attempt succeeds, fails or times out.

        Returns the new connection and any data received after the handshake. Returns None if the
        peer connected to us first, or if no task is waiting for the connection any more.
        """
        port_was_refreshed = False
        while dial.callers and not dial.abandoned:
            if name in self._peers:
                dial.connected = True
                return None
            if self._phase.is_draining:
                raise _shutdown_error(name)

            with trio.CancelScope(deadline=dial.deadline) as dial.cancel_scope:
                try:
                    established = await self._dial_once(name, dial)
                except HandshakeNok as nok:
                    dial.last_nok = nok
                    await self._wait_for_inbound(name)
                except WrongNode:
                    self._lost_at.pop(name, None)  # The loss was not a takeover: the peer is gone.
                    if port_was_refreshed:
                        raise
                    # The cached port may belong to another node now.
                    port_was_refreshed = True
                    self._network.forget(name)
                    await trio.lowlevel.checkpoint()
                else:
                    dial.connected = True
                    return established

            if trio.current_time() >= dial.deadline and name not in self._peers:
                raise dial.timeout_error(self._connect_timeout)
        return None

    async def _wait_for_inbound(self, name: NodeName) -> None:
        """Wait briefly for the connection from a peer that is dialling us."""
        with trio.move_on_after(INBOUND_WAIT_TIMEOUT):
            await trio.lowlevel.checkpoint()
            while name not in self._peers:
                await self._peers.wait_change(name)

    async def _dial_once(
        self, name: NodeName, dial: _PendingDial
    ) -> tuple[Connection, bytes] | None:
        stream, location = await self._network.dial(name)
        dial.port = remote_port(stream)
        dial.progress.begin(partial(_handshake_step, dial.port))
        channel = make_handshake_channel(stream)
        connection = None
        started_at = trio.current_time()
        try:
            if name in self.inbound:
                await self._wait_for_inbound(name)
                if name in self._peers:
                    return None

            dial.handshake_done = trio.Event()
            result, may_be_simultaneous = await self._handshake(stream, channel, name, dial)
            connection = self._manager.add_connection(
                stream, result, dialled=True, may_be_simultaneous=may_be_simultaneous
            )
            return None if connection is None else (connection, result.leftover)
        except HandshakeRefused as error:
            if error.location is None:
                error.location = location
            if isinstance(error, CookieRejected):
                elapsed = trio.current_time() - started_at
                if elapsed >= SLOW_HANDSHAKE_SECONDS:
                    raise PeerUnreachable(
                        f"{name}: the handshake failed after {elapsed:.1f} s: "
                        "it was too slow, or the cookies differ"
                    ) from None
                if _may_be_shutdown(error, channel) and await self._has_left(name, location):  # noqa: ASYNC120 - cancellation takes precedence
                    raise PeerUnreachable(f"{name} shut down during the handshake") from None
                error.args = (f"{error}{self._manager.settings.cookies.hint(name)}",)
            raise
        finally:
            dial.unblock_inbound()
            if connection is None:
                await trio.aclose_forcefully(stream)

    async def _has_left(self, name: NodeName, location: Hashable) -> bool:
        """Return whether a peer has stopped accepting connections at ``location``."""
        with trio.move_on_after(SHUTDOWN_CHECK_TIMEOUT):
            try:
                stream, current_location = await self._network.dial(name)
            except BarnacleError:
                return True
            await trio.aclose_forcefully(stream)
            return current_location != location
        return False

    async def _handshake(
        self, stream: trio.abc.Stream, channel: HandshakeChannel, name: NodeName, dial: _PendingDial
    ) -> tuple[HandshakeResult, bool]:
        """Return the result of the handshake, and whether the peer may be dialling us too."""
        address = remote_address(stream)
        may_be_simultaneous = True

        def may_replace() -> bool:
            nonlocal may_be_simultaneous
            may_be_simultaneous = False
            dial.unblock_inbound()
            return self._may_replace_connection(name)

        def before_digest() -> None:
            if not self._unanswered_digests.allows(address):
                raise PeerUnreachable(
                    f"{name}: {address} has failed to authenticate too often, "
                    "so dialling it is paused briefly"
                )
            dial.digest_sent = True
            reply_deadline = trio.current_time() + DIGEST_REPLY_TIMEOUT
            dial.cancel_scope.deadline = max(dial.cancel_scope.deadline, reply_deadline)

        try:
            result = await initiate_handshake(
                channel,
                self._manager.identity,
                name,
                self._manager.settings.cookies.for_peer(name),
                self._manager.challenges,
                may_replace=may_replace,
                before_digest=before_digest,
            )
            dial.digest_sent = False
            return result, may_be_simultaneous
        except trio.BrokenResourceError:
            raise channel.eof_error() from None
        finally:
            if dial.digest_sent and name not in self._peers:
                self._unanswered_digests.charge(address)
            dial.digest_sent = False

    def _may_replace_connection(self, name: NodeName) -> bool:
        """Return whether to replace the peer's existing connection to a node with our name.

        Usually it is a stale connection of ours. But if the peer has just closed our connection,
        another node with our name has taken it over. The second time that this happens within
        `NAME_CONFLICT_WINDOW`, we give up, or the two nodes would replace each other forever.
        """
        now = trio.current_time()
        if now - self._lost_at.get(name, -math.inf) > NAME_CONFLICT_WINDOW:
            return True

        last_replaced_at = self._replaced_at.get(name, -math.inf)
        self._replaced_at[name] = now
        return now - last_replaced_at > NAME_CONFLICT_WINDOW

    def _on_peer_change(self, change: PeerChange) -> None:
        name = change.node
        if isinstance(change, PeerDown):
            if change.reason == "lost":
                self._lost_at[name] = trio.current_time()
            else:
                self._lost_at.pop(name, None)
        elif name in self._dials:
            self._dials[name].cancel_scope.cancel("the peer is connected already")


def make_handshake_channel(stream: trio.abc.Stream) -> HandshakeChannel:
    return HandshakeChannel(
        partial(receive, stream, HANDSHAKE_RECEIVE_SIZE),
        partial(send, stream),
        handshake_header(stream),
    )


def _handshake_step(port: int | None) -> DialStep:
    place = "" if port is None else f" on port {port}"
    return DialStep(
        f"waiting for the handshake{place}",
        "the connection was accepted, so check whether the node is frozen or overloaded, "
        "or whether another program has its port",
        is_accepted=True,
    )


def _may_be_shutdown(error: CookieRejected, channel: HandshakeChannel) -> bool:
    """Return whether the peer closed silently, as both a wrong cookie and a shutdown make it do."""
    # A C or Java node is not checked, because its program may treat an unused connection as fatal.
    peer = channel.peer
    return error is channel.eof_error() and peer is not None and not is_foreign(peer.flags)


def _shutdown_error(name: NodeName) -> PeerUnreachable:
    return PeerUnreachable(f"cannot connect to {name}: this node is shutting down")
