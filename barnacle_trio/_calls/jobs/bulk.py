"""Implements `Node.run_jobs`: reads job arguments ahead, and buffers the results."""

import logging
import math
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from time import perf_counter
from types import TracebackType
from typing import Any, Self

import trio

from barnacle_trio._base.background import open_background
from barnacle_trio._base.home_thread import HomeThread
from barnacle_trio._base.user_code import (
    cancelled_at_yield_error,
    close_generator,
    log_cleanup_error,
)
from barnacle_trio._execution.disposable_task import run_in_disposable_task
from barnacle_trio.etf import EncodeError
from .job import Job
from .pending import PendingJob, RetryPolicy
from .slots import slot_released
from .submitter import Submitter

logger = logging.getLogger("barnacle_trio.messages")

# `run_jobs` stops reading arguments while this many jobs are unfinished or have an unread result.
MAX_OPEN_JOBS = 1000
# It also stops while unsent arguments and unread results take up this many bytes.
MAX_BUFFERED_BYTES = 64 * 1024 * 1024
# Seconds for which a task reads arguments or buffered results before it lets other tasks run.
CHECKPOINT_INTERVAL = 0.002
# An iterable is logged once it has blocked the event loop for this many seconds in all.
BLOCKING_WARNING_SECONDS = 0.5
# Only items that the iterable needs at least this many seconds to produce count as blocking.
MIN_BLOCKING_SECONDS = 0.02

type Arguments = Iterable[Any] | AsyncIterable[Any]


@asynccontextmanager
@trio.lowlevel.enable_ki_protection  # Ctrl-C inside `start_soon` would lose the task.
async def open_jobs(
    create_feeder: Callable[[], Feeder], arguments: Arguments
) -> AsyncIterator[JobResults]:
    """Run a job for each argument while the ``async with`` block is open."""
    feeder = create_feeder()

    with feeder.results:
        async with slot_released(), open_background("run_jobs") as nursery:
            nursery.start_soon(feeder.run, arguments)
            yield feeder.results

    if feeder.error is not None and feeder.is_finished:
        raise feeder.error


class Feeder:
    """Submits the jobs of one `Node.run_jobs` call.

    It pauses whenever the workers, or the reader of the results, fall behind. ``get_submitter``
    must raise if the node was closed. It is called repeatedly to check for that.
    """

    method = "run_jobs"  # For logs.

    def __init__(self, get_submitter: Callable[[], Submitter], policy: RetryPolicy) -> None:
        self._get_submitter = get_submitter
        self._submitter = get_submitter()
        self._policy = policy

        self._send, receive = trio.open_memory_channel[tuple[Job, int]](math.inf)
        self.results = JobResults(receive, self)
        self.error: Exception | None = None  # The exception of the iterable.

        self._pending: set[PendingJob] = set()
        self._unsent: set[PendingJob] = set()
        self._open_jobs = 0
        self._buffered_bytes = 0
        self._last_result_bytes = 0
        self._is_reader_waiting = False
        self._changed: trio.Event | None = None  # Set while `run` waits for a change.

        self._last_checkpoint = perf_counter()
        self._blocked_seconds = 0.0

    @property
    def is_finished(self) -> bool:
        """Whether the results of all submitted jobs were read."""
        return not self._open_jobs

    @property
    def unread_results(self) -> int:
        """The number of finished jobs that wait for the reader."""
        return self._open_jobs - len(self._pending)

    @property
    def free_capacity(self) -> int:
        """How many more jobs may be submitted now, ignoring the limit on buffered bytes."""
        return min(MAX_OPEN_JOBS - self._open_jobs, self._submitter.capacity - len(self._unsent))

    async def run(self, arguments: Arguments) -> None:
        """Submit all jobs, and wait for their results. If cancelled, cancel the jobs."""
        self._last_checkpoint = perf_counter()  # The body of the block has run in the meantime.
        try:
            try:
                await self._submit_contained(arguments)
            except Exception as error:
                self.error = error
                # The block is being left, so its reader may never get to this exception.
                if trio.current_effective_deadline() == -math.inf:
                    log_cleanup_error(f"the iterable of {self.method}", error)

            while self._pending:
                await self._wait_for_change()
        finally:
            for job in self._pending:
                self._submitter.cancel(job)

        if self.error is None:
            self._send.close()
            return

        # Raising cancels the `async with` block, so let the reader handle the last result first.
        while not (self.is_finished and self._is_reader_waiting):
            await self._wait_for_change()
        raise self.error

    async def _submit_contained(self, arguments: Arguments) -> None:
        """Run `_submit_all` so that no cancel scope of the iterable can cancel the caller.

        A scope that a generator holds open across a ``yield`` also covers the code that iterates.
        If it is cancelled then, `trio.Cancelled` is raised outside the generator, where the scope
        cannot catch it. The scope may even stay open, so the iteration gets a task of its own.
        """
        try:
            await run_in_disposable_task(self._submit_all, arguments)
        except (trio.Cancelled, BaseExceptionGroup) as error:
            if isinstance(error, Exception) or trio.current_effective_deadline() == -math.inf:
                raise  # The iterable has failed, or the block is being left.

            if isinstance(error, BaseExceptionGroup):
                # `GeneratorExit` comes from the nursery of an inner generator that was closed.
                _, failures = error.split((trio.Cancelled, GeneratorExit))
                if failures is not None:
                    raise failures from None  # noqa: ASYNC104 - this task is not cancelled
            what = f"the iterable of {self.method}"
            raise cancelled_at_yield_error(what) from error  # noqa: ASYNC104 - as above

    @trio.lowlevel.disable_ki_protection  # Ctrl-C must be able to stop an iterable that blocks.
    async def _submit_all(self, arguments: Arguments) -> None:
        if isinstance(arguments, AsyncIterable):
            async with AsyncExitStack() as stack:
                if isinstance(arguments, AsyncGenerator):
                    stack.push_async_callback(close_generator, arguments)
                async for argument in arguments:
                    if not self._submit(argument):
                        await self._pause()
            return

        # Iterating cannot move to a thread: a SQLite cursor, for example, only works in the thread
        # that created it.
        asked_at = perf_counter()
        for argument in arguments:
            if (seconds := perf_counter() - asked_at) >= MIN_BLOCKING_SECONDS:
                self._record_blocking(arguments, seconds)
            if not self._submit(argument):
                await self._pause()
            asked_at = perf_counter()

    def _create_job(self, argument: Any) -> PendingJob | Job:
        """Return the job for an argument, or a failed `Job` if the argument cannot be sent."""
        try:
            return self._submitter.create_job(self, self, argument, self._policy)
        except EncodeError as error:
            return Job(argument, error=error)

    def _submit(self, argument: Any) -> bool:
        """Submit a job. Return False if `_pause` must be awaited before submitting another."""
        job = self._create_job(argument)
        self._open_jobs += 1
        if isinstance(job, Job):
            self._deliver(job, 0)
        else:
            self._pending.add(job)
            self._unsent.add(job)
            self._buffered_bytes += len(job.payload)
            self._submitter.add(job)

        return self._has_capacity() and perf_counter() < self._last_checkpoint + CHECKPOINT_INTERVAL

    async def _pause(self) -> None:
        self._submitter.step()
        await trio.lowlevel.checkpoint()
        while not self._has_capacity():
            await self._wait_for_change()

        self._get_submitter()  # Raises if the node was closed.
        self._last_checkpoint = perf_counter()

    def _has_capacity(self) -> bool:
        # Even short jobs can have large results, so count the expected results of unsent jobs too.
        expected_bytes = self._buffered_bytes + len(self._unsent) * self._last_result_bytes
        if self._open_jobs >= MAX_OPEN_JOBS or expected_bytes >= MAX_BUFFERED_BYTES:
            return False
        return not self._unsent or len(self._unsent) < self._submitter.capacity

    def _record_blocking(self, arguments: Iterable[Any], seconds: float) -> None:
        was_logged = self._blocked_seconds > BLOCKING_WARNING_SECONDS
        self._blocked_seconds += seconds
        if self._blocked_seconds > BLOCKING_WARNING_SECONDS and not was_logged:
            logger.warning(
                "the iterable of %s (%s) blocked the event loop for %.1f s: pass an async "
                "iterable, which can wait in trio.to_thread.run_sync or asyncio.to_thread",
                self.method,
                getattr(arguments, "__qualname__", type(arguments).__qualname__),
                self._blocked_seconds,
            )

    def job_sent(self, job: PendingJob) -> None:
        self._remove_unsent(job)

    def job_done(self, job: PendingJob, result: Job, size: int) -> None:
        self._finish(job, result, size)

    def _remove_unsent(self, job: PendingJob) -> None:
        if job in self._unsent:
            self._unsent.remove(job)
            self._buffered_bytes -= len(job.payload)
            self._notify()

    def _finish(self, job: PendingJob, result: Job, size: int) -> None:
        if not job.attempt:  # It has failed before it was sent.
            self._remove_unsent(job)
        self._pending.remove(job)
        self._deliver(result, size)
        if not self._pending:
            self._notify()

    def _deliver(self, result: Job, size: int) -> None:
        self._buffered_bytes += size
        self._last_result_bytes = size
        self._is_reader_waiting = False
        try:
            self._send.send_nowait((result, size))
        except trio.BrokenResourceError:  # The reader has closed the channel.
            return

    def result_read(self, size: int) -> None:
        """Record that the user has read a result of ``size`` bytes, which frees buffer space."""
        self._open_jobs -= 1
        self._buffered_bytes -= size
        self._notify()

    def reader_waits(self) -> None:
        """Record that the user has asked for a result while none was buffered."""
        self._is_reader_waiting = True
        self._notify()

    @trio.lowlevel.enable_ki_protection  # An interrupt inside `Event.wait` would corrupt Trio.
    async def _wait_for_change(self) -> None:
        self._changed = trio.Event()
        await self._changed.wait()

    def _notify(self) -> None:
        if self._changed is not None:
            self._changed.set()
            self._changed = None


class JobResults[Result = Any](trio.abc.ReceiveChannel[Job[Result]]):
    """The finished jobs of `Node.run_jobs`, with the methods of `trio.MemoryReceiveChannel`."""

    def __init__(self, channel: trio.MemoryReceiveChannel[tuple[Job, int]], feeder: Feeder) -> None:
        self._channel = channel
        self._thread = HomeThread()
        self._feeder = feeder
        self._last_checkpoint = -math.inf

    @property
    def has_arrived_items(self) -> bool:
        """Whether the next job can be received without waiting."""
        return self._feeder.unread_results > 0

    def receive_nowait(self) -> Job[Result]:
        """Return the next finished job, or raise `trio.WouldBlock`."""
        self._thread.check()
        try:
            job, size = self._channel.receive_nowait()
        except trio.WouldBlock:
            self._feeder.reader_waits()
            raise

        self._feeder.result_read(size)
        return job

    async def receive(self) -> Job[Result]:
        """Wait for the next finished job. Raises `trio.EndOfChannel` after the last one."""
        # A pass of the event loop for every result would cost more than a short job does.
        if perf_counter() < self._last_checkpoint + CHECKPOINT_INTERVAL:
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            await trio.lowlevel.checkpoint()
            self._last_checkpoint = perf_counter()

        try:
            return self.receive_nowait()
        except trio.WouldBlock:
            pass

        job, size = await self._channel.receive()
        self._feeder.result_read(size)
        return job

    def clone(self) -> JobResults[Result]:
        """Return another handle for the same results."""
        self._thread.check()
        return JobResults(self._channel.clone(), self._feeder)

    def statistics(self) -> trio.MemoryChannelStatistics:
        """Return the statistics of the buffer."""
        return self._channel.statistics()

    def close(self) -> None:
        """Close this handle."""
        self._thread.check()
        self._channel.close()

    async def aclose(self) -> None:
        """Close this handle."""
        self._thread.check()
        await self._channel.aclose()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc_value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()
