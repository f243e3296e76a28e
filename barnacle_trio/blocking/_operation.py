"""Runs one operation in a client's loop, while the caller's thread waits for its results."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple, Protocol, Self, cast

import trio
from outcome import Error, Outcome, Value

from barnacle_trio._calls.remote.caller import Caller
from ._loop import WAKE_INTERVAL
from ._reachability import HasWorker
from ._session import Session

# Waits for one or more items. After the last one, it raises `StopAsyncIteration`.
type ReadAhead = Callable[[], Awaitable[list[Any]]]


class Loop(Protocol):
    """The interface through which a blocking thread runs tasks in a Trio event loop.

    `LoopThread` implements it, and documents the methods.
    """

    @property
    def has_ended(self) -> bool: ...
    def end_error(self) -> Exception: ...
    def check_caller(self) -> None: ...
    def get_caller(self) -> Caller: ...
    def run_as_caller[T](self, function: Callable[..., T], *args: Any) -> T: ...
    def start_task(self, function: Callable[[Session], Awaitable[None]]) -> None: ...
    def call_soon(self, function: Callable[[], object]) -> None: ...
    def wait_for_cleanup(self) -> None: ...


class _Item(NamedTuple):
    """A message from the event loop to the caller's thread, with one item of an iteration."""

    value: Any


class _Request(NamedTuple):
    """A message from the event loop that asks the caller's thread to call ``function``."""

    function: Callable[[], None]


class Operation:
    """A Trio task that works for a blocking caller, and a queue of messages to that caller."""

    def __init__(self, loop: Loop) -> None:
        self.loop = loop
        self._scope = trio.CancelScope()
        self._messages: SimpleQueue[_Item | _Request | Outcome[Any]] = SimpleQueue()
        self.post = self._messages.put

    def start(self, function: Callable[[Session], Awaitable[object]]) -> None:
        """Run ``function(session)`` in a new task, and post its `Outcome` as the last message."""
        self.loop.start_task(partial(self._run, function))

    def call_in_caller(self, function: Callable[[], None]) -> None:
        """Have the caller's thread call a function, once it has received all earlier items."""
        self.post(_Request(function))

    def cancel(self) -> None:
        """Cancel the task, without waiting for it."""
        self.loop.call_soon(self._scope.cancel)

    def receive(self) -> _Item | Outcome[Any]:
        """Block until the task posts an item or its final `Outcome`, and return that message.

        Functions from `call_in_caller` are run meanwhile. Ctrl-C cancels the task.
        """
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


def next_message[T](loop: Loop, messages: SimpleQueue[T]) -> T | Error:
    """Block until ``messages`` has a message, and return it.

    If the event loop ends first, return an `outcome.Error` with the reason.
    """
    while True:
        loop.check_caller()
        has_ended = loop.has_ended
        try:
            return messages.get(not has_ended, WAKE_INTERVAL)
        except Empty:
            if has_ended:
                return Error(loop.end_error())


def run_blocking[T](loop: Loop, function: Callable[[Session], Awaitable[T]]) -> T:
    """Run a function in the loop and return its result. Ctrl-C cancels the function."""
    operation = Operation(loop)
    try:
        operation.start(function)
        outcome = operation.receive()
    except BaseException:
        operation.cancel()
        raise

    assert not isinstance(outcome, _Item), "only iterations post items"  # noqa: S101
    try:
        result: T = outcome.unwrap()
    finally:
        del outcome  # An exception would form a cycle with this frame, and keep the arguments.
    return result


@contextmanager
def iterate_blocking[T](
    iterator: ItemIterator[T],
    block: AbstractAsyncContextManager[ReadAhead],
    has_worker: HasWorker,
    *,
    max_unread: int,
) -> Iterator[Iterator[T]]:
    """Let the current thread iterate over items that a task in the event loop produces.

    The task enters ``block``, which yields a function that reads items, and forwards the items to
    ``iterator``. It forwards them in batches, because a thread switch costs far more than an item,
    and pauses while more than ``max_unread`` are unread. Leaving the ``with`` block cancels the
    task.
    """
    operation = iterator.operation
    unread = _UnreadItems(max_unread)

    async def forward(session: Session) -> None:
        with session.reachability.required(has_worker) as scope:
            async with block as read_ahead:
                operation.post(_Item(None))  # This lets the caller enter its block.
                with suppress(StopAsyncIteration):
                    while True:
                        count = _post_items(operation, await read_ahead())
                        with session.reachability.suspended(scope):
                            await unread.add(count, operation)

    try:
        operation.start(forward)
        iterator.wait_until_open()
        yield iterator
    finally:
        iterator.abort(
            "the `with` block of this iterator has ended: read the items inside the block"
        )
        operation.loop.wait_for_cleanup()


def _post_items(operation: Operation, items: list[Any]) -> int:
    for item in items:
        operation.post(_Item(item))
    return len(items)


class _UnreadItems:
    """Applies backpressure: counts the items that the caller's thread has not read yet.

    It is used only in the event loop. The operation's queue refers to it, so it must not refer to
    the operation: that cycle would keep the unread items in memory.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._count = 0
        self._waiter = trio.lowlevel.ParkingLot()

    async def add(self, count: int, operation: Operation) -> None:
        """Count the items that were just posted, and wait while too many are unread."""
        self._count += count
        operation.call_in_caller(partial(operation.loop.call_soon, partial(self._remove, count)))
        while self._count > self._limit:
            await self._waiter.park()

    def _remove(self, count: int) -> None:
        self._count -= count
        self._waiter.unpark()


class ItemIterator[T]:
    """A blocking iterator over the items that a task in the event loop forwards.

    Subclasses convert each item, in the caller's thread. This is not a generator, because a
    generator that Ctrl-C has interrupted looks exhausted.
    """

    def __init__(self, loop: Loop) -> None:
        self.operation = Operation(loop)
        self._is_finished = False
        self._abort_reason: str | None = None

    def _load(self, value: Any) -> T:
        """Convert a value from the event loop to the item that the iterator returns."""
        raise NotImplementedError

    def _end(self, error: Exception | None) -> Exception:
        """Return the exception that ends the iteration. ``error`` is None after a normal end."""
        return StopIteration() if error is None else error

    def wait_until_open(self) -> None:
        """Block until the task is ready to produce items. If it fails first, raise its error."""
        if isinstance(message := self.operation.receive(), Error):
            try:
                raise self._finish(message)
            finally:
                del message

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        if self._is_finished:
            raise StopIteration
        if self._abort_reason is not None:
            raise trio.ClosedResourceError(self._abort_reason)

        try:
            message = self.operation.receive()
            if isinstance(message, _Item):
                try:
                    return self._load(message.value)
                except Exception as error:
                    self.operation.cancel()
                    message = Error(error)
        except BaseException:
            self.abort("this iteration was interrupted, which cancelled it: start a new call")
            raise

        try:
            raise self._finish(message)
        finally:
            del message  # An exception would form a cycle with this frame.

    def _finish(self, outcome: Outcome[Any]) -> Exception:
        self._is_finished = True
        self.operation.post(Value(None))  # Other threads may be waiting for items too.
        return self._end(cast(Exception, outcome.error) if isinstance(outcome, Error) else None)

    def abort(self, reason: str) -> None:
        """Cancel the task, and make readers raise `trio.ClosedResourceError`."""
        self.operation.cancel()
        self._abort_reason = reason
        self.operation.post(Error(trio.ClosedResourceError(reason)))
