"""Moves a user's function from a thread to the event loop if it turns out to need the loop.

A function that is not ``async def`` runs in a thread, because it may block. But some only prepare a
coroutine, such as ``lambda: trio.sleep_until(trio.current_time() + 1)``, and fail in a thread.
Only that failure distinguishes the two kinds.
"""

from __future__ import annotations

import inspect
import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from barnacle_trio._util.callables import function_name, is_async

logger = logging.getLogger("barnacle_trio.node")

# How Trio, sniffio and AnyIO report that this thread has no event loop.
_NO_LOOP_MESSAGES = (
    "must be called from async context",
    "Cannot be used outside of a run context",
    "unknown async library, or not in async context",
    "Not currently running on any asynchronous event loop",
)
_NO_ASYNCIO_LOOP_MESSAGE = "no running event loop"

# How Python, Trio and AnyIO report that a plain function called an async one in a way that fails.
_AWAIT_MISTAKES = ("'coroutine'", "unrecognized yield message", "inside an AnyIO worker thread")
_THREAD_ADVICE = "a plain function calls remote functions through blocking.current_client()"

# The functions that were moved to the event loop, by id: a callable object may not be hashable.
_moved: WeakValueDictionary[int, object] = WeakValueDictionary()


def is_no_loop_error(error: BaseException, *, has_asyncio: bool) -> bool:
    """Return whether an error says that the event loop was used from another thread.

    ``has_asyncio`` says whether the node runs in an asyncio loop. If not, asyncio code would fail
    in the node's thread too.
    """
    if isinstance(error, AttributeError):  # raised by `Nursery.start_soon`
        return error.name == "runner" and isinstance(error.obj, threading.local)

    if not isinstance(error, RuntimeError):
        return False
    return str(error).startswith(_NO_LOOP_MESSAGES) or (has_asyncio and _is_from_asyncio(error))


def _is_from_asyncio(error: BaseException) -> bool:
    return str(error).startswith(_NO_ASYNCIO_LOOP_MESSAGE)


def runs_in_loop(function: object) -> bool:
    """Return whether `move_to_loop` has marked a function to be called in the event loop."""
    return id(_identity(function)) in _moved


def move_to_loop(function: object, error: BaseException) -> None:
    """Record that a function needs the event loop. The caller should retry it in the loop.

    Args:
      function: the function that failed in a thread.
      error: its error, for which `is_no_loop_error` is true.

    Raises:
      RuntimeError: ``function`` is an ordinary synchronous function, which could block the loop.
    """
    if not _may_return_coroutine(function):
        raise needs_async_def(function, error) from error

    if not runs_in_loop(function):
        identity = _identity(function)
        _moved[id(identity)] = identity
        logger.warning(
            "%s failed in a thread because it needs the event loop, so the call is retried there. "
            "It is called in the event loop from now on, and must not block. Define it with "
            "`async def` to avoid the failed attempt",
            function_name(function),
        )


def needs_async_def(function: object, error: BaseException) -> RuntimeError:
    """Return the error for a function that used the event loop from its thread."""
    alternative = "or use trio.from_thread; to call remote functions, use blocking.current_client()"
    if _is_from_asyncio(error):
        alternative = "and wrap it in aio.in_asyncio"
    advice = RuntimeError(
        f"{function_name(function)} runs in a thread because it is not async, but it used the "
        f"event loop ({error}): define it with `async def`, {alternative}"
    )
    advice.__cause__ = error
    return advice


def add_thread_advice(error: BaseException) -> None:
    """Extend an error's message, if it suggests that a plain function used a node wrongly.

    A note would not do, because remote callers get only the type and the message.
    """
    match error.args:
        case [str(message)] if isinstance(error, (TypeError, AttributeError, RuntimeError)):
            if _THREAD_ADVICE not in message and any(text in message for text in _AWAIT_MISTAKES):
                error.args = (f"{message} ({_THREAD_ADVICE})",)


async def call_in_loop(function: Callable[..., Any], *args: Any) -> Any:
    """Call a function, and await its result if that is awaitable."""
    result = function(*args)
    if inspect.isawaitable(result):
        return await result
    return result


def _may_return_coroutine(function: object) -> bool:
    """Return whether this is a lambda, a callable object, or wraps an async function."""
    function = _without_arguments(function)
    if not inspect.isfunction(function):
        return not inspect.isroutine(function)
    if function.__name__ == "<lambda>":
        return True

    # A decorator without `functools.wraps` has the function only in its closure.
    wrapped = [inspect.unwrap(function, stop=_is_async_def)]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the cell is empty
            wrapped.append(cell.cell_contents)
    return any(_is_async_def(candidate) for candidate in wrapped)


def _is_async_def(function: object) -> bool:
    return is_async(function) or inspect.isasyncgenfunction(function)


def _without_arguments(function: object) -> object:
    """Return the function behind partials and bound methods."""
    while isinstance(function, partial):
        function = function.func
    return function.__func__ if inspect.ismethod(function) else function


def _identity(function: object) -> object:
    """Return the stable, weakly referenceable object that represents a function in `_moved`."""
    if inspect.ismethod(function):
        function = function.__func__  # each lookup creates a new bound method

    supports_weak_references = type(function).__weakrefoffset__ != 0
    return function if supports_weak_references else type(function)
