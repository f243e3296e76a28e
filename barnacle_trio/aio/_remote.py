"""Lets `Node.run_many` read an async iterable that is written for asyncio."""

from collections.abc import AsyncGenerator, AsyncIterable
from typing import Any

from barnacle_trio._base.user_code import close_generator
from ._functions import in_asyncio


def iterated_on_asyncio(items: AsyncIterable[Any]) -> AsyncIterable[Any]:
    """Return a Trio async generator that reads ``items`` in a task of the current asyncio loop."""

    async def arguments() -> AsyncGenerator[Any]:  # noqa: ASYNC900 - `in_asyncio` closes it
        try:
            async for item in items:
                yield item
        finally:
            if isinstance(items, AsyncGenerator):
                await close_generator(items)

    arguments.__qualname__ = "the iterable of run_many"  # Errors and logs show this name.
    adapted: AsyncIterable[Any] = in_asyncio(arguments)()
    return adapted
