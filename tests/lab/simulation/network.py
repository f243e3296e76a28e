"""A network in memory that behaves as TCP does when packets are lost.

Its faults take the names of hosts. The node ``a@memory`` runs on the host ``a``.
"""

import contextvars
from collections import deque
from itertools import product

import trio

from barnacle_trio.testing import MemoryNetwork

# Linux's timeouts, in seconds. The retransmission timeout doubles after each loss.
MIN_RETRANSMISSION_TIMEOUT = 0.2
MAX_RETRANSMISSION_TIMEOUT = 60.0
SYN_INTERVAL = 1.0

END_OF_DATA = b""


class Socket(trio.abc.Stream):
    """One end of a connection. Its kernel keeps working while its process is paused."""

    def __init__(self, network, host):
        self.network = network
        self.host = host
        self.other: Socket
        self.is_closed = False
        self._was_reset = False
        self._unsent = []
        self._awaits_retransmission = False
        self._received = deque()  # Each chunk with the time of its arrival.
        self._last_arrival = 0.0
        self._last_packet_at = trio.current_time()
        self._changed = trio.lowlevel.ParkingLot()

    async def send_all(self, data):
        await trio.lowlevel.checkpoint_if_cancelled()
        self._check_usable()
        if data:
            self.send_nowait(bytes(data))

    def send_nowait(self, data):
        self._unsent.append(data)
        if not self._awaits_retransmission:
            self._transmit(MIN_RETRANSMISSION_TIMEOUT)

    def _transmit(self, timeout):
        network = self.network
        is_acknowledged = False
        if self._was_reset:
            return

        if network.passes(self.host, self.other.host):
            is_acknowledged = not network.is_cut(self.other.host, self.host)
            if self.other.is_closed and is_acknowledged:
                self._deliver([END_OF_DATA])  # The peer's kernel replies with a reset.
            # Without acknowledgements, TCP only repeats the data that the peer already has.
            if is_acknowledged or not self._awaits_retransmission:
                self.other._deliver(self._unsent)
                self._unsent = []

        if is_acknowledged:
            self._last_packet_at = trio.current_time()
        self._awaits_retransmission = not is_acknowledged
        if not is_acknowledged and timeout < MAX_RETRANSMISSION_TIMEOUT:
            network.call_later(timeout, self._transmit, 2 * timeout)

    def _deliver(self, chunks):
        arrival = trio.current_time() + self.network.choose_latency()
        self._last_arrival = max(self._last_arrival, arrival)
        self._received.extend((self._last_arrival, chunk) for chunk in chunks)
        self._last_packet_at = trio.current_time()
        self._changed.unpark_all()

    def seconds_since_packet(self):
        """What Linux's ``TCP_INFO`` tells the function of this name in the library."""
        if self._was_reset or any(chunk == END_OF_DATA for _, chunk in self._received):
            return None
        return trio.current_time() - self._last_packet_at

    async def receive_some(self, max_bytes=None):
        if self._has_arrival():
            await trio.lowlevel.checkpoint()
        self._check_usable()
        while not self._has_arrival():
            if self._received:
                await trio.sleep_until(self._received[0][0])
            else:
                await self._changed.park()
            self._check_usable()

        data = b""
        while self._has_arrival() and self._received[0][1] != END_OF_DATA:
            data += self._received.popleft()[1]
        if max_bytes is not None and len(data) > max_bytes:
            self._received.appendleft((0.0, data[max_bytes:]))
        return data[:max_bytes]

    def _has_arrival(self):
        return bool(self._received) and self._received[0][0] <= trio.current_time()

    def _check_usable(self):
        if self.is_closed:
            raise trio.ClosedResourceError("the socket is closed")
        if self._was_reset:
            raise trio.BrokenResourceError("the connection was reset")

    async def wait_send_all_might_not_block(self):
        await trio.lowlevel.checkpoint()

    def reset(self):
        self._was_reset = True
        self._changed.unpark_all()

    def close(self, *, silently=False):
        """Close the socket. If that happens ``silently``, the kernel has forgotten it too."""
        if silently:
            self.reset()
        if not self.is_closed:
            self.is_closed = True
            self.network.sockets.remove(self)
            self.send_nowait(END_OF_DATA)
            self._changed.unpark_all()

    async def aclose(self):
        self.close()
        await trio.lowlevel.checkpoint()


class Network(MemoryNetwork):
    """A `MemoryNetwork` with latency, loss, retransmission, one-way cuts and resets.

    ``loss`` is the fraction of packets that are lost, and ``max_latency`` is in seconds.
    """

    def __init__(self, nursery, rng):
        super().__init__()
        self.loss = 0.0
        self.max_latency = 1 / 256
        self.cuts = set()
        self.sockets = []
        self._powered_off = set()
        self._nursery = nursery
        self._rng = rng

    # -- Faults --

    def cut_one_way(self, sources, targets):
        """Drop the packets from some hosts to others."""
        self.cuts.update(pair for pair in product(sources, targets) if pair[0] != pair[1])

    def split(self, side, rest):
        """Drop the packets between two groups of hosts."""
        self.cut_one_way(side, rest)
        self.cut_one_way(rest, side)

    def heal_all(self):
        """Undo all cuts. Waiting data arrives with its next retransmission."""
        self.cuts.clear()

    def reset(self, side, rest):
        """Break the connections between two groups of hosts. Both ends notice immediately."""
        for socket in self.sockets:
            if socket.host in side and socket.other.host in rest:
                socket.reset()
                socket.other.reset()

    def end_process(self, name, *, powers_off):
        """Close a node's sockets. Its host then refuses dials, unless it ``powers_off``."""
        if powers_off:
            self._powered_off.add(name.basename)
        for socket in tuple(self.sockets):
            if socket.host == name.basename:
                socket.close(silently=powers_off)
        if interface := self._places.get(name):
            interface.stop_listening()
            interface._leave()

    def power_on(self, host):
        self._powered_off.discard(host)

    # -- Packets --

    def is_cut(self, source, target):
        return (source, target) in self.cuts or bool(self._powered_off & {source, target})

    def passes(self, source, target):
        """Decide whether one packet arrives."""
        return not self.is_cut(source, target) and self._rng.random() >= self.loss

    def choose_latency(self):
        # With few values that add up exactly, many packets share one pass of the event loop.
        return self._rng.choice((0.5, 1)) * self.max_latency

    def call_later(self, seconds, function, *arguments):
        async def wait_and_call():
            await trio.sleep(seconds)
            function(*arguments)

        contextvars.Context().run(self._nursery.start_soon, wait_and_call)

    async def round_trip(self, source, target):
        """Wait for the first round trip of a connection."""
        while not (self.passes(source, target) and self.passes(target, source)):  # noqa: ASYNC110
            await trio.sleep(SYN_INTERVAL)
        await trio.sleep(self.choose_latency() + self.choose_latency())

    async def _dial(self, caller, name):
        await self.round_trip(caller.basename, name.basename)
        interface = self._listener(name)

        near, far = Socket(self, caller.basename), Socket(self, name.basename)
        near.other, far.other = far, near
        self.sockets += (near, far)

        async def serve():
            async with far:
                await interface.accept(far)

        interface.nursery.parent_task.context.copy().run(interface.nursery.start_soon, serve)
        return near, interface.creation
