"""Recognizes the SIGINT handler that `asyncio.run` installs."""

import asyncio
from functools import partial
from typing import Any


def runner_task(handler: object) -> asyncio.Task[Any] | None:
    """Return the main task, if ``handler`` is the SIGINT handler of an `asyncio.Runner`.

    If the form of that handler changes, this returns None, and it is treated like any other.
    """
    if not isinstance(handler, partial):
        return None
    if not isinstance(getattr(handler.func, "__self__", None), asyncio.Runner):
        return None
    task: asyncio.Task[Any] | None = handler.keywords.get("main_task")
    return task
