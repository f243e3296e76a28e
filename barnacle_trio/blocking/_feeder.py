"""Implements `Client.run_many`. The caller's thread reads arguments and converts values."""

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import Context, ContextVar, copy_context
from functools import partial
from time import perf_counter, time_ns
from typing import Any, Self

import trio
from outcome import Error, Outcome, Value

from barnacle_trio._calls.jobs.bulk import JobResults
from barnacle_trio._calls.jobs.job import Job
from barnacle_trio._calls.jobs.pending import PendingJob
from barnacle_trio._calls.remote.call import Call
from barnacle_trio._calls.remote.caller import Caller
from barnacle_trio._calls.remote.many import CallFeeder, open_calls
from barnacle_trio._calls.remote.protocol import ARGS
from barnacle_trio.etf._terms import Encoded
from ._operation import ItemIterator, Loop, Operation, ReadAhead, iterate_blocking

# Limits for the arguments that the thread reads in one batch. Results wait meanwhile.
MAX_READ_BYTES = 512 * 1024
MAX_READ_SECONDS = 0.002
# The results that the loop forwards in one batch. Their size no longer counts against the buffer.
MAX_FORWARDED_RESULTS = 256


@contextmanager
def open_many(
    get_loop: Callable[[], Loop], function: Any, arguments: Iterable[Any]
) -> Iterator[Iterator[Job[Any]]]:
    loop = get_loop()
    caller = loop.get_caller()
    jobs = _Jobs(loop)
    reader = _ArgumentReader(iter(arguments), loop.run_as_caller(copy_context))
    block = _open_results(caller, function, reader, jobs.operation)
    # If results could be unread, each request for arguments would wait behind them.
    with iterate_blocking(jobs, block, partial(caller.has_worker, function), max_unread=0):
        yield jobs


@asynccontextmanager
async def _open_results(
    caller: Caller, function: Any, reader: _ArgumentReader, operation: Operation
) -> AsyncIterator[ReadAhead]:
    async with open_calls(caller, function, reader, partial(_ThreadFeeder, operation)) as done:
        yield partial(_read_ahead, done)


async def _read_ahead(done: JobResults[Any]) -> list[Job[Any]]:
    jobs = [await anext(done)]
    while done.has_arrived_items and len(jobs) < MAX_FORWARDED_RESULTS:
        jobs.append(done.receive_nowait())
    return jobs


class _ArgumentReader:
    """Yields each argument with the context variables for its call.

    As on Trio, a call has the values with which the block was entered, and those that the iterator
    sets. But here the iterator must run in the same context as the body of the block, whose values
    may belong to another argument.
    """

    def __init__(self, arguments: Iterator[Any], context: Context) -> None:
        self._arguments = arguments
        self._context = context
        self._set_by_iterator: dict[ContextVar[Any], Any] = {}

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> tuple[Any, Context]:
        # The iterator gets its own values back. Otherwise, if it set the value that the body has
        # just set, that would look the same as if it had set nothing.
        tokens = [variable.set(value) for variable, value in self._set_by_iterator.items()]
        before = copy_context()
        try:
            argument = next(self._arguments)
        finally:
            after = copy_context()
            for token in tokens:
                if token.var in after and after[token.var] is before[token.var]:
                    token.var.reset(token)

        self._set_by_iterator = {
            variable: value
            for variable, value in after.items()
            if variable in self._set_by_iterator
            or variable not in before
            or before[variable] is not value
        }
        context = self._context.copy()
        for variable, value in self._set_by_iterator.items():
            context.run(variable.set, value)
        return argument, context


class _UnconvertedJob(Job[Any]):
    """A finished call whose result has not been converted to a Python value yet."""

    # Up to 1,000 of these wait. A `partial` for each would keep the garbage collector busy.
    __slots__ = ("feeder", "job")

    def __init__(self, feeder: _ThreadFeeder, job: PendingJob, result: Job[Any]) -> None:
        super().__init__(job.argument, result)
        self.feeder = feeder
        self.job = job


class _Jobs(ItemIterator[Job[Any]]):
    def _load(self, value: Job[Any]) -> Job[Any]:
        return value.feeder.convert(value) if type(value) is _UnconvertedJob else value


class _ThreadFeeder(CallFeeder):
    """Submits the calls of `Client.run_many`, and has the caller's thread read their arguments.

    The iterator of arguments may block, or work only in that thread, as database cursors do. It may
    also modify an object that it has already yielded, so the thread encodes each argument before it
    reads the next.
    """

    def __init__(self, operation: Operation, *args: Any) -> None:
        super().__init__(*args)
        self._operation = operation
        self._read_results = 0

        # From the thread: each argument with its call, or what the iterator raised. None ends a
        # batch.
        self._read: deque[tuple[Any, Outcome[Call]] | Exception | None] = deque()
        self._needs_wakeup = False
        self._waiter = trio.lowlevel.ParkingLot()
        self._call: Outcome[Call]  # For the argument that is being submitted.

    @property
    def _free_lead(self) -> int:
        """How many more arguments may be read ahead before the caller must read another result.

        The allowance starts at twice the workers' slots, and grows by one for each result that is
        read. It starts small because a script that stops early loses the arguments that were read
        ahead.
        """
        return max(2 * self._submitter.slots, 1) + self._read_results - self._open_jobs

    def result_read(self, size: int) -> None:
        self._read_results += 1
        super().result_read(size)

    async def _submit_all(self, arguments: Any) -> None:
        while True:
            while self._free_lead <= 0:
                await self._wait_for_change()

            count = max(min(self.free_capacity, self._free_lead), 1)
            self._operation.call_in_caller(partial(self._read_batch, arguments, count))
            while (entry := await self._next_entry()) is not None:
                if isinstance(entry, StopIteration):
                    return
                if isinstance(entry, Exception):
                    raise entry

                argument, self._call = entry
                if not self._submit(argument):
                    await self._pause()

    def _create_call(self, argument: Any) -> Call:
        return self._call.unwrap()

    def _end_call(self, job: PendingJob, result: Job) -> Job:
        self._calls[job].finished_at = time_ns()
        return _UnconvertedJob(self, job, result)

    async def _next_entry(self) -> tuple[Any, Outcome[Call]] | Exception | None:
        while True:
            self._needs_wakeup = True  # Before the check, since the thread may add at any moment.
            if self._read:
                self._needs_wakeup = False
                return self._read.popleft()
            await self._waiter.park()

    # -- in the caller's thread -------------------------------------------------------------------

    def convert(self, finished: _UnconvertedJob) -> Job[Any]:
        """End a call, and return the real `Job`."""
        return super()._end_call(finished.job, finished.result)

    def _read_batch(self, arguments: _ArgumentReader, count: int) -> None:
        deadline = perf_counter() + MAX_READ_SECONDS
        total_bytes = 0
        for _ in range(count):
            try:
                argument, context = next(arguments)
            except Exception as error:
                self._add(error)
                return

            call, size = context.run(self._encode, argument)
            self._add((argument, call))
            total_bytes += size
            if total_bytes > MAX_READ_BYTES or perf_counter() > deadline:
                break
        self._add(None)

    def _encode(self, argument: Any) -> tuple[Outcome[Call], int]:
        """Create and encode the call for one argument.

        Return an `Outcome` with the call or the exception, and the encoded size in bytes.
        """
        try:
            call = super()._create_call(argument)
            call.encode_request()
        except Exception as error:
            return Error(error), 0

        terms = call.request[ARGS]
        return Value(call), len(terms.wire if isinstance(terms, Encoded) else terms)

    def _add(self, entry: tuple[Any, Outcome[Call]] | Exception | None) -> None:
        self._read.append(entry)
        if self._needs_wakeup:  # The next argument may take long, and this one must not wait.
            self._needs_wakeup = False
            self._operation.loop.call_soon(self._waiter.unpark)
