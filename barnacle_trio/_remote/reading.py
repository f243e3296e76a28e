"""Implements `Node.stream` for remote functions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Any, Self

import trio

from barnacle_trio._conversion.api import ConversionError
from barnacle_trio._errors import ConfigurationError, ProcessDown, RemoteError
from barnacle_trio._streams.protocol import MAX_STREAMS
from barnacle_trio._util.blocks import NeedsAsyncWith
from barnacle_trio.distribution._processes.signals import SYSTEM_LIMIT
from barnacle_trio.etf._encode import pre_encode
from .binding import Shape
from .caller import Caller
from .directory import NotServedError
from .function import CallOptions, Definition, definition_of, options_of
from .stream_attempt import StreamAttempt
from .tracing import end_span, record_worker, start_client_span

RETRY_DELAY = 0.05  # Seconds between two attempts.


def open_stream(
    caller: Caller, function: Any, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> StreamBlock:
    """Check the function and its arguments, and return the block that reads its items."""
    definition = definition_of(function, "stream")
    if not definition.signature.is_stream:
        name = definition.label
        raise ConfigurationError(
            f"stream() expects a function that yields, but {name}() does not: "
            f"use `await node.run({name}, ...)`"
        )

    request = caller.dump_request(definition, args, kwargs)
    shape = (len(args), *kwargs)
    return StreamBlock(RemoteStream(caller, definition, options_of(function), request, shape))


class StreamBlock(NeedsAsyncWith):
    """The async context manager that starts and ends a `RemoteStream`."""

    def __init__(self, stream: RemoteStream) -> None:
        self._stream = stream

    async def __aenter__(self) -> RemoteStream:
        try:
            await self._stream.start()
        except BaseException as error:
            self._stream.close(error)
            raise
        return self._stream

    async def __aexit__(self, *_exc_info: object) -> None:  # noqa: ASYNC910 - closing is synchronous
        self._stream.leave()


class RemoteStream:
    """An async iterator over the converted items of a remote generator."""

    def __init__(
        self,
        caller: Caller,
        definition: Definition,
        options: CallOptions,
        request: Any,
        shape: Shape,
    ) -> None:
        self._caller = caller
        self._host = caller.host
        self._definition = definition
        self._options = options
        self._request = request
        self._shape = shape

        self._deadline = inf
        self._start_deadline = inf
        self._span: Any = None
        self._retries_left = options.retries
        self._last_loss: ProcessDown | None = None
        self._has_items = False
        self._is_closed = False
        self._is_abandoned = False  # Whether the block was left before the stream had ended.
        self._attempt: StreamAttempt | None = None
        self._receive_lock = trio.Lock()

    async def start(self) -> None:
        """Queue the stream, and wait for a worker; see `StreamAttempt.wait_for_worker`."""
        self._host.check_open()
        self._deadline = trio.current_time() + self._options.timeout
        self._start_deadline = trio.current_time() + self._options.start_timeout
        self._span = start_client_span(self._definition.name, self._request)
        # The term may share memory with arguments that the caller changes before a retry.
        limits = self._host.processes.signals.limits
        self._request = {key: pre_encode(term, limits) for key, term in self._request.items()}

        with trio.move_on_at(self._deadline):
            attempt = await self._submit(self._options)
            await attempt.wait_for_worker()
            return
        raise self._timeout_error()

    def close(self, error: BaseException | None = None) -> None:
        """Stop the remote generator, and end the span."""
        if not self._is_closed:
            self._is_closed = True
            self._drop_attempt()
            end_span(self._span, error)
            if self._is_abandoned:
                self._caller.statistics.record_cancellation(self._definition)
            else:
                self._caller.statistics.record_outcome(self._definition, error)

    def leave(self) -> None:
        """Close the stream at the end of its block."""
        self._is_abandoned = not self._is_closed
        self.close()

    @property
    def has_arrived_items(self) -> bool:
        """Whether the next item can be read without waiting for the server."""
        attempt = self._attempt
        return attempt is not None and attempt.reader is not None and attempt.reader.has_items

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        if self._is_closed:
            await trio.lowlevel.checkpoint()
            raise self._closed_error()

        try:
            if self._deadline == inf:
                return self._load(await self._receive())
            with trio.move_on_at(self._deadline):
                return self._load(await self._receive())
            raise self._timeout_error()
        except StopAsyncIteration:
            self.close()
            raise
        except RemoteError as error:
            raised = self._definition.exceptions.rebuild(error.with_traceback(None))
        except Exception as error:
            self.close(error)
            raise

        self.close(raised)
        raise raised

    def _load(self, term: Any) -> Any:
        try:
            return self._definition.signature.load_result(term)
        except ConversionError as error:
            reader = None if self._attempt is None else self._attempt.reader
            node = None if reader is None else reader.node
            self._caller.directory.versions.explain(error, self._definition, node)
            raise

    async def _receive(self) -> Any:
        if self.has_arrived_items:
            return await self._receive_with_retries()

        # Of several tasks that read, only one may replace a failed attempt.
        async with self._receive_lock:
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
                        f"{self._definition.label}() has too many open streams, of which a node "
                        f"accepts {MAX_STREAMS}: open fewer at a time, or add workers"
                    )
                raise
            except NotServedError as error:
                raise self._last_loss or error from None  # After a loss, it may have run.
            except ProcessDown as error:
                is_refusal = attempt.is_refusal(error)
                if self._has_items or not (is_refusal or self._retries_left):
                    raise
                if not is_refusal:
                    self._retries_left -= 1
                    self._last_loss = error
                self._drop_attempt()
                await trio.sleep(RETRY_DELAY)
            else:
                self._has_items = True
                self._request = None
                return item
        raise self._closed_error()

    async def _submit(self, options: CallOptions) -> StreamAttempt:
        await trio.lowlevel.checkpoint_if_cancelled()
        self._host.check_open()
        # The submitter must not repeat the job, because it cannot know whether items have arrived.
        options = replace(options, retries=0)
        attempt = StreamAttempt(self._caller, self._definition, options, self._request, self._shape)
        self._attempt = attempt
        await attempt.submit(self._deadline)
        return attempt

    def _remaining_options(self) -> CallOptions:
        """Return the options for a further attempt, with the time that is left."""
        now = trio.current_time()
        # `Overloaded` promises that the generator has not run, which is unknown after a loss.
        start_timeout = inf if self._last_loss else max(self._start_deadline - now, 0)
        return replace(self._options, timeout=self._deadline - now, start_timeout=start_timeout)

    def _drop_attempt(self) -> None:
        if self._attempt is not None:
            if self._attempt.reader is not None:
                record_worker(self._span, self._attempt.reader.node)
            self._attempt.close()
            self._attempt = None

    def _closed_error(self) -> Exception:
        if not self._is_abandoned:
            return StopAsyncIteration()
        # A silent end would pass for a complete stream.
        return trio.ClosedResourceError(
            f"the stream of {self._definition.label}() is closed: "
            "read its items inside the `async with` block"
        )

    def _timeout_error(self) -> Exception:
        return self._caller.directory.timeout_error(self._definition, self._options)
