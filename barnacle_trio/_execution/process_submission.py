"""Sends short calls to a worker process in batches. Each call still has its own outcome."""

import pickle  # noqa: TID251 - only for this program and its own processes
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any

import trio

from . import worker_main
from .containment import call_contained
from .executor import CallSpec, Encoder, Executor, Submission
from .failure import Failure, sole_exception
from .journal import SeriesJournal
from .pickling import PickledFailure, pickle_now
from .process_pool import ProcessPool, WorkerProcess

# Seconds after which a series is stopped, so that its results do not wait for a slow call.
MAX_SERIES_SECONDS = 0.02


class _Series:
    """A batch of calls that was sent to a worker process, which runs them one after the other.

    ``first`` is the index of the batch's first call among the submitted calls.
    """

    def __init__(self, journal: SeriesJournal, first: int) -> None:
        journal.clear()
        self._journal = journal
        self._last = first
        self.is_stopped = trio.Event()
        self.results: deque[bytes] = deque()  # Pickled results that are not yet delivered.

    def stop(self) -> int:
        """Stop the worker from starting more calls, and collect the results so far in `results`.

        Return the index of the one call that may still be running.
        """
        if not self.is_stopped.is_set():
            self.is_stopped.set()
            self.results.extend(self._journal.stop())
            self._last += len(self.results)
        return self._last


class ProcessSubmission(Submission):
    """Runs submitted calls in worker processes, sending several at a time as a "series".

    A series ends early if a call is cancelled or the process dies. The calls that have not started
    are then sent as a new series. See `journal.py` for how a series is stopped.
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

    @trio.lowlevel.enable_ki_protection
    async def _run(self) -> Any:
        """Borrow a worker process, and run the next call or series of calls in it.

        Return the result of the last call that ran. Earlier results go directly to ``on_done``.
        """
        pool = self._pool
        async with pool.borrow(self._executor.name, self._function, pool.call_limit) as worker:
            result, count, seconds = await self._run_series(worker)
        self._record_time(seconds, count)
        return complete(result, self._executor.encode)

    async def _run_series(self, worker: WorkerProcess) -> Any:
        """Run the current call in ``worker``, together with the following calls if possible.

        Return the last call's result, the number of calls that ran, and their total time in
        seconds.
        """
        call = partial(worker.call, worker_main.call_series, self._function)
        if worker.journal is None or (calls := self._pickle_series()) is None:
            args, _context = self._calls[self._index]
            return await call([args])

        series = self._series = _Series(worker.journal, self._index)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._deliver_once_stopped, series)
                reply = await call(calls)
                series.stop()
        except BaseExceptionGroup as group:
            error = sole_exception(group)
            raise error from error.__cause__
        finally:
            self._stop_and_deliver(series)
            self._series = None
        return reply

    def _pickle_series(self) -> object | None:
        """Pickle the arguments of the remaining calls, up to the first cancelled call.

        Return None if there are fewer than two such calls, or if pickling fails. The current call
        is then sent by itself.
        """
        end = min((i for i in self._cancelled if i >= self._index), default=len(self._calls))
        if end - self._index < 2:
            return None
        try:
            return pickle_now([args for args, _context in self._calls[self._index : end]])
        except Exception:  # This must fail only the call whose argument causes it.
            return None

    async def _deliver_once_stopped(self, series: _Series) -> None:
        with trio.move_on_after(MAX_SERIES_SECONDS):
            await series.is_stopped.wait()
        self._stop_and_deliver(series)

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
    """Process a worker's reply: unpickle a `PickledFailure`, or apply ``encode`` to a result."""
    if type(result) is PickledFailure:
        return result.unpickle()
    return result if encode is None else encode(result)
