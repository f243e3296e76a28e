"""The worker processes of a node. They are reused, and end with the node or the program."""

from __future__ import annotations

import signal
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import outcome
import trio

from barnacle_trio._platform.processes import usable_cores
from . import worker_main
from .limit import CapacityLimit

if TYPE_CHECKING:
    from .process_worker import WorkerProcess

IDLE_TIMEOUT = 60.0  # Seconds after which an idle process exits.
# A stream keeps its process while its reader is stalled, so there may be more of them than cores.
STREAM_PROCESSES_PER_CORE = 4

# Each new process calls these before it imports any user function.
INITIALIZERS: list[Callable[[], object]] = []

_call_limit: trio.lowlevel.RunVar[CapacityLimit] = trio.lowlevel.RunVar("limit of process calls")


class ProcessPool:
    """Starts worker processes on demand, and lends them out.

    Args:
      start_soon: starts a background task. All processes end when these tasks are cancelled.
    """

    def __init__(self, start_soon: Callable[..., object]) -> None:
        self._start_soon = start_soon
        self._idle: dict[WorkerProcess, float] = {}  # With the time at which each is to exit.
        self._is_watching_idle = False
        self._waiters: OrderedDict[trio.lowlevel.Task, None] = OrderedDict()
        self._starting = 0  # At least as many processes are starting as there are waiters.
        self._is_open: trio.Event | None = None
        self._is_closed = False
        self._nursery: trio.Nursery
        self._interrupted: dict[str, None] = {}  # Modules whose import a process did not survive.
        self._stream_limit: CapacityLimit | None = None

    @property
    def call_limit(self) -> CapacityLimit:
        """The limit on concurrent calls: one for each core, shared by all pools of the program."""
        try:
            return _call_limit.get()
        except LookupError:
            _call_limit.set(CapacityLimit(usable_cores(), "worker processes"))
            return _call_limit.get()

    @property
    def stream_limit(self) -> CapacityLimit:
        """The limit on how many of this pool's processes may run streams at the same time."""
        if self._stream_limit is None:
            capacity = STREAM_PROCESSES_PER_CORE * usable_cores()
            self._stream_limit = CapacityLimit(capacity, "worker processes for streams")
        return self._stream_limit

    @asynccontextmanager
    async def borrow(
        self, name: str, function: Callable[..., Any], limit: CapacityLimit
    ) -> AsyncIterator[WorkerProcess]:
        """Lend out an idle process, or a new one that has imported ``function``, within ``limit``.

        If the block ends while the process is in a call, the process is killed. But if the caller
        is cancelled while a process starts, that process is kept for the next caller. Otherwise,
        callers with a short timeout would never get one. ``name`` is the function's name, for logs.
        """
        holder = object()
        await limit.acquire(holder, name)
        try:
            worker = await self._acquire(function)
            try:
                yield worker
            finally:
                if worker.is_busy:
                    await worker.kill()  # noqa: ASYNC102 - it is shielded
                self._release(worker)
        finally:
            limit.release(holder)

    async def _acquire(self, function: Callable[..., Any]) -> WorkerProcess:
        if self._is_open is None:
            self._is_open = trio.Event()
            self._start_soon(self._run, self._is_open)
        if not self._is_open.is_set():
            await self._is_open.wait()
        if self._is_closed:
            raise trio.ClosedResourceError("this node was closed")

        while self._idle:
            worker, _exit_time = self._idle.popitem()
            if worker.is_alive:
                return worker

        task = trio.lowlevel.current_task()
        self._waiters[task] = None
        if self._starting < len(self._waiters):
            self._starting += 1
            self._nursery.start_soon(self._add_worker, function)

        def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
            del self._waiters[task]
            return trio.lowlevel.Abort.SUCCEEDED

        started: WorkerProcess = await trio.lowlevel.wait_task_rescheduled(abort)
        return started

    def _release(self, worker: WorkerProcess) -> None:
        if self._is_closed or worker.lifetime.cancel_called:
            worker.lifetime.cancel("the process cannot be reused")
        elif self._waiters:
            self._wake_waiter(outcome.Value(worker))
        else:
            self._idle[worker] = trio.current_time() + IDLE_TIMEOUT
            if not self._is_watching_idle:
                self._is_watching_idle = True
                self._nursery.start_soon(self._watch_idle)

    async def _watch_idle(self) -> None:
        while self._idle:
            worker, exit_time = next(iter(self._idle.items()))
            await trio.sleep_until(exit_time)
            if self._idle.get(worker) == exit_time:
                del self._idle[worker]
                worker.lifetime.cancel("the process is idle")
        self._is_watching_idle = False

    def _wake_waiter(self, result: outcome.Outcome[WorkerProcess]) -> None:
        task, _ = self._waiters.popitem(last=False)
        trio.lowlevel.reschedule(task, result)

    async def _run(self, is_open: trio.Event) -> None:
        async with trio.open_nursery() as self._nursery:
            is_open.set()
            try:
                await trio.sleep_forever()
            finally:
                self._is_closed = True
                while self._idle:
                    self._idle.popitem()[0].lifetime.cancel("the pool was closed")
                while self._waiters:
                    error = trio.ClosedResourceError("this node was closed")
                    self._wake_waiter(outcome.Error(error))

    async def _add_worker(self, function: Callable[..., Any]) -> None:
        """Start a process, and give it or its error to a waiting caller."""
        try:
            self._release(await self._start_worker(function))
        except Exception as error:
            if self._waiters:
                self._wake_waiter(outcome.Error(error))
        finally:
            self._starting -= 1

    async def _start_worker(self, function: Callable[..., Any]) -> WorkerProcess:
        from .process_worker import BrokenWorkerProcessError, WorkerProcess

        while True:
            worker = WorkerProcess(INITIALIZERS)
            await worker.start()
            self._nursery.start_soon(worker.supervise, self._interrupted)
            try:
                await worker.share_journal()
                # If the function cannot be imported, its call gets the same failure.
                await worker.call(worker_main.preload, function, self._interrupted)
                return worker
            except BrokenWorkerProcessError as error:
                # A process ignores SIGTERM only once it has started.
                if error.args[-1].exitcode != -signal.SIGTERM:
                    raise
            except Exception:  # The function cannot be pickled, so its call fails in the same way.
                return worker
            except BaseException:
                await worker.kill()  # noqa: ASYNC102 - it is shielded
                raise
