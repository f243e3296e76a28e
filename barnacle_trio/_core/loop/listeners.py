"""Delivers a barnacle's events to its listeners."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import trio

from barnacle_trio._base.callables import redacted_repr
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.events import Event, Missed, NodeDown, NodeUp, ShutDown
from barnacle_trio._base.names import NodeName

# The send end of a buffered memory channel, to which a barnacle sends its events.
type Listener = trio.MemorySendChannel[Event]


@dataclass(slots=True, eq=False)
class _ListenerState:
    channel: Listener
    limit: float  # the number of events that may be queued; see `Listeners.open`
    missed: int = 0


@dataclass(slots=True, eq=False)
class Listeners:
    """The listeners of one barnacle. Sending never blocks: events that do not fit are dropped."""

    barnacle: str
    clock: Callable[[], float]
    nodes: Callable[[], frozenset[NodeName]]
    warn: Callable[[str], None] = lambda _text: None
    missed: int = 0  # the total number of dropped events, across all listeners
    _states: list[_ListenerState] = field(default_factory=list)

    def add(self, channel: Listener) -> None:
        """Start sending to a clone of the channel. The caller closes the original."""
        clone = clone_listener(channel)
        self._states.append(_ListenerState(clone, clone.statistics().max_buffer_size))

    def open(
        self, max_buffer_size: float, initial_events: Iterable[Event]
    ) -> trio.MemoryReceiveChannel[Event]:
        """Open a listener channel. ``initial_events`` do not count against ``max_buffer_size``."""
        initial = list(initial_events)
        limit = max_buffer_size + len(initial)
        # Two extra slots ensure that `ShutDown` always fits, with a `Missed` before it.
        send, receive = trio.open_memory_channel[Event](limit + 2)
        for event in initial:
            send.send_nowait(event)
        self._states.append(_ListenerState(send, limit))
        return receive

    def emit(self, event_type: Callable[..., Event], **fields: object) -> None:
        """Create an event and publish it, unless there are no listeners."""
        if self._states:
            self.publish(event_type(barnacle=self.barnacle, at=self.clock(), **fields))

    def publish(self, event: Event) -> None:
        """Send an event to every listener, and remove the listeners that have been closed."""
        for state in tuple(self._states):
            try:
                self._send(state, event)
            except trio.BrokenResourceError, trio.ClosedResourceError:
                state.channel.close()
                self._states.remove(state)

    def _send(self, state: _ListenerState, event: Event) -> None:
        channel = state.channel
        if not channel.statistics().open_receive_channels:
            raise trio.BrokenResourceError

        is_final = isinstance(event, ShutDown)
        free_slots = state.limit - channel.statistics().current_buffer_used
        try:
            if free_slots <= 0 and not is_final:
                raise trio.WouldBlock

            if state.missed and free_slots <= 1 and not is_final:
                # Only the `Missed` fits, so let it cover this event too. Otherwise a listener that
                # frees one slot at a time would always have another `Missed` pending.
                self.missed += 1
                self._send_missed(state, state.missed + 1, self.nodes())
                return

            if state.missed:
                self._send_missed(state, state.missed, self._nodes_before(event))
            channel.send_nowait(event)
        except trio.WouldBlock:
            if not state.missed:
                self.warn("a listener is too slow, so events are being dropped")
            state.missed += 1
            self.missed += 1

    def _nodes_before(self, event: Event) -> frozenset[NodeName]:
        """Return the nodes without the event's change, which the listener will apply itself."""
        if isinstance(event, NodeUp):
            return self.nodes() - {event.node}
        if isinstance(event, NodeDown):
            return self.nodes() | {event.node}
        return self.nodes()

    def _send_missed(self, state: _ListenerState, count: int, nodes: frozenset[NodeName]) -> None:
        event = Missed(barnacle=self.barnacle, at=self.clock(), count=count, nodes=nodes)
        state.channel.send_nowait(event)
        state.missed = 0

    def close(self) -> None:
        """Send `ShutDown` to each listener that has room for it, and close the channels."""
        self.emit(ShutDown)
        while self._states:
            state = self._states.pop()
            state.channel.close()
            if state.missed:
                self.warn(
                    f"a full listener lost its last {state.missed} events, including ShutDown; "
                    "a channel from open_listener() always receives Missed and ShutDown"
                )


def clone_listener(channel: Listener) -> Listener:
    try:
        return channel.clone()
    except trio.ClosedResourceError:
        raise ConfigurationError(
            "the listener's channel is already closed: keep your end open until the barnacle has "
            "started. If the barnacle's supervisor can itself be restarted, keep your end open "
            "until you shut down"
        ) from None


def check_listener(listener: object) -> None:
    """Raise `ConfigurationError` unless ``listener`` is a buffered memory send channel."""
    if not isinstance(listener, trio.MemorySendChannel):
        is_receive_end = isinstance(listener, trio.MemoryReceiveChannel)
        given = "the receiving end" if is_receive_end else redacted_repr(listener)
        hint = "" if is_receive_end else ". On asyncio, call the barnacle's open_listener() instead"
        raise ConfigurationError(
            f"listener must be the send end of trio.open_memory_channel(size), got {given}{hint}"
        )
    if listener.statistics().max_buffer_size == 0:
        raise ConfigurationError(
            "listener must have a buffer, because the barnacle never waits for it: "
            "use trio.open_memory_channel(64)"
        )
