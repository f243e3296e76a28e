"""Values that tasks can wait for. This is the only module that uses trio-util."""

from collections.abc import AsyncGenerator, Callable
from collections.abc import Set as AbstractSet
from contextlib import aclosing
from functools import partial
from operator import ne
from typing import NoReturn

import trio
import trio_util

from .callables import as_bool
from .home_thread import HomeThread

wait_any = trio_util.wait_any


class _GuardedPredicate:
    """Saves a predicate's exception for the waiting task, so that setting a value never raises."""

    def __init__(self, value_or_predicate: object) -> None:
        self._predicate: Callable[..., object] = (
            value_or_predicate
            if callable(value_or_predicate)
            else lambda value, *_old: value == value_or_predicate
        )
        self.error: Exception | None = None

    def __call__(self, *values: object) -> bool:
        if self.error is None:
            try:
                return as_bool(self._predicate(*values))
            except Exception as error:
                self.error = error
        return True  # This wakes the waiting task, which then raises the error.

    def raise_if_failed(self) -> None:
        if self.error is not None:
            raise self.error


def _always_true(*_values: object) -> bool:
    return True


class AsyncValue[T]:
    """A read-only value that changes over time. Tasks can read it and wait for changes.

    The waiting methods work like trio-util's, except for ``held_for``. If a predicate raises, the
    exception is raised in the waiting task, never in the task that sets the value. Created by the
    library.

    Testing the truth of the object itself, or comparing it with a set or a list, raises
    `TypeError`: write ``if node.nodes.value:``.
    """

    __slots__ = ("_source", "_thread")

    def __init__(self, source: trio_util.AsyncValue[T]) -> None:
        self._source = source
        self._thread = HomeThread()

    @property
    def value(self) -> T:
        """The current value."""
        return self._source.value

    async def wait_value(
        self, value_or_predicate: T | Callable[[T], bool], *, held_for: float = 0.0
    ) -> T:
        """Wait until the value equals the one given, or the predicate holds, and return it.

        The value may have changed again by then. With ``held_for``, the current value is returned.

        Args:
          value_or_predicate: the value to wait for, or a predicate that takes the value.
          held_for: seconds for which the condition must hold without any interruption.

        Raises:
          Exception: any exception from the predicate.
        """
        self._thread.check()
        guard = _GuardedPredicate(value_or_predicate)
        if held_for > 0:
            return await self._wait_held(guard, held_for)
        value = await self._source.wait_value(guard)
        guard.raise_if_failed()
        return value

    async def _wait_held(self, guard: _GuardedPredicate, held_for: float) -> T:
        while True:
            await self._source.wait_value(guard)
            guard.raise_if_failed()
            if await self._stays_true(guard, held_for):
                return self.value

    async def _stays_true(self, guard: _GuardedPredicate, seconds: float) -> bool:
        broken = False

        # This is called on every assignment. So it also catches an interruption that ends before
        # this task runs again, or that happens just after the deadline.
        def breaks(value: object) -> bool:
            nonlocal broken
            broken = broken or not guard(value) or guard.error is not None
            return broken

        with trio.move_on_after(seconds):
            await self._source.wait_value(breaks)  # This checks the current value first.
        guard.raise_if_failed()
        return not broken

    async def wait_transition(
        self, value_or_predicate: T | Callable[[T, T], bool] = _always_true
    ) -> tuple[T, T]:
        """Wait until the value changes to the one given, or ``predicate(new, old)`` holds.

        Without an argument, any change matches.

        Returns ``(new, old)``. If several matching changes happen before this task runs, the last
        one is returned. An exception from the predicate is raised here.
        """
        self._thread.check()
        guard = _GuardedPredicate(value_or_predicate)
        values = await self._source.wait_transition(guard)
        guard.raise_if_failed()
        return values

    async def eventual_values(  # noqa: ASYNC900 - trio-util's API is a generator
        self, value_or_predicate: T | Callable[[T], bool] = _always_true, *, held_for: float = 0.0
    ) -> AsyncGenerator[T]:
        """Yield the current value and later ones. Values may be skipped, but never the latest.

        This is an async generator: close it with ``contextlib.aclosing``.

        Args:
          value_or_predicate: a value or a predicate. Values that do not match are skipped.
          held_for: seconds for which a value must match without interruption after a change. The
            value that is current at the end of that time is yielded.

        Raises:
          Exception: any exception from the predicate.
        """
        self._thread.check()
        guard = _GuardedPredicate(value_or_predicate)
        if held_for > 0:
            while True:
                value = await self._wait_held(guard, held_for)
                yield value  # noqa: ASYNC119 - callers use `aclosing`
                await self._source.wait_value(partial(ne, value))
        async with aclosing(self._source.eventual_values(guard)) as values:
            async for value in values:
                guard.raise_if_failed()
                yield value  # noqa: ASYNC119 - callers use `aclosing`

    async def transitions(  # noqa: ASYNC900 - trio-util's API is a generator
        self, value_or_predicate: T | Callable[[T, T], bool] = _always_true
    ) -> AsyncGenerator[tuple[T, T]]:
        """Iterate over changes, as ``(new, old)``.

        Changes that happen while the loop body runs are missed. If several matching changes happen
        before this task runs, only the last one is yielded.

        This is an async generator: close it with ``contextlib.aclosing``.
        """
        self._thread.check()
        guard = _GuardedPredicate(value_or_predicate)
        async with aclosing(self._source.transitions(guard)) as values:
            async for value in values:
                guard.raise_if_failed()
                yield value  # noqa: ASYNC119 - callers use `aclosing`

    def __bool__(self) -> NoReturn:
        raise TypeError(
            "an AsyncValue is neither true nor false: add `.value` to test its content, as in "
            "`if node.nodes.value:`, or write `is not None`"
        )

    def __eq__(self, other: object) -> bool:
        # Other comparisons are by identity, because dataclasses and mocks compare what they hold.
        if isinstance(other, AbstractSet | list):
            raise TypeError(
                f"an AsyncValue cannot be compared with a {type(other).__name__}: add `.value` to "
                "compare its content, as in `node.nodes.value == set()`"
            )
        return NotImplemented

    __hash__ = object.__hash__

    def __repr__(self) -> str:
        return f"<AsyncValue {self.value!r}>"


class SettableValue[T](trio_util.AsyncValue[T]):
    """The writable side of an `AsyncValue`. Values must be immutable and support ``!=``."""

    def __init__(self, value: T) -> None:
        super().__init__(value)
        self.view = AsyncValue(self)
