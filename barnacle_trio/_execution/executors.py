"""Chooses the executor for a user function."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, nullcontext
from functools import cached_property, partial
from inspect import isasyncgenfunction, isfunction
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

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
    from .process_pool import ProcessPool

ExecutorClass: TypeAlias = Callable[
    [Callable[..., Any], str, SharedTasks, Encoder | None], Executor
]

_WRAPPER_ATTRIBUTE = "_barnacle_wrapper"
_IMMUTABLE_TYPES = frozenset({int, float, bool, bytes, str, Atom, type(None)})


class _WrapperInfo(NamedTuple):
    wrapper: Callable[..., Any]
    function: Callable[..., Any]
    executor_class: ExecutorClass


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
    ) -> Executor:
        """Return the executor for a function or a generator function.

        Args:
          function: the user's function.
          encode: see `Executor`.
          snapshot: an alternative to ``encode``, for callers that encode a result immediately.
            In threads and asyncio tasks, other code could change a result before the caller gets
            it, so there it is replaced by its encoded form.
          thread: where the function runs if it is not async. By default, it runs in any thread.
        """
        name = function_name(function)
        if _is_in_process(function):
            from .process_executor import ProcessExecutor

            return ProcessExecutor(function, name, self._tasks, encode, self._processes)

        encode_early = self._snapshot if snapshot else encode
        info = _find_wrapper(function)
        if info is not None:
            return info.executor_class(info.function, name, self._tasks, encode_early)

        if is_async(function) or isasyncgenfunction(function):
            return TaskExecutor(function, name, self._tasks, encode)

        return ThreadExecutor(function, name, self._tasks, encode_early, self.threads, thread)


def register_wrapper(
    wrapper: Callable[..., Any], function: Callable[..., Any], executor_class: ExecutorClass
) -> None:
    """Mark ``wrapper`` as a stand-in for ``function``.

    When `Executors.create` is given ``wrapper``, it returns an ``executor_class`` for ``function``.
    """
    setattr(wrapper, _WRAPPER_ATTRIBUTE, _WrapperInfo(wrapper, function, executor_class))


def decorate(
    function: Callable[..., Any], decorator: Callable[[Callable[..., Any]], Callable[..., Any]]
) -> Callable[..., Any]:
    """Apply a decorator, so that the result runs in the same kind of executor as ``function``."""
    info = _find_wrapper(function)
    if info is None:
        return decorator(function)

    decorated = decorator(info.function)
    register_wrapper(decorated, decorated, info.executor_class)
    return decorated


def _is_in_process(function: Any) -> bool:
    """Return whether a function comes from `in_process`, without loading that feature."""
    module = sys.modules.get(f"{__package__}.process_executor")
    return isinstance(function, getattr(module, "InProcess", ()))


def _find_wrapper(function: Any) -> _WrapperInfo | None:
    if type(function) is partial:
        info = _find_wrapper(function.func)
        if info is None:
            return None
        return info._replace(function=partial(info.function, *function.args, **function.keywords))

    info = vars(function).get(_WRAPPER_ATTRIBUTE) if isfunction(function) else None
    # `functools.wraps` copies the attribute to the user's decorators, which must not be bypassed.
    return info if info is not None and info.wrapper is function else None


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
