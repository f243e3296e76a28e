"""The pool of docs/guides/transports.md, written for asyncio. Tests run and type-check it."""

import asyncio

from barnacle_trio import Node, NodeName, Transport, aio, custom_transport


class Pool:
    """Keeps one connection for each name, and puts the data that it receives into a queue."""

    def __init__(self, tasks: asyncio.TaskGroup) -> None:
        self.received: asyncio.Queue[tuple[NodeName, bytes]] = asyncio.Queue()
        self._tasks = tasks
        self._writers: dict[NodeName, asyncio.StreamWriter] = {}

    async def connect(self, name: NodeName) -> None:
        if name not in self._writers:
            host, _, port = name.host.rpartition(":")
            reader, self._writers[name] = await asyncio.open_connection(host, int(port))
            self._tasks.create_task(self._hold_connection(name, reader, self._writers[name]))

    async def disconnect(self, name: NodeName) -> None:
        writer = self._writers.pop(name, None)
        if writer is not None:
            writer.close()

    async def list_nodes(self) -> list[NodeName]:
        return list(self._writers)

    async def send(self, name: NodeName, data: bytes) -> None:
        self._writers[name].write(data)
        await self._writers[name].drain()

    async def _hold_connection(
        self, name: NodeName, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        try:
            while data := await reader.read(1024):
                await self.received.put((name, data))
        finally:
            if self._writers.get(name) is writer:
                del self._writers[name]
            writer.close()


def transport_of(pool: Pool, node: Node) -> Transport:
    return custom_transport(
        node,
        connect=aio.in_asyncio(pool.connect),
        disconnect=aio.in_asyncio(pool.disconnect),
        list_nodes=aio.in_asyncio(pool.list_nodes),
    )
