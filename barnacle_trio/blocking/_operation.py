"""Runs one operation in a client's loop, while the caller's thread waits for its results."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import partial
from queue import Empty, SimpleQueue
from time import perf_counter
from typing import Any, Generic, NamedTuple, Protocol, TypeAlias, TypeVar

import trio
from outcome import Error, Outcome, Value

from barnacle_trio._node.node import Node
from ._loop import WAKE_INTERVAL
from ._session import Session

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

# Limits for the items that the loop forwards before it waits for the caller. The time bounds the
# memory of large items, which could otherwise keep arriving during the batch.
MAX_BATCH_ITEMS = 256
MAX_BATCH_SECONDS = 0.002


class Items(Protocol[T_co]):
    """The items of a stream, or the jobs of `Node.run_many`."""

    @property
    def has_arrived_items(self) -> bool: ...
    def __aiter__(self) -> AsyncIterator[T_co]: ...


OpenItems: TypeAlias = Callable[[Node], AbstractAsyncContextManager[Items[T]]]


class Loop(Protocol):
    """The event loop in which an operation runs. `LoopThread` describes the methods."""

    @property
    def has_ended(self) -> bool: ...
    def end_error(self) -> Exception: ...
    def check_caller(self) -> None: ...
    def start_task(self, function: Callable[[Session], Awaitable[None]]) -> None: ...
    def call_soon(self, function: Callable[[], object]) -> None: ...
    def wait_for_cleanup(self) -> None: ...


class _Item(NamedTuple):
    """The next value of an iteration."""

    value: Any


class _Request(NamedTuple):
    """The task needs ``function`` to be called in the caller's thread."""

    function: Callable[[], None]


class Operation:
    """A task in a client's loop, and the queue through which it reports to the caller."""

    def __init__(self, loop: Loop) -> None:
        self.loop = loop
        self._scope = trio.CancelScope()
        self._messages: SimpleQueue[_Item | _Request | Outcome[Any]] = SimpleQueue()
        self.post = self._messages.put

    def start(self, function: Callable[[Session], Awaitable[object]]) -> None:
        """Start the task. Its last message is the outcome of ``function``."""
        self.loop.start_task(partial(self._run, function))

    def call_in_caller(self, function: Callable[[], None]) -> None:
        """Have the caller's thread call a function, once it has received all earlier items."""
        self.post(_Request(function))

    def cancel(self) -> None:
        """Cancel the task, without waiting for it."""
        self.loop.call_soon(self._scope.cancel)

    def receive(self) -> _Item | Outcome[Any]:
        """Wait for the next item or the outcome. Ctrl-C cancels the task."""
        try:
            while isinstance(message := next_message(self.loop, self._messages), _Request):
                message.function()
        except BaseException:
            self.cancel()
            raise
        return message

    async def _run(
        self, function: Callable[[Session], Awaitable[object]], session: Session
    ) -> None:
        with self._scope:
            try:
                self.post(Value(await function(session)))
            except Exception as error:
                self.post(Error(error))


def next_message(loop: Loop, messages: SimpleQueue[T]) -> T | Error:
    """Wait for a message from a loop. Return an error if the loop ends first."""
    while True:
        loop.check_caller()
        has_ended = loop.has_ended
        try:
            return messages.get(not has_ended, WAKE_INTERVAL)
        except Empty:
            if has_ended:
                return Error(loop.end_error())


def run_blocking(loop: Loop, function: Callable[[Session], Awaitable[T]]) -> T:
    """Run a function in the loop and return its result. Ctrl-C cancels the function."""
    operation = Operation(loop)
    try:
        operation.start(function)
        outcome = operation.receive()
    except BaseException:
        operation.cancel()
        raise

    assert not isinstance(outcome, _Item), "only iterations post items"  # noqa: S101
    result: T = outcome.unwrap()
    return result


@contextmanager
def iterate_blocking(
    operation: Operation, open_items: OpenItems[T], *, read_ahead: int, needs_discovery: bool
) -> Iterator[Iterator[T]]:
    """Enter an async context manager in the loop, and yield a blocking iterator over its items.

    The task forwards the items that have arrived as a batch, because a thread switch costs far more
    than an item. It then waits while more than ``read_ahead`` items are unread. Leaving the block
    cancels the task.
    """
    unread = _UnreadItems(operation, read_ahead)

    async def forward(session: Session) -> None:
        with session.reachability.required(needs_discovery) as scope:
            async with open_items(session.node) as items:
                operation.post(_Item(None))  # This lets the caller enter its block.
                while count := await _forward_batch(items, operation):
                    with session.reachability.suspended(scope):
                        await unread.add(count)

    iterator: _ItemIterator[T] = _ItemIterator(operation)
    try:
        operation.start(forward)
        if isinstance(first := operation.receive(), Error):
            first.unwrap()
        yield iterator
    finally:
        iterator.abort(
            "the `with` block of this iterator has ended: read the items inside the block"
        )
        operation.loop.wait_for_cleanup()


async def _forward_batch(items: Items[Any], operation: Operation) -> int:
    """Wait for an item, and post it and those that follow immediately. Return their number."""
    count = 0
    async for item in items:
        operation.post(_Item(item))
        count += 1
        if count == 1:
            deadline = perf_counter() + MAX_BATCH_SECONDS
        if not items.has_arrived_items or count == MAX_BATCH_ITEMS or perf_counter() > deadline:
            break
    return count


class _UnreadItems:
    """Counts, in the loop, the items that the caller has yet to read."""

    def __init__(self, operation: Operation, limit: int) -> None:
        self._operation = operation
        self._limit = limit
        self._count = 0
        self._waiter = trio.lowlevel.ParkingLot()

    async def add(self, count: int) -> None:
        """Count the items that were just posted, and wait while too many are unread."""
        self._count += count
        remove = partial(self._remove, count)
        self._operation.call_in_caller(lambda: self._operation.loop.call_soon(remove))
        while self._count > self._limit:
            await self._waiter.park()

    def _remove(self, count: int) -> None:
        self._count -= count
        self._waiter.unpark()


class _ItemIterator(Generic[T]):
    """The caller's end of an iteration.

    This is not a generator, because a generator that Ctrl-C has interrupted looks exhausted.
    """

    def __init__(self, operation: Operation) -> None:
        self._operation = operation
        self._is_finished = False
        self._abort_reason: str | None = None

    def __iter__(self) -> _ItemIterator[T]:
        return self

    def __next__(self) -> T:
        if self._is_finished:
            raise StopIteration
        if self._abort_reason is not None:
            raise trio.ClosedResourceError(self._abort_reason)

        try:
            message = self._operation.receive()
            if isinstance(message, _Item):
                item: T = message.value
                return item
        except BaseException:
            self.abort("this iteration was interrupted, which cancelled it: start a new call")
            raise

        self._is_finished = True
        self._operation.post(Value(None))  # Other threads may be waiting for items too.
        message.unwrap()
        raise StopIteration

    def abort(self, reason: str) -> None:
        """Cancel the task, and make readers raise `trio.ClosedResourceError`."""
        self._operation.cancel()
        self._abort_reason = reason
        self._operation.post(Error(trio.ClosedResourceError(reason)))
