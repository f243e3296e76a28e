"""Chooses the executor for a user function."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, closing, nullcontext
from functools import cached_property, partial
from inspect import isasyncgenfunction, isfunction
from typing import TYPE_CHECKING, Any

import trio

from barnacle_trio._util.callables import function_name, is_async
from barnacle_trio.etf import Atom, Limits
from barnacle_trio.etf._encode import pre_encode
from .executor import Encoder, Executor
from .running import RunningCalls
from .shared_tasks import SharedTasks
from .task_executor import TaskExecutor
from .thread_executor import ThreadExecutor
from .thread_pool import DedicatedThread, ThreadPool

if TYPE_CHECKING:
    import asyncio

    from .process_pool import ProcessPool

# `aio.in_asyncio` gives its wrapper this attribute: the wrapper, the function and the loop.
IN_ASYNCIO_ATTRIBUTE = "_barnacle_in_asyncio"

_IMMUTABLE_TYPES = frozenset({int, float, bool, bytes, str, Atom, type(None)})


class Executors:
    """Creates the executors of one node, which share its tasks, threads and processes."""

    def __init__(self, nursery: trio.Nursery, limits: Limits) -> None:
        self.running = RunningCalls()
        self.threads = ThreadPool()
        self._tasks = SharedTasks(nursery)
        self._nursery = nursery
        self._snapshot = partial(_snapshot, limits)

    @cached_property
    def _processes(self) -> ProcessPool:
        from .process_pool import ProcessPool

        return ProcessPool(self._nursery.start_soon)

    def thread_for(self, name: str, slots: int) -> AbstractContextManager[DedicatedThread | None]:
        """Open the thread of a job function. With several slots, it has none of its own."""
        if slots > 1:
            return nullcontext()
        return closing(DedicatedThread(self.threads, name, "job functions"))

    def create(
        self,
        function: Any,
        *,
        encode: Encoder | None = None,
        snapshot: bool = False,
        thread: DedicatedThread | None = None,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> Executor:
        """Return the executor for a function or a generator function.

        Args:
          function: the user's function.
          encode: see `Executor`.
          snapshot: an alternative to ``encode``, for callers that encode a result immediately.
            In threads and asyncio tasks, other code could change a result before the caller gets
            it, so there it is replaced by its encoded form.
          thread: where the function runs if it is not async. By default, it runs in any thread.
          loop: the asyncio loop in which its async code runs. By default, that runs on Trio, unless
            the function comes from `aio.in_asyncio`.
        """
        name = function_name(function)
        if _is_in_process(function):
            from .process_executor import ProcessExecutor

            return ProcessExecutor(function, name, self._tasks, encode, self._processes)

        encode_early = self._snapshot if snapshot else encode
        if loop is None:
            function, loop = unwrap_in_asyncio(function)
        runs_async = is_async(function) or isasyncgenfunction(function)

        if loop is not None:
            from .asyncio_executor import AsyncioExecutor, awaited_in_asyncio

            if runs_async:
                return AsyncioExecutor(loop, function, name, self._tasks, encode_early)
            function = awaited_in_asyncio(loop, name, function)

        if runs_async:
            return TaskExecutor(function, name, self._tasks, encode)
        return ThreadExecutor(function, name, self._tasks, encode_early, self.threads, thread)


def unwrap_in_asyncio(function: Any) -> tuple[Any, asyncio.AbstractEventLoop | None]:
    """Undo `aio.in_asyncio`: return the function, and its loop if it had that wrapper."""
    if type(function) is partial:
        inner, loop = unwrap_in_asyncio(function.func)
        if loop is not None:
            return partial(inner, *function.args, **function.keywords), loop
    elif isfunction(function) and IN_ASYNCIO_ATTRIBUTE in vars(function):
        wrapper, inner, loop = vars(function)[IN_ASYNCIO_ATTRIBUTE]
        # `functools.wraps` copies the attribute to user decorators, which must not be bypassed.
        if wrapper is function:
            return inner, loop
    return function, None


def _is_in_process(function: Any) -> bool:
    """Return whether a function comes from `in_process`, without loading that feature."""
    module = sys.modules.get(f"{__package__}.process_executor")
    return isinstance(function, getattr(module, "InProcess", ()))


def _snapshot(limits: Limits, result: Any) -> Any:
    """Encode ``result`` in advance, so that later changes to it do not affect what is sent.

    A result that cannot be encoded is returned unchanged, and causes an error only if it is sent.
    """
    if type(result) in _IMMUTABLE_TYPES:
        return result

    try:
        return pre_encode(result, limits)
    except Exception:
        return result
