"""Fast paths for sending messages, and for calls to gen_servers and their replies."""

from typing import Any, NamedTuple, override

import trio

from barnacle_trio._beam.connections.connection import Connection
from barnacle_trio._beam.processes.messaging import SEND_BATCH_SIZE, GenCall, Messaging
from barnacle_trio._beam.processes.signals import Dest, locate_any
from barnacle_trio._beam.protocol import control
from barnacle_trio._beam.protocol.control import ALIAS, GEN_CALL
from barnacle_trio._beam.protocol.frames import Flag, supports_aliases
from barnacle_trio.etf import Pid, Reference
from barnacle_trio.etf._speed import write_frame
from .wire import (
    ALIAS_SEND_PREFIX,
    ALTACT_ALIAS_SEND_PREFIX,
    DEMONITOR_PREFIX,
    LIST_OF_1,
    MONITOR_PREFIX,
    TUPLE_OF_2,
    TUPLE_OF_3,
)

# Cache sizes. A full cache is cleared.
MAX_ROUTES = 10_000
_MAX_PREFIXES_PER_ROUTE = 16

# The number of term elements that wrap the request in a call. They count towards the limits.
_CALL_ENVELOPE_ELEMENTS = 6
# The encoded size of a local reference without its node name: tag, word count, creation, 3 words.
_REFERENCE_FIXED_BYTES = 1 + 2 + 4 + 3 * 4

_ALTACT_SIG_FLAG = int(Flag.ALTACT_SIG)


class CallPrefixes(NamedTuple):
    """The constant leading bytes of the three frames that the caller of a gen_server sends.

    Each prefix ends where the call's unique reference must be appended.
    """

    monitor: bytes
    demonitor: bytes
    request: bytes


class Route:
    """A validated destination, with the encoded prefixes of the frames that are sent to it.

    The encoding depends on the connection's distribution flags, so prefixes are cached by flags.
    """

    __slots__ = ("_call_prefixes", "_sender", "dest", "peer", "prefixes")

    def __init__(self, sender: Pid, dest: Dest) -> None:
        self.peer, self.dest = locate_any(dest)
        self._sender = sender
        self.prefixes: dict[int, bytes] = {}
        self._call_prefixes: dict[int, CallPrefixes | None] = {}

    def prefix(self, flags: int) -> bytes:
        """Return the bytes that precede a message's payload, for the given distribution flags."""
        prefix = self.prefixes.get(flags)
        if prefix is None:
            if len(self.prefixes) >= _MAX_PREFIXES_PER_ROUTE:
                self.prefixes.clear()
            message = control.message_to(self.dest, self._sender, None)
            prefix = control.encode_head(message, flags)
            self.prefixes[flags] = prefix
        return prefix

    def call_prefixes(self, connection: Connection) -> CallPrefixes | None:
        """Return the frame prefixes for a gen_server call, or None if the fast path is unusable."""
        flags = connection.capabilities.agreed_bits
        if flags not in self._call_prefixes:
            if len(self._call_prefixes) >= _MAX_PREFIXES_PER_ROUTE:
                self._call_prefixes.clear()
            is_supported = (
                connection.capabilities.uses_dist_header
                and not connection.capabilities.is_c_or_java
                and supports_aliases(connection.capabilities.agreed)
            )
            self._call_prefixes[flags] = self._build_call_prefixes(flags) if is_supported else None
        return self._call_prefixes[flags]

    def _build_call_prefixes(self, flags: int) -> CallPrefixes | None:
        if type(self.dest) is Reference:
            return None  # An alias cannot be monitored.

        # The message is {'$gen_call', {Caller, [alias|Reference]}, Request}.
        caller = TUPLE_OF_2 + self._sender.wire + LIST_OF_1 + ALIAS.wire
        return CallPrefixes(
            monitor=self._monitor_frame_start(MONITOR_PREFIX),
            demonitor=self._monitor_frame_start(DEMONITOR_PREFIX),
            request=self.prefix(flags) + TUPLE_OF_3 + GEN_CALL.wire + caller,
        )

    def _monitor_frame_start(self, prefix: bytes) -> bytes:
        """Return all bytes of a monitor or demonitor frame except the reference at its end.

        The frame's length field already counts the reference, which the caller must append.
        """
        body = prefix + self._sender.wire + self.dest.wire
        reference_bytes = len(self._sender.node.wire) + _REFERENCE_FIXED_BYTES
        return (len(body) + reference_bytes).to_bytes(4) + body


class FastGenCall(GenCall):
    """A pending gen_server call whose frames were built from the prefixes of a `Route`."""

    __slots__ = ("connection", "prefixes")

    def __init__(
        self, ref: bytes, route: Route, connection: Connection, prefixes: CallPrefixes
    ) -> None:
        super().__init__(ref, route.peer, route.dest)  # type: ignore[arg-type]  # never an alias
        self.connection = connection
        self.prefixes = prefixes


class FastMessaging(Messaging):
    """Sends messages and calls by appending the encoded payload to a cached frame prefix."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._routes: dict[object, Route] = {}

    def _route(self, dest: Dest) -> Route:
        # The encoded form of a pid is an equivalent key, and Python caches its hash.
        key = dest.wire if type(dest) is Pid else dest
        try:
            route = self._routes.get(key)
        except TypeError:
            route = None  # An unhashable destination is invalid. `Route` raises the error.

        if route is None:
            route = Route(self._pid, dest)
            if type(dest) is not Reference:  # An alias is usually used only once.
                if len(self._routes) >= MAX_ROUTES:
                    self._routes.clear()
                self._routes[key] = route
        return route

    @override
    async def send(self, dest: Dest, term: Any, is_tracked: bool = True) -> None:
        self._sent += 1
        if self._sent % SEND_BATCH_SIZE:
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            await trio.lowlevel.checkpoint()

        if not self._try_send(dest, term, is_tracked):
            await super().send(dest, term, is_tracked)

    @override
    def send_nowait(
        self, dest: Dest, term: Any, is_tracked: bool = True, *, more: bool = False
    ) -> None:
        if not self._try_send(dest, term, is_tracked, more):
            super().send_nowait(dest, term, is_tracked)

    def _try_send(self, dest: Dest, term: Any, is_tracked: bool, more: bool = False) -> bool:
        """Try to send a message with a cached frame prefix. Return False if nothing was sent."""
        try:  # A cache hit saves the call.
            route = self._routes.get(dest.wire if type(dest) is Pid else dest) or self._route(dest)
        except TypeError:
            route = self._route(dest)  # It explains why the destination is invalid.

        connection = self._signals.get(route.peer)
        if connection is None:
            return False

        flags = connection.capabilities.agreed_bits
        prefix = route.prefixes.get(flags) or route.prefix(flags)  # A cache hit saves the call.
        frame = write_frame(prefix, term, self._limits)
        if frame is None:
            return False

        if more:
            is_sent = connection.writer.defer_frame(frame, is_tracked, soon=False)
        else:
            is_sent = connection.writer.try_send_frame(frame, is_tracked)
        if is_sent and is_tracked:
            connection.has_unprobed_messages = True
        return is_sent

    @override
    def start_call(self, dest: Dest, request: Any) -> GenCall | None:
        route = self._route(dest)
        connection = self._signals.get(route.peer)
        prefixes = None if connection is None else route.call_prefixes(connection)
        if connection is None or prefixes is None:
            return super().start_call(dest, request)

        ref = self._processes.identifiers.next_reference()
        frame = write_frame(prefixes.request + ref, request, self._limits, _CALL_ENVELOPE_ELEMENTS)
        if frame is None:
            return super().start_call(dest, request)

        # Register the call first, because sending may discover that the connection is lost.
        call = FastGenCall(ref, route, connection, prefixes)
        self._processes.calls[ref] = call
        if not connection.writer.try_send_frame(b"".join((prefixes.monitor, ref, frame))):
            del self._processes.calls[ref]
            return super().start_call(dest, request)

        connection.writer.sent_messages += 1  # The connection counted the two frames as one.
        return call

    @override
    def _demonitor(self, call: GenCall) -> None:
        # A deferred frame may wait for the periodic connection check to flush it. That check skips
        # connections within this OS process, so they take the slow path.
        if type(call) is FastGenCall and not call.connection.is_local:
            # Removing the monitor is urgent only if the server is still working on the call.
            is_urgent = call.result is None
            if call.connection.writer.defer_frame(
                call.prefixes.demonitor + call.ref, soon=is_urgent
            ):
                return

        super()._demonitor(call)

    @override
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
        alias = control.alias_from_tag(tag)
        connection = None if alias is None else self._signals.get(alias.node.name)  # type: ignore[arg-type]
        if (
            alias is not None
            and connection is not None
            and connection.capabilities.uses_dist_header
        ):
            await trio.lowlevel.checkpoint_if_cancelled()
            uses_altact = connection.capabilities.agreed_bits & _ALTACT_SIG_FLAG
            operation = ALTACT_ALIAS_SEND_PREFIX if uses_altact else ALIAS_SEND_PREFIX
            prefix = b"".join((operation, sender.wire, alias.wire))
            frame = write_frame(prefix, (tag, reply), self._limits)
            send = connection.writer.defer_frame if more else connection.writer.try_send_frame
            if frame is not None and send(frame, is_tracked):
                return

        await super().reply(sender, caller, tag, reply, more=more, is_tracked=is_tracked)
