"""The store of in-memory nodes. It uses no thread, needs no polling, and follows Trio's clock."""

import math
import time

import trio

from . import statements
from .interface import Connection, Database


class _Clock:
    """Trio's clock, set to the system's time at its first use."""

    def __init__(self) -> None:
        self._clock: trio.abc.Clock | None = None
        self._offset = time.time()

    def follow_current_run(self) -> None:
        clock = trio.lowlevel.current_clock()
        if clock is not self._clock:
            self._offset = self.now() - clock.current_time()
            self._clock = clock

    def now(self) -> float:
        return self._offset + (0.0 if self._clock is None else self._clock.current_time())


class MemoryDatabase(Database):
    label = "memory"
    poll_interval = math.inf

    def __init__(self) -> None:
        super().__init__()
        self._clock = _Clock()
        self._connection: Connection | None = None  # Most networks never need it.

    def now(self) -> float:
        return self._clock.now()

    def time_in(self, seconds: float) -> float:
        # A jump of the clock by the same seconds must reach it, however the sums are rounded.
        return self.now() + seconds - 1e-6

    def time_of(self, timestamp: float) -> float:
        # A mock clock does not move `datetime.now()`, from which programs compute their times.
        return self.time_in(timestamp - time.time())

    async def connect(self, *, may_create: bool = False) -> Connection:
        await trio.lowlevel.checkpoint()
        self._clock.follow_current_run()
        if self._connection is None:
            from .memory_connection import SharedConnection  # Python may be built without SQLite.

            self._connection = SharedConnection(self._clock.now, self.subscribers)
        return self._connection

    async def wait_until_idle(self) -> None:
        """Wait until no planned call is due."""
        connection = await self.connect()
        while True:
            changed = trio.Event()
            self.subscribers[changed.set] = None
            try:
                if not await connection.query(statements.ANY_DUE_CALL, self.now()):
                    return
                await changed.wait()
            finally:
                del self.subscribers[changed.set]
