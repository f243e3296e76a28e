"""Sends short calls to a worker process together, although each can still fail by itself."""

from __future__ import annotations

import pickle  # noqa: TID251 - only for this program and its own processes
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Any

import trio

from . import worker_main
from .containment import call_contained
from .executor import CallSpec, Encoder, Executor, Submission
from .failure import Failure
from .journal import SeriesJournal
from .pickling import PickledFailure, dump_message
from .process_pool import ProcessPool

if TYPE_CHECKING:
    from .process_worker import WorkerProcess

# Seconds after which a series is stopped, so that its results do not wait for a slow call.
MAX_SERIES_SECONDS = 0.02


class _Series:
    """Consecutive calls that a worker process is running. ``first`` is the index of the first."""

    def __init__(self, journal: SeriesJournal, first: int) -> None:
        journal.clear()
        self._journal = journal
        self._last = first
        self.until_stopped = trio.CancelScope(deadline=trio.current_time() + MAX_SERIES_SECONDS)
        self._is_stopped = False
        self.results: deque[bytes] = deque()  # Of the calls before the last, until delivered.

    def stop(self) -> int:
        """Keep further calls from starting. Return the index of the only one that may still run."""
        if not self._is_stopped:
            self._is_stopped = True
            self.until_stopped.cancel()
            self.results.extend(self._journal.stop())
            self._last += len(self.results)
        return self._last


class ProcessSubmission(Submission):
    """Submitted calls that go to worker processes in series; see `journal.py`.

    A cancellation or the death of the process ends a series. The calls that have not started then
    form the next one.
    """

    def __init__(
        self,
        executor: Executor,
        calls: Sequence[CallSpec],
        on_done: Callable[[int, Any], object],
        pool: ProcessPool,
        function: Callable[..., Any],
    ) -> None:
        super().__init__(executor, calls, on_done)
        self.is_serial = False
        self._pool = pool
        self._function = function
        self._series: _Series | None = None

    def _settle_current_call(self) -> int:
        return self._index if self._series is None else self._series.stop()

    def _make_coroutine(self) -> Coroutine[Any, Any, Any] | None:
        if self._index in self._cancelled:
            return None
        return call_contained(self._executor.name, self._run)

    async def _run(self) -> Any:
        """Run one or more calls. Return the result of the last, and deliver the others."""
        pool = self._pool
        async with pool.borrow(self._executor.name, self._function, pool.call_limit) as worker:
            reply = await self._run_series(worker)
        if type(reply) is Failure:
            return reply

        result, count, seconds = reply
        self._record_time(seconds, count)
        return complete(result, self._executor.encode)

    async def _run_series(self, worker: WorkerProcess) -> Any:
        """Run the current call, and the next ones if possible. Return the process's reply."""
        if worker.journal is None or (request := self._pickle_series()) is None:
            args, _context = self._calls[self._index]
            return await worker.call(worker_main.call_series, self._function, [args])

        series = self._series = _Series(worker.journal, self._index)
        try:
            await worker.send(request)
            with series.until_stopped:
                await worker.wait_for_reply()
            self._stop_and_deliver(series)
            return await worker.receive()
        finally:
            self._stop_and_deliver(series)
            self._series = None

    def _pickle_series(self) -> bytes | None:
        """Return a request for the calls before the next cancelled one, if they form a series."""
        end = min((i for i in self._cancelled if i >= self._index), default=len(self._calls))
        if end - self._index < 2:
            return None

        calls = [args for args, _context in self._calls[self._index : end]]
        try:
            return dump_message((worker_main.call_series, (self._function, calls)))
        except Exception:  # This must fail only the call whose argument causes it.
            return None

    def _stop_and_deliver(self, series: _Series) -> None:
        series.stop()
        while series.results:
            try:
                result = pickle.loads(series.results.popleft())  # noqa: S301 - our own process
                result = complete(result, self._executor.encode)
            except Exception as error:
                result = Failure.capture(error)
            self._deliver(result)


def complete(result: Any, encode: Encoder | None) -> Any:
    """Convert what a worker process has returned for a call to the executor's result."""
    if type(result) is PickledFailure:
        return result.unpickle()
    return result if encode is None else encode(result)
