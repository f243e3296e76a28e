"""Chooses the executor for a user function."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, closing, nullcontext
from functools import partial
from inspect import isasyncgenfunction, isfunction
from typing import TYPE_CHECKING, Any

import trio

from barnacle_trio._base.callables import function_name, is_async
from barnacle_trio._base.forks import cached_property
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

# `aio.in_asyncio` sets this attribute on its wrapper, to ``(wrapper, function, loop)``.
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
        """Return a context manager that provides a `DedicatedThread` for a job function.

        ``slots`` is how many calls of the function may run concurrently. If that is more than one,
        the context manager yields None, and the calls use the node's thread pool.
        """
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
          encode: applied to each result as soon as the function returns it.
          snapshot: use this instead of ``encode`` if the caller encodes each result on receipt.
            Results from threads and asyncio tasks are then encoded in advance, because other code
            could modify them before the caller receives them.
          thread: the thread for a sync function. By default, the node's thread pool is used.
          loop: the asyncio loop for an async function. By default, the function runs on Trio,
            unless it was wrapped with `aio.in_asyncio`.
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
    """Return the function inside an `aio.in_asyncio` wrapper, and the wrapper's asyncio loop.

    For any other function, return ``(function, None)``.
    """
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
    """Return whether a function was wrapped with `in_process`, without importing `InProcess`."""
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
