"""Implements `Node.stream` for remote functions."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Any, Self

import trio

from barnacle_trio._base.blocks import Block
from barnacle_trio._base.errors import ProcessDown, RemoteError
from barnacle_trio._beam.processes.signals import SYSTEM_LIMIT
from barnacle_trio._calls.streams.protocol import MAX_STREAMS
from barnacle_trio._calls.streams.reader import ReadLock, StreamReader
from barnacle_trio.etf import encode
from .call import Call
from .caller import Caller
from .directory import NotServedError
from .function import CallOptions
from .stream_attempt import StreamAttempt

RETRY_DELAY = 0.05  # Seconds between two attempts.


def open_stream(
    caller: Caller, function: Any, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Block[RemoteStream]:
    """Check and convert the arguments, and return the context manager of `Node.stream`."""
    return Block(RemoteStream(Call(caller, "stream", function, args, kwargs)))


class RemoteStream:
    """An async iterator over the items of a remote generator. It is its own context manager.

    Readers in asyncio or in other threads do not iterate over it. They fetch unconverted items with
    `read_ahead`, and convert each one with `load` when the user asks for it.
    """

    def __init__(self, call: Call) -> None:
        self._call = call
        self._deadline = inf
        self._start_deadline = inf
        self._retries_left = call.options.retries
        self._last_loss: ProcessDown | None = None
        self._has_items = False
        self._last_item = b""  # Of a watch, which continues after a loss.
        self._is_closed = False
        self._is_abandoned = False  # Whether the block was left before the stream had ended.
        self._attempt: StreamAttempt | None = None
        self._receive_lock = ReadLock()

    async def __aenter__(self) -> Self:
        try:
            await self.start()
        except BaseException as error:
            if isinstance(error, Exception):
                self._call.fail(error)
            self._leave()
            raise
        return self

    async def __aexit__(self, *_exc_info: object) -> None:  # noqa: ASYNC910 - closing is synchronous
        self._leave()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        self._call.caller.host.processes.thread.check()
        try:
            term = await self._receive()
        except Exception as error:
            errors = [self.end(error)]
        else:
            return self.load(term)
        raise errors.pop()

    async def start(self) -> None:
        """Submit the stream's job, and wait until some worker serves the function.

        With a ``start_timeout``, also wait until the stream has a slot there.
        """
        call = self._call
        self._deadline = trio.current_time() + call.options.timeout
        self._start_deadline = trio.current_time() + call.options.start_timeout
        call.begin()
        call.encode_request()  # A retry sends it again.
        attempt = await self._submit(call.options)
        await attempt.wait_for_worker()

    async def read_ahead(self) -> list[Any]:
        """Wait for the next item, and return all items that have arrived, as Erlang terms.

        At the end of the stream, this raises `StopAsyncIteration` or the stream's error. The reader
        must pass either to `end`.
        """
        terms = [await self._receive()]
        if self._attempt is not None and self._attempt.reader is not None:
            terms += self._attempt.reader.take_arrived()
        return terms

    @property
    def direct_reader(self) -> StreamReader | None:
        """The reader, if taking its items is all that `read_ahead` would do. That needs no Trio.

        It is so after the first item, which rules out a retry. But the error of a stream by key
        must first wait for its cause.
        """
        if self._attempt is None or not self._has_items or self._call.definition.shards is not None:
            return None
        return self._attempt.reader

    def load(self, term: Any) -> Any:
        """Convert an item from its Erlang term. If that fails, close the stream and raise."""
        if self._is_closed:
            raise self._closed_error()
        try:
            return self._call.load(term)
        except Exception as error:
            errors = [self.end(error)]
        raise errors.pop()

    def end(self, error: Exception) -> Exception:
        """Close the stream after a read raised ``error``, and return the exception for the user.

        `StopAsyncIteration` counts as a successful end.
        """
        self.close()
        if isinstance(error, StopAsyncIteration):
            self._call.end()
            return error
        return self._call.fail(error)

    def close(self) -> None:
        """Stop the remote generator."""
        self._is_closed = True
        self._drop_attempt()

    def _leave(self) -> None:
        self._is_abandoned = not self._is_closed
        self.close()
        self._call.cancel()

    async def _receive(self) -> Any:
        attempt = self._attempt
        if attempt is not None and attempt.reader is not None and attempt.reader.has_items:
            return await self._receive_with_retries()

        # Of several tasks that read, only one may replace a failed attempt.
        async with self._receive_lock:
            if self._deadline < inf:
                with trio.move_on_at(self._deadline):
                    return await self._receive_with_retries()
                if self._attempt is not None:
                    self._attempt.time_out()
            return await self._receive_with_retries()

    async def _receive_with_retries(self) -> Any:
        while not self._is_closed:
            attempt = self._attempt or await self._submit(self._remaining_options())
            try:
                reader = attempt.reader or await attempt.wait_for_reader()
                item = await reader.__anext__()
            except RemoteError as error:
                has_details = attempt.reader is not None and attempt.reader.failure is not None
                if error.reason is SYSTEM_LIMIT and not has_details:
                    error.message = (
                        f"{self._call.definition.label}() has too many open streams, of which a "
                        f"node accepts {MAX_STREAMS}: open fewer at a time, or add workers"
                    )
                raise
            except NotServedError as error:
                raise self._last_loss or error from None  # A lost attempt may have run.
            except ProcessDown as error:
                if not self._call.definition.is_watch:
                    await attempt.add_cause(error)  # noqa: ASYNC120 - it is shielded
                    if self._has_items or not (attempt.was_refused or self._retries_left):
                        raise
                if not attempt.was_refused:
                    self._retries_left -= 1
                    self._last_loss = error
                    self._call.is_retry = True
                self._drop_attempt()
                await trio.sleep(RETRY_DELAY)
            else:
                self._has_items = True
                if not self._call.definition.is_watch:
                    self._call.request = None
                    return item
                if (encoded := encode(item)) != self._last_item:  # A new attempt repeats the state.
                    self._last_item = encoded
                    return item
        await trio.lowlevel.checkpoint()
        raise self._closed_error()

    async def _submit(self, options: CallOptions) -> StreamAttempt:
        await trio.lowlevel.checkpoint_if_cancelled()
        self._call.caller.host.check_open()
        # The submitter must not repeat the job, because it cannot know whether items have arrived.
        options = replace(options, retries=0)
        attempt = StreamAttempt(self._call, options)
        self._attempt = attempt
        await attempt.submit(self._deadline)
        return attempt

    def _remaining_options(self) -> CallOptions:
        """Return the options for a retry, with the elapsed time deducted from the timeouts."""
        now = trio.current_time()
        # `Overloaded` promises that the generator has not run, which is unknown after a loss.
        start_timeout = inf if self._last_loss else max(self._start_deadline - now, 0)
        return replace(
            self._call.options, timeout=self._deadline - now, start_timeout=start_timeout
        )

    def _drop_attempt(self) -> None:
        if self._attempt is not None:
            self._attempt.close()
            self._attempt = None

    def _closed_error(self) -> Exception:
        if not self._is_abandoned:
            return StopAsyncIteration()
        # Without an error, the reader would think that it has received all items.
        return trio.ClosedResourceError(
            f"the stream of {self._call.definition.label}() is closed: "
            "read its items inside the `async with` block"
        )
