"""Runs async functions in Trio tasks, and copies the items of async generators."""

from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from functools import partial
from time import perf_counter
from typing import Any

from barnacle_trio._base.user_code import close_generator
from .containment import call_contained
from .executor import Encoder, Executor
from .failure import Failure
from .item_buffer import ItemBuffer
from .running import track_coroutine
from .shared_tasks import TIME_SLICE, SharedTasks


class TaskExecutor(Executor):
    """Runs an async function or an async generator in the event loop."""

    def __init__(
        self, function: Callable[..., Any], name: str, tasks: SharedTasks, encode: Encoder | None
    ) -> None:
        super().__init__(name, tasks, encode)
        self._function = function
        self._call = function if encode is None else partial(_call_and_encode, function, encode)

    def run_inline(self, args: Sequence[Any]) -> Coroutine[Any, Any, Any]:
        return call_contained(self.name, self._call, args)

    async def iterate(self, args: Sequence[Any], buffer: ItemBuffer) -> Failure | None:
        async def produce() -> None:
            await copy_async_items(self._function(*args), buffer)

        failure: Failure | None = await call_contained(self.name, produce)
        return failure


async def _call_and_encode(function: Callable[..., Any], encode: Encoder, *args: Any) -> Any:
    result = await function(*args)
    # The library's own functions may pass on the `Failure` of a function that they have run.
    return result if type(result) is Failure else encode(result)


async def copy_async_items(
    iterable: AsyncIterable[Any],
    buffer: ItemBuffer,
    pause: Callable[[ItemBuffer], Awaitable[None]] = ItemBuffer.wait_for_space,
) -> None:
    """Put the items of an async iterable into a buffer, and close the iterable afterwards.

    ``pause`` is awaited regularly, to let other tasks run and to wait for space in the buffer. The
    default is for Trio; asyncio callers pass their own.
    """
    iterator = aiter(iterable)
    try:
        copying = _copy(iterator, buffer, pause)
        track_coroutine(copying)
        await copying
    finally:
        closable = iterable if hasattr(iterable, "aclose") else iterator
        if hasattr(closable, "aclose"):
            closing = close_generator(closable)
            track_coroutine(closing)
            await closing  # noqa: ASYNC102 - clean-up is cancelled like any user code


async def _copy(
    iterator: AsyncIterator[Any], buffer: ItemBuffer, pause: Callable[[ItemBuffer], Awaitable[None]]
) -> None:
    encode = buffer.encode
    put = buffer.put
    time_slice_deadline = 0.0  # The first item is sent before the second one is made.

    while True:  # noqa: ASYNC913 - it pauses after each time slice
        try:
            item = await anext(iterator)
        except StopAsyncIteration:
            return

        while put(encode(item)) or perf_counter() > time_slice_deadline:
            try:
                await pause(buffer)
            except GeneratorExit:
                raise
            except BaseException as cancelled:  # noqa: ASYNC103 - thrown into the generator
                if buffer.is_closed or not hasattr(iterator, "athrow"):
                    raise

                # The generator may have yielded inside a cancel scope or an `asyncio.timeout`, such
                # as a time limit around its loop. Only the generator can catch that cancellation.
                try:
                    item = await iterator.athrow(cancelled)  # noqa: ASYNC102 - see above
                except StopAsyncIteration:
                    return  # noqa: ASYNC104 - see above
            else:
                if buffer.is_closed:
                    return
                time_slice_deadline = perf_counter() + TIME_SLICE
                break
