"""Adapts what asyncio code passes to `Node.serve` and `Node.run_many`, so it runs on asyncio."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator, AsyncIterable
from functools import partial, wraps
from typing import Any

from barnacle_trio._execution.asyncio_executor import AsyncioExecutor, run_in_asyncio
from barnacle_trio._execution.executors import register_wrapper
from barnacle_trio._execution.process_executor import InProcess
from barnacle_trio._remote.handler import Handler
from ._functions import in_asyncio


def handled_on_asyncio(loop: asyncio.AbstractEventLoop, handler: Handler) -> Handler:
    """Make the async code of a remote function's handler run in tasks of an asyncio loop."""
    if isinstance(handler, InProcess):
        return handler
    if inspect.iscoroutinefunction(handler) or inspect.isasyncgenfunction(handler):
        register_wrapper(handler, handler, partial(AsyncioExecutor, loop))
        return handler

    # The handler runs in a thread, but returns a coroutine if its function does, as a lambda can.
    @wraps(handler)
    def call(request: Any) -> Any:
        result = handler(request)
        if inspect.iscoroutine(result):
            return run_in_asyncio(loop, handler.__qualname__, lambda: result)
        return result

    return call


def iterated_on_asyncio(items: AsyncIterable[Any]) -> AsyncIterable[Any]:
    """Return a Trio async generator that reads ``items`` in a task of the current asyncio loop."""

    async def arguments() -> AsyncGenerator[Any, None]:  # noqa: ASYNC900 - `in_asyncio` closes it
        try:
            async for item in items:
                yield item
        finally:
            if isinstance(items, AsyncGenerator):
                await items.aclose()

    adapted: AsyncIterable[Any] = in_asyncio(arguments)()
    return adapted
