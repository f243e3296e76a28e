"""Explains the errors of a function that is not async, but uses the event loop from its thread."""

import threading

from barnacle_trio._base.callables import function_name
from barnacle_trio._base.errors import add_advice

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


def add_no_loop_advice(error: BaseException, function: object, *, has_asyncio: bool) -> None:
    """Add a note with advice to an error, if ``function`` used the event loop from its thread."""
    if not is_no_loop_error(error, has_asyncio=has_asyncio):
        return

    alternative = "or use trio.from_thread; to call remote functions, use blocking.current_client()"
    if _is_from_asyncio(error):
        alternative = "and wrap it in aio.in_asyncio"
    add_advice(
        error,
        f"{function_name(function)} runs in a thread because it is not async, but it used the "
        f"event loop: define it with `async def`, {alternative}",
    )


def add_thread_advice(error: BaseException) -> None:
    """Add a note with advice to an error, if a plain function seems to have used a node wrongly."""
    match error.args:
        case [str(message)] if isinstance(error, (TypeError, AttributeError, RuntimeError)):
            if any(text in message for text in _AWAIT_MISTAKES):
                add_advice(error, _THREAD_ADVICE)
