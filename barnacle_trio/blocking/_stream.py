"""Implements `Client.stream`. The loop forwards terms, and the caller's thread converts them."""

from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, contextmanager
from functools import partial
from typing import Any

from barnacle_trio._calls.remote.call import Call
from barnacle_trio._calls.remote.reading import RemoteStream
from ._operation import ItemIterator, Loop, ReadAhead, iterate_blocking

# The loop stops forwarding the items of a stream while more than this many are unread.
MAX_UNREAD_ITEMS = 16


@contextmanager
def open_stream(
    get_loop: Callable[[], Loop], function: Any, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Iterator[Iterator[Any]]:
    loop = get_loop()
    with loop.run_as_caller(Call, loop.get_caller(), "stream", function, args, kwargs) as call:
        has_worker = partial(call.caller.has_worker, function)
        items = _Items(loop, call)
        # A slow watcher must get the latest state, and not those that were read ahead for it.
        max_unread = 0 if call.definition.is_watch else MAX_UNREAD_ITEMS
        with iterate_blocking(items, _open_terms(call), has_worker, max_unread=max_unread):
            yield items


@asynccontextmanager
async def _open_terms(call: Call) -> AsyncIterator[ReadAhead]:
    with closing(RemoteStream(call)) as stream:
        await stream.start()
        yield stream.read_ahead


class _Items(ItemIterator[Any]):
    def __init__(self, loop: Loop, call: Call) -> None:
        super().__init__(loop)
        self._call = call

    def _load(self, value: Any) -> Any:
        return self._call.load(value)

    def _end(self, error: Exception | None) -> Exception:
        if error is not None:
            return self._call.fail(error)
        self._call.end()
        return StopIteration()
