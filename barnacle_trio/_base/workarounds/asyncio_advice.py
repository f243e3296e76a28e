"""Explains the errors of asyncio code that was run on Trio by mistake."""

import sys
from traceback import walk_tb

from barnacle_trio._base.errors import add_advice

_DIAGNOSIS = "this function ran on Trio, but it needs asyncio"
_USE_WRAPPER = "pass aio.in_asyncio(function) instead of the function"
_USE_ASYNCIO = "start the worker with `barnacle serve --loop asyncio`, or with aio.open_node()"

# What Trio says if a task awaits an asyncio future, and aiohttp if there is no asyncio task.
_MESSAGES = ("unrecognized yield message", "should be used inside a task")
_NO_LOOP_MESSAGE = "no running event loop"
# Without a current asyncio task, these modules raise various errors of the following types.
_ASYNCIO_MODULES = ("asyncio.", "anyio._backends._asyncio")
_ERROR_TYPES = (RuntimeError, TypeError, AssertionError, AttributeError)
# If one of these modules is in a traceback, the code did run in an asyncio task.
_TASK_RUNNERS = {
    "barnacle_trio._execution.asyncio_executor",
    "asyncio.runners",
    "concurrent.futures._base",
}


def is_in_asyncio_loop() -> bool:
    """Return whether an asyncio loop is running in this thread, without importing asyncio."""
    asyncio = sys.modules.get("asyncio")
    try:
        return asyncio is not None and asyncio.get_running_loop() is not None
    except RuntimeError, AttributeError:  # Another thread may still be importing asyncio.
        return False


def add_asyncio_advice(error: BaseException, *, in_worker: bool = False) -> None:
    """Add a note with advice to an error, if asyncio code raised it in a Trio task.

    In a program without an asyncio loop, there is advice only ``in_worker``: for a remote function
    or a lifespan.
    """
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            add_asyncio_advice(member, in_worker=in_worker)
    elif type(error) not in _ERROR_TYPES:
        return
    elif is_in_asyncio_loop():
        if _needed_asyncio(error, _MESSAGES):
            add_advice(error, f"{_DIAGNOSIS}: {_USE_WRAPPER}")
    elif in_worker and _needed_asyncio(error, (*_MESSAGES, _NO_LOOP_MESSAGE)):
        add_advice(error, f"{_DIAGNOSIS}: {_USE_ASYNCIO}")


def _needed_asyncio(error: BaseException, messages: tuple[str, ...]) -> bool:
    message = error.args[0] if error.args else ""
    if not isinstance(message, str):
        return False

    modules = [str(frame.f_globals.get("__name__")) for frame, _ in walk_tb(error.__traceback__)]
    if _TASK_RUNNERS.intersection(modules):
        return False

    return any(text in message for text in messages) or any(
        module.startswith(_ASYNCIO_MODULES) for module in modules
    )
