"""Helpers that keep bugs in user code from crashing this library's tasks."""

import logging
import traceback
from contextvars import ContextVar
from types import TracebackType
from typing import Any

import trio

from .errors import printable

logger = logging.getLogger("barnacle_trio.barnacle")

# Seconds between the end of a drain and raising an error in the tasks that are still waiting. The
# delay gives the program time to cancel those tasks first.
DRAIN_CANCEL_DELAY = 0.2
# Passes of the event loop in which a program's cancellation reaches all its tasks.
CANCELLATION_PASSES = 20

# A Trio task, and the asyncio task for which it runs an operation. Child tasks inherit the pair.
proxied_task: ContextVar[tuple[trio.lowlevel.Task, object] | None] = ContextVar(
    "proxied task", default=None
)


def calling_task() -> object:
    """Return the current Trio task, or the asyncio task on whose behalf that task is running."""
    task = trio.lowlevel.current_task()
    proxy, caller = proxied_task.get() or (None, None)
    return caller if proxy is task else task


def tasks_waiting_for(task: Any) -> set[object]:
    """Return a result of `calling_task`, and the tasks that cannot end before it has."""
    if isinstance(task, trio.lowlevel.Task):
        nursery = task.parent_nursery
        return {task} if nursery is None else {task, *tasks_waiting_for(nursery.parent_task)}

    import asyncio

    graphs = [graph] if (graph := asyncio.capture_call_graph(task, limit=0)) else []
    for graph in graphs:  # The list grows until it has the whole tree.
        graphs += graph.awaited_by
    return {graph.future for graph in graphs}


def is_cancelled_asyncio_task(task: Any) -> bool:
    """Return whether a result of `calling_task` is an asyncio task that was cancelled."""
    return not isinstance(task, trio.lowlevel.Task) and task.cancelling() > 0


async def let_cancellations_spread() -> None:
    """Yield to the event loop often enough for the program to cancel its own tasks.

    No event reports that: the program may first leave a few blocks, and asyncio passes a
    cancellation on to one level of tasks in each pass. Seconds are no measure on a slow event loop.
    Never use this to order the steps of this library, which have events.
    """
    for _ in range(CANCELLATION_PASSES):
        await trio.lowlevel.checkpoint()


class log_cleanup_errors:
    """A context manager that logs and drops exceptions raised in a group with `trio.Cancelled`.

    A nursery that is cancelled while one of its tasks fails raises a group of both. Neither
    ``except Exception`` nor a cancel scope catches such a group completely.
    """

    def __init__(self, what: str) -> None:
        self._what = what

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, _type: object, error: BaseException | None, _traceback: TracebackType | None
    ) -> None:
        if not isinstance(error, BaseExceptionGroup):
            return

        cancelled, others = error.split(trio.Cancelled)
        if cancelled is None or not isinstance(others, ExceptionGroup):
            return

        log_cleanup_error(self._what, others)
        try:
            raise cancelled from None
        finally:
            del cancelled, others, error  # Their tracebacks refer to this frame.


def log_cleanup_error(what: str, error: BaseException) -> None:
    """Log an exception that no caller gets, because the caller was cancelled."""
    logger.warning("%s raised an exception during cancellation", what, exc_info=error)


async def close_generator(generator: Any) -> None:
    """Like ``generator.aclose()``, but also for a generator that has yielded inside a nursery.

    A nursery or a task group wraps the `GeneratorExit` in a group, which ``aclose`` would raise.
    """
    try:
        await generator.aclose()
    except BaseExceptionGroup as group:
        _exits, others = group.split(GeneratorExit)
        if others is not None:
            raise others from None


def cancelled_at_yield_error(what: str) -> RuntimeError:
    """Return the error for a generator whose cancellation reached the library instead of itself."""
    return RuntimeError(
        f"{what} was cancelled while it was paused at a `yield`, probably by its own timeout, "
        "nursery or task group: yield outside the timeout, and end the generator with `return`"
    )


def escape_traceback(record: logging.LogRecord) -> bool:
    """A log filter that keeps the message of an exception from forging lines or terminal codes.

    Such a message often quotes a peer's data. The record keeps its exception, for error trackers.
    """
    if record.exc_info and record.exc_info[1] is not None:
        parts = traceback.format_exception(record.exc_info[1])
        escaped = list(map(_escape_part, parts))
        if escaped != parts:  # Otherwise, it is left to the user's formatter.
            record.exc_text = "".join(escaped).removesuffix("\n")
    return True


def _escape_part(part: str) -> str:
    """Escape a frame or a message of a traceback, and indent all its lines but the first."""
    # A message can quote megabytes of an argument, and `printable` visits each character.
    first, *rest = (line if line.isprintable() else printable(line) for line in part.split("\n"))
    if first:  # The sentence between two chained exceptions starts with an empty line.
        rest = [f"    {line}" if line[:1].strip() else line for line in rest]
    return "\n".join([first, *rest])


logger.addFilter(escape_traceback)


class Contained(Exception):
    """Wraps an exception of user code, such as `SystemExit`, that would end the program."""

    def __init__(self, error: BaseException) -> None:
        super().__init__(error)
        self.error = error
        self.__cause__ = error

    def __repr__(self) -> str:
        return repr(self.error)
