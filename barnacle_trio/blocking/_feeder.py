"""Reads the arguments of `Client.run_many` in the caller's thread."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager
from functools import partial
from time import perf_counter
from typing import Any

import trio
from outcome import Error, Outcome, Value

from barnacle_trio._jobs.bulk import JobResults
from barnacle_trio._node.node import Node, runtime_of
from barnacle_trio._remote.many import CallFeeder, open_calls
from barnacle_trio._remote.protocol import ARGS
from barnacle_trio.etf._encode import pre_encode
from barnacle_trio.etf._terms import Encoded
from ._operation import Operation

# Limits for the arguments that the thread reads in one batch. Results wait meanwhile.
MAX_READ_BYTES = 64 * 1024
MAX_READ_SECONDS = 0.002


def open_calls_from_thread(
    operation: Operation, function: Any, arguments: Iterator[Any], node: Node
) -> AbstractAsyncContextManager[JobResults[Any]]:
    """Like `Node.run_many`, but the thread that waits for ``operation`` reads the arguments."""
    feeder_class = partial(_ThreadFeeder, operation)
    return open_calls(runtime_of(node).caller, function, arguments, feeder_class)


class _ThreadFeeder(CallFeeder):
    """Asks the caller's thread for as many arguments as can be submitted.

    The iterator may block, or work only in that thread, as database cursors do. It may also change
    an object that it has yielded before, so the thread encodes each argument before the next.
    """

    def __init__(self, operation: Operation, *args: Any) -> None:
        super().__init__(*args)
        self._operation = operation
        self._limits = self._caller.host.processes.signals.limits

        # From the thread: each argument with its request, or what the iterator raised. None ends
        # a batch.
        self._read: deque[tuple[Any, Outcome[Any]] | Exception | None] = deque()
        self._needs_wakeup = False
        self._waiter = trio.lowlevel.ParkingLot()
        self._request: Outcome[Any]  # For the argument that is being submitted.

    async def _submit_all(self, arguments: Any) -> None:
        while True:
            count = max(self.free_capacity, 1)
            self._operation.call_in_caller(partial(self._read_batch, arguments, count))
            while (entry := await self._next_entry()) is not None:
                if isinstance(entry, StopIteration):
                    return
                if isinstance(entry, Exception):
                    raise entry

                argument, self._request = entry
                if not self._submit(argument):
                    await self._pause()

    def _request_for(self, argument: Any) -> Any:
        return self._request.unwrap()

    async def _next_entry(self) -> tuple[Any, Outcome[Any]] | Exception | None:
        while True:
            self._needs_wakeup = True  # Before the check, since the thread may add at any moment.
            if self._read:
                self._needs_wakeup = False
                return self._read.popleft()
            await self._waiter.park()

    # -- in the caller's thread -------------------------------------------------------------------

    def _read_batch(self, arguments: Iterator[Any], count: int) -> None:
        deadline = perf_counter() + MAX_READ_SECONDS
        total_bytes = 0
        for _ in range(count):
            try:
                argument = next(arguments)
            except Exception as error:
                self._add(error)
                return

            request, size = self._encode(argument)
            self._add((argument, request))
            total_bytes += size
            if total_bytes > MAX_READ_BYTES or perf_counter() > deadline:
                break
        self._add(None)

    def _encode(self, argument: Any) -> tuple[Outcome[Any], int]:
        """Return the request for an argument, or its error, and the size in bytes."""
        try:
            terms = pre_encode(super()._request_for(argument)[ARGS], self._limits)
        except Exception as error:
            return Error(error), 0
        return Value({ARGS: terms}), len(terms.wire if isinstance(terms, Encoded) else terms)

    def _add(self, entry: tuple[Any, Outcome[Any]] | Exception | None) -> None:
        self._read.append(entry)
        if self._needs_wakeup:  # The next argument may take long, and this one must not wait.
            self._needs_wakeup = False
            self._operation.loop.call_soon(self._waiter.unpark)
