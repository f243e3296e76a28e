"""A TCP proxy on loopback between one worker and the database, which can fail in several ways."""

import random
from contextlib import suppress
from functools import partial

import trio

from tests.support.postgres_server import HOST

FAULTS = ("resets", "silence", "lost replies", "late statements")
MAX_LATENESS = 8  # seconds


class Proxy:
    """``fault`` is one of `FAULTS`, or None."""

    def __init__(self, database_port):
        self.port = None
        self.fault = None
        self._database_port = database_port

    async def start(self, nursery):
        [listener] = await nursery.start(partial(trio.serve_tcp, self._relay, 0, host=HOST))
        self.port = listener.socket.getsockname()[1]

    async def _relay(self, worker):
        with suppress(OSError):  # The database is down.
            database = await trio.open_tcp_stream(HOST, self._database_port)
            async with database, trio.open_nursery() as nursery:
                nursery.start_soon(self._send_replies, database, worker)
                await self._send_statements(worker, database)
                nursery.cancel_scope.cancel()

    async def _wait_out_silence(self):
        while self.fault == "silence":  # noqa: ASYNC110
            await trio.sleep(0.05)

    def _strikes(self, fault):
        # If it always did, no connection would get beyond its handshake.
        return self.fault == fault and random.random() < 0.2

    async def _send_statements(self, worker, database):
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in worker:
                await self._wait_out_silence()
                if self.fault == "resets":
                    return
                if self._strikes("late statements"):
                    await worker.aclose()
                    await trio.sleep(random.uniform(0, MAX_LATENESS))
                    await database.send_all(data)
                    await trio.sleep(1)
                    return
                await database.send_all(data)

    async def _send_replies(self, database, worker):
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in database:
                await self._wait_out_silence()
                if self._strikes("lost replies"):
                    break
                await worker.send_all(data)
        await worker.aclose()
