"""A task that runs for as long as anybody needs it."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import trio


class SharedTask[T]:
    """The first block of `use` starts ``function`` in ``nursery``, and the last one cancels it.

    ``function`` takes ``task_status``, and must run until it is cancelled.
    """

    _value: T

    def __init__(self, nursery: trio.Nursery, function: Callable[..., Awaitable[Any]]) -> None:
        self._nursery = nursery
        self._function = function
        self._lock = trio.Lock()  # A new task must not start before the last has ended.
        self._users = 0
        self._scope = trio.CancelScope()
        self._ended = trio.Event()

    @asynccontextmanager
    async def use(self) -> AsyncIterator[T]:
        """Yield what the task has passed to ``started``, or raise its error from before that."""
        async with self._lock:
            if not self._users:
                self._scope, self._ended = trio.CancelScope(), trio.Event()
                self._value = await self._nursery.start(self._run)
            self._users += 1
        try:
            yield self._value
        finally:
            with trio.CancelScope(shield=True):
                await self._leave()

    async def _leave(self) -> None:
        async with self._lock:
            self._users -= 1
            if not self._users:
                self._scope.cancel("nothing needs it any more")
                await self._ended.wait()

    @trio.lowlevel.enable_ki_protection
    async def _run(self, *, task_status: trio.TaskStatus[T]) -> None:  # noqa: ASYNC128 - forwarded
        try:
            with self._scope:
                await self._function(task_status=task_status)
        finally:
            self._ended.set()
