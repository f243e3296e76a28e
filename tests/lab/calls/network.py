"""A network in memory that has latency and limited buffers, and that can fail."""

import math
from collections import Counter, deque

import trio

from barnacle_trio.testing import MemoryNetwork
from tests.lab.calls.plan import TICK


class Pipe:
    """One direction of a TCP connection, with a delay and a limited buffer."""

    WINDOW = 128 * 1024

    def __init__(self, network: Network, source: str, target: str) -> None:
        self.network, self.source, self.target = network, source, target
        self.chunks: deque[tuple[float, bytes]] = deque()  # An empty chunk is the end of the data.
        self.changed = trio.lowlevel.ParkingLot()
        self.drops_writes = False
        self.drops_reads = False

    async def send_all(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()
        while not self.drops_writes and sum(len(chunk) for _, chunk in self.chunks) > self.WINDOW:
            await self.changed.park()
        if data:
            self.put(bytes(data))

    def put(self, data: bytes) -> None:
        if not self.drops_writes:
            self.chunks.append((trio.current_time() + self.network.latency, data))
            self.drops_writes = not data
            self.changed.unpark_all()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        await trio.lowlevel.checkpoint()
        while (due := self._next_arrival()) > trio.current_time():
            with trio.move_on_at(due):
                await self.changed.park()

        data = self.chunks.popleft()[1]
        while data and self._next_arrival() <= trio.current_time() and self.chunks[0][1]:
            data += self.chunks.popleft()[1]
        size = max_bytes or len(data)
        if not data or len(data) > size:
            self.chunks.appendleft((0, data[size:]))
        self.changed.unpark_all()
        return data[:size]

    def _next_arrival(self) -> float:
        if self.drops_reads or self.network.is_cut(self.source, self.target) or not self.chunks:
            return math.inf
        return self.chunks[0][0]


class Socket(trio.abc.Stream):
    def __init__(self, outgoing: Pipe, incoming: Pipe) -> None:
        self.outgoing, self.incoming = outgoing, incoming

    async def send_all(self, data: bytes) -> None:
        await self.outgoing.send_all(data)

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        return await self.incoming.receive_some(max_bytes)

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.checkpoint()

    async def aclose(self) -> None:
        self.outgoing.put(b"")
        self.incoming.drops_writes = True
        self.incoming.changed.unpark_all()
        await trio.lowlevel.checkpoint()


class Network(MemoryNetwork):
    """A `MemoryNetwork` with latency, backpressure, nested cuts and sudden deaths."""

    def __init__(self, latency: float) -> None:
        super().__init__()
        self.latency = latency
        self.cuts: Counter[frozenset[str]] = Counter()
        self.pipes: list[Pipe] = []

    def is_cut(self, one: str, other: str) -> bool:
        return self.cuts[frozenset((one, other))] > 0

    async def interrupt(self, one: str, other: str, seconds: float) -> None:
        self.cuts[frozenset((one, other))] += 1
        await trio.sleep(seconds)
        self.cuts[frozenset((one, other))] -= 1
        for pipe in self.pipes:
            pipe.changed.unpark_all()

    def kill(self, name: str, *, closes_sockets: bool) -> None:
        self._places[name].stop_listening()
        for pipe in self.pipes:
            if pipe.source == name:
                if closes_sockets:
                    pipe.put(b"")
                pipe.drops_writes = True
            elif pipe.target == name:
                pipe.drops_reads = True

    async def _dial(self, caller, name):
        await trio.sleep(self.latency)
        while self.is_cut(caller, name):  # noqa: ASYNC110 - TCP repeats its SYN at intervals
            await trio.sleep(16 * TICK)
        interface = self._listener(name)

        outgoing, incoming = Pipe(self, caller, name), Pipe(self, name, caller)
        self.pipes += (outgoing, incoming)

        async def serve() -> None:
            async with Socket(incoming, outgoing) as socket:
                await interface.accept(socket)

        interface.nursery.start_soon(serve)
        return Socket(outgoing, incoming), interface.creation
