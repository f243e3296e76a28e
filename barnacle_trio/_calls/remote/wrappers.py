"""Calls the plain wrapper that a decorator has put around an ``async def``.

A wrapper may block, for example in `asyncio.run`, so it is called in a thread. What it returns is
awaited or iterated in the event loop, with the context variables that the wrapper has set.

A wrapper that finishes the call in its thread is really a plain function, whose calls must not
overlap by default. Only its result shows that it does not, which is reported to a `SlotGate`.
"""

import inspect
from collections.abc import AsyncIterable, AsyncIterator, Callable, Collection
from contextlib import nullcontext
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any

import trio

from barnacle_trio._base.callables import function_name, is_async
from barnacle_trio._base.errors import add_advice
from barnacle_trio._base.workarounds.thread_advice import is_no_loop_error
from barnacle_trio._calls.jobs.slot_gate import SlotGate
from .invocation import Around

type _Variables = dict[ContextVar[Any], Any]


def is_async_def(function: Callable[..., Any]) -> bool:
    """Return whether a function, or an object's ``__call__``, is defined with ``async def``."""
    return is_async(function) or any(
        map(inspect.isasyncgenfunction, (function, type(function).__call__))
    )


def is_plain_wrapper(function: Callable[..., Any]) -> bool:
    """Return whether a plain function wraps an ``async def``. A plain generator is no wrapper."""
    wrapped = inspect.unwrap(function, stop=inspect.isgeneratorfunction)
    return is_async_def(wrapped) and not is_async_def(function)


def adapt_call(wrapper: Callable[..., Any], gate: SlotGate) -> Callable[..., Any]:
    """Return a plain function, which returns a coroutine if the wrapper returns an awaitable."""

    def call(*args: Any, **kwargs: Any) -> Any:
        result, variables = _call(wrapper, args, kwargs, gate)
        return _finish(result, variables) if inspect.isawaitable(result) else result

    return call


def adapt_stream(
    wrapper: Callable[..., Any], gate: SlotGate, around: Around | None
) -> Callable[..., Any]:
    """Return an async function, which returns the wrapper's iterable.

    ``around`` encloses the wrapper in its thread, as it does a plain function.
    """

    def call(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, _Variables]:
        with (around or nullcontext)():
            return _call(wrapper, args, kwargs, gate)

    async def start(*args: Any, **kwargs: Any) -> Any:
        result, variables = await _run_in_own_thread(partial(call, args, kwargs))
        iterable = await _finish(result, variables)
        return _iterate(iterable) if isinstance(iterable, list | tuple) else iterable

    return start


async def _run_in_own_thread[T](function: Callable[[], T]) -> T:
    """Call a function in a thread, without waiting for the threads that the program is using."""
    if trio.lowlevel.in_trio_task():
        return await trio.to_thread.run_sync(function, limiter=trio.CapacityLimiter(1))

    import asyncio
    from concurrent.futures import ThreadPoolExecutor

    loop = asyncio.get_running_loop()
    executor = ThreadPoolExecutor(1)
    try:
        return await loop.run_in_executor(executor, copy_context().run, function)
    finally:
        executor.shutdown(wait=False)


def _call(
    wrapper: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any], gate: SlotGate
) -> tuple[Any, _Variables]:
    """Return the wrapper's result, and the context variables that it has set."""
    before = copy_context()
    try:
        result = wrapper(*args, **kwargs)
    except Exception as error:
        if is_no_loop_error(error, has_asyncio=True):
            add_advice(
                error,
                f"a decorator's wrapper around {function_name(wrapper)} runs in a thread because "
                "it is not async, but it used the event loop: define it with `async def`",
            )
        raise

    if inspect.isawaitable(result) or isinstance(result, AsyncIterable):
        gate.open()
    return result, {
        variable: value
        for variable, value in copy_context().items()
        if variable not in before or before[variable] is not value
    }


async def _finish(result: Any, variables: _Variables) -> Any:
    for variable, value in variables.items():
        variable.set(value)
    return await result if inspect.isawaitable(result) else result


async def _iterate(items: Collection[Any]) -> AsyncIterator[Any]:  # noqa: ASYNC900 - no cleanup
    for item in items:
        yield item
