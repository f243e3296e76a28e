"""The parent's side of one worker process: starts it, calls functions in it, and ends it.

This module is imported when the first process starts, because it needs the extra ``processes``.
"""

from __future__ import annotations

import atexit
import multiprocessing
import pickle  # noqa: TID251 - only for this program and its own processes
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import trio
from trio_parallel import BrokenWorkerError

from barnacle_trio._platform.files import open_memory_file
from barnacle_trio._platform.processes import private_socket_pair
from barnacle_trio._util.sockets import close_on_fork
from . import worker_main
from .failure import Failure
from .journal import SeriesJournal
from .log_forwarding import read_records
from .pickling import LENGTH_BYTES, PickledFailure, dump_message

EXIT_TIMEOUT = 2.0  # Seconds for an idle process to exit, before it is killed.
# Seconds to wait for the last log records. The process's children may keep its socket open.
FINAL_RECORDS_TIMEOUT = 1.0

_PROCESS_NAME = "barnacle-trio worker"
_RECEIVE_BYTES = 64 * 1024


class BrokenWorkerProcessError(BrokenWorkerError):  # type: ignore[misc]
    """A worker process has died. The last argument is its `multiprocessing.Process`."""

    # Programs know this error from trio-parallel: by its base class, or by its full name.
    __module__ = "trio_parallel._proc"


class WorkerProcess:
    """A process that runs `worker_main.main`, and takes one request at a time.

    Attributes:
      lifetime: the process exits when this is cancelled, and its death cancels this.
      journal: without one, the process gets only single calls.
      is_busy: whether a request has not got its reply. If nobody waits for that, call `kill`.
    """

    def __init__(self, initializers: Sequence[Callable[[], object]]) -> None:
        self.lifetime = trio.CancelScope()
        self.journal: SeriesJournal | None = None
        self.is_busy = False
        self._reply = bytearray()
        self._has_exited = trio.Event()

        self._socket, requests = map(close_on_fork, private_socket_pair())
        self._socket.setblocking(False)
        self._log_socket, logs = map(close_on_fork, private_socket_pair())
        self._child_sockets = (requests, logs)
        self._process = multiprocessing.get_context("spawn").Process(
            target=worker_main.main,
            args=(requests, logs, worker_main.get_log_levels(), initializers),
            name=_PROCESS_NAME,
            daemon=True,
        )

    @property
    def is_alive(self) -> bool:
        return self._process.is_alive()

    async def start(self) -> None:
        """Start the process. Afterwards, `supervise` must run."""
        try:
            await trio.to_thread.run_sync(self._process.start)
        except BaseException:
            self._socket.close()
            self._log_socket.close()
            raise
        finally:
            for sock in self._child_sockets:
                sock.close()

    async def share_journal(self) -> None:
        """Create `journal`, if the system lets both processes open a file in memory."""
        opened = open_memory_file("barnacle-journal")
        if opened is None:
            return

        file, own_path = opened
        with file, suppress(OSError):
            path = Path(own_path)  # Its directory is a link to that of the process which reads it.
            shared_path = str(path.parent.resolve() / path.name)
            if type(await self.call(worker_main.open_journal, shared_path)) is not Failure:
                self.journal = SeriesJournal(own_path)

    async def call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call a function in the process, and return its result or a `Failure`.

        Raises:
          BrokenWorkerProcessError: the process died.
        """
        await self.send(dump_message((function, args)))
        return await self.receive()

    # Each checkpoint would cost a pass of Trio's loop, so these methods use no Trio stream.

    async def send(self, request: bytes) -> None:
        """Do the first half of `call`. ``request`` is ``dump_message((function, args))``."""
        await trio.lowlevel.checkpoint_if_cancelled()
        self.is_busy = True
        unsent = memoryview(request)
        with suppress(OSError, trio.ClosedResourceError):  # `receive` reports the process's death.
            while unsent:
                try:
                    unsent = unsent[self._socket.send(unsent) :]
                except BlockingIOError:
                    await trio.lowlevel.wait_writable(self._socket)

    async def wait_for_reply(self) -> bool:
        """Wait for the whole reply, or return False if none will come. It is safe to cancel."""
        reply = self._reply
        while len(reply) < LENGTH_BYTES + int.from_bytes(reply[:LENGTH_BYTES]):
            if self.lifetime.cancel_called:
                return False
            try:
                await trio.lowlevel.wait_readable(self._socket)
                chunk = self._socket.recv(_RECEIVE_BYTES)
            except BlockingIOError:
                continue
            except (OSError, trio.ClosedResourceError):
                return False
            if not chunk:
                return False
            reply += chunk
        return True

    async def receive(self) -> Any:
        """Do the second half of `call`."""
        if not await self.wait_for_reply():
            self.lifetime.cancel("the process has died")
            await self._has_exited.wait()
            raise BrokenWorkerProcessError("Worker died unexpectedly:", self._process)

        pickled = memoryview(self._reply)[LENGTH_BYTES:]
        self._reply = bytearray()
        self.is_busy = False
        result = pickle.loads(pickled)  # noqa: S301 - from our own process
        return result.unpickle() if type(result) is PickledFailure else result

    async def kill(self) -> None:
        """Kill the process, and wait until it is gone, even if the caller is cancelled."""
        self._process.kill()
        with trio.CancelScope(shield=True):
            await self._has_exited.wait()

    async def supervise(self, interrupted: dict[str, None]) -> None:
        """Log the process's records until it has ended; see `read_records`. This is shielded."""
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.shield = True
            nursery.start_soon(read_records, self._log_socket, interrupted)
            nursery.start_soon(self._join)
            with self.lifetime:
                await trio.sleep_forever()

            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()  # An idle process exits when it sees this.
            killer = threading.Timer(EXIT_TIMEOUT, self._process.kill)  # Not on a mock clock.
            killer.start()
            await self._has_exited.wait()
            killer.cancel()
            nursery.cancel_scope.deadline = trio.current_time() + FINAL_RECORDS_TIMEOUT

    async def _join(self) -> None:
        # The end of the socket would not do. It stays open in a child that C code has forked, and
        # on Windows if the process dies before it has taken it.
        await trio.to_thread.run_sync(self._process.join, limiter=trio.CapacityLimiter(1))
        self.lifetime.cancel("the process has ended")
        self._has_exited.set()


@atexit.register
def _kill_remaining_processes() -> None:
    """Kill the workers of an abandoned event loop. They ignore the SIGTERM of `multiprocessing`."""
    for process in multiprocessing.active_children():
        if process.name == _PROCESS_NAME:
            process.kill()
