"""Runs one operation in a client's loop, while the caller's thread waits for its results."""

from __future__ import annotations

from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Generic, NamedTuple, Protocol, TypeAlias, TypeVar

import trio
from outcome import Error, Outcome, Value

from barnacle_trio._node.node import Node
from ._loop import WAKE_INTERVAL
from ._session import Session

T = TypeVar("T")

OpenItems: TypeAlias = Callable[[Node], AbstractAsyncContextManager[AsyncIterable[T]]]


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

    def cancel(self) -> None:
        """Cancel the task, without waiting for it."""
        self.loop.call_soon(self._scope.cancel)

    def receive(self) -> _Item | Outcome[Any]:
        """Wait for the next item or the outcome. Ctrl-C cancels the task."""
        try:
            while isinstance(message := self._next_message(), _Request):
                message.function()
        except BaseException:
            self.cancel()
            raise
        return message

    def _next_message(self) -> _Item | _Request | Outcome[Any]:
        while True:
            self.loop.check_caller()
            has_ended = self.loop.has_ended
            try:
                return self._messages.get(not has_ended, WAKE_INTERVAL)
            except Empty:
                if has_ended:
                    return Error(self.loop.end_error())

    async def _run(
        self, function: Callable[[Session], Awaitable[object]], session: Session
    ) -> None:
        with self._scope:
            try:
                self.post(Value(await function(session)))
            except Exception as error:
                self.post(Error(error))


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

    The task stays about ``read_ahead`` items ahead of the caller. Leaving the block cancels it.
    """
    free_slots = trio.Semaphore(read_ahead)

    async def forward(session: Session) -> None:
        with session.reachability.required(needs_discovery) as scope:
            async with open_items(session.node) as items:
                operation.post(_Item(None))  # This lets the caller enter its block.
                async for item in items:
                    operation.post(_Item(item))
                    with session.reachability.suspended(scope):
                        await free_slots.acquire()

    iterator: _ItemIterator[T] = _ItemIterator(operation, free_slots)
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


class _ItemIterator(Generic[T]):
    """The caller's end of an iteration.

    This is not a generator, because a generator that Ctrl-C has interrupted looks exhausted.
    """

    def __init__(self, operation: Operation, free_slots: trio.Semaphore) -> None:
        self._operation = operation
        self._free_slots = free_slots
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
                self._operation.loop.call_soon(self._free_slots.release)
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


class CallerIterator(Generic[T]):
    """An async iterator for the loop, which advances a user's iterator in the caller's thread.

    The iterator may block, or work only in that thread, as database cursors do. It is advanced only
    when the loop asks for a value, so it may change an object that it has yielded before.
    """

    def __init__(self, operation: Operation, iterable: Iterable[T]) -> None:
        self._operation = operation
        self._iterator = iter(iterable)
        self._send, self._receive = trio.open_memory_channel[Outcome[T]](1)

    def __aiter__(self) -> CallerIterator[T]:
        return self

    async def __anext__(self) -> T:
        self._operation.post(_Request(self._advance))
        return (await self._receive.receive()).unwrap()

    def _advance(self) -> None:
        outcome: Outcome[T]
        try:
            outcome = Value(next(self._iterator))
        except StopIteration:
            outcome = Error(StopAsyncIteration())
        except Exception as error:
            outcome = Error(error)
        self._operation.loop.call_soon(partial(self._send.send_nowait, outcome))
