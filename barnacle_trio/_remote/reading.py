"""Implements `Node.stream` for remote functions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from math import inf
from typing import Any, Self

import trio

from barnacle_trio._errors import ConfigurationError, ConnectError, ProcessDown, RemoteError
from barnacle_trio._jobs.dispatcher import NO_WORKER_WARNING_DELAY
from barnacle_trio._streams.protocol import DRAINING, GROUP_SCOPE, MAX_STREAMS
from barnacle_trio._streams.reader import StreamReader
from barnacle_trio._util.blocks import NeedsAsyncWith
from barnacle_trio.distribution._processes.signals import SYSTEM_LIMIT
from barnacle_trio.etf import Pid
from barnacle_trio.etf._encode import pre_encode
from .caller import Caller
from .directory import NOPROC, group_of
from .function import CallOptions, Definition, definition_of, options_of
from .tracing import end_span, record_worker, start_client_span

# Seconds before servers are tried again, if all of them were gone or draining.
RETRY_DELAY = 0.05


def open_stream(
    caller: Caller, function: Any, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> StreamBlock:
    """Check the function and its arguments, and return the block that reads its items."""
    definition = definition_of(function, "stream")
    if not definition.signature.is_stream:
        name = definition.name
        raise ConfigurationError(
            f"stream() expects a function that yields, but {name}() does not: "
            f"use `await node.run({name}, ...)`"
        )

    request = definition.signature.dump_request(args, kwargs)
    return StreamBlock(RemoteStream(caller, definition, options_of(function), request))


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
        self, caller: Caller, definition: Definition, options: CallOptions, request: Any
    ) -> None:
        self._caller = caller
        self._host = caller.host
        self._definition = definition
        self._options = options
        self._request = request
        self._load = definition.signature.load_result

        self._deadline = inf
        self._span: Any = None
        self._retries_left = options.retries
        self._has_items = False
        self._is_closed = False
        self._is_abandoned = False  # Whether the block was left before the stream had ended.
        self._reader: StreamReader | None = None
        self._reader_stack = ExitStack()

    async def start(self) -> None:
        """Find a server, and ask it to start the generator."""
        self._host.check_open()
        self._deadline = trio.current_time() + self._options.timeout
        self._span = start_client_span(self._definition.name, self._request)
        # The term may share memory with arguments that the caller changes before a retry.
        self._request = pre_encode(self._request, self._host.processes.signals.limits)

        with trio.move_on_at(self._deadline):
            await self._open()
            return
        raise self._timeout_error()

    def close(self, error: BaseException | None = None) -> None:
        """Stop the remote generator, and end the span."""
        if not self._is_closed:
            self._is_closed = True
            self._drop_reader()
            end_span(self._span, error)

    def leave(self) -> None:
        """Close the stream at the end of its block."""
        self._is_abandoned = not self._is_closed
        self.close()

    @property
    def has_arrived_items(self) -> bool:
        """Whether the next item can be read without waiting for the server."""
        return self._reader is not None and self._reader.has_items

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        if self._is_closed:
            await trio.lowlevel.checkpoint()
            if self._is_abandoned:  # A silent end would pass for a complete stream.
                raise trio.ClosedResourceError(
                    f"the stream of {self._definition.name}() is closed: "
                    "read its items inside the `async with` block"
                )
            raise StopAsyncIteration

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

    async def _receive(self) -> Any:
        while True:
            reader = self._reader or await self._open()
            try:
                item = await reader.__anext__()
            except RemoteError as error:
                if error.reason is SYSTEM_LIMIT and reader.failure is None:
                    error.message = (
                        f"{self._definition.name}() has too many open streams, of which a node "
                        f"accepts {MAX_STREAMS}: open fewer at a time, or add workers"
                    )
                raise
            except ProcessDown as error:
                has_not_started = error.reason is DRAINING or error.reason is NOPROC
                if self._has_items or not (has_not_started or self._retries_left):
                    raise
                if not has_not_started:
                    self._retries_left -= 1
                self._drop_reader()
                await trio.sleep(RETRY_DELAY)
            else:
                self._has_items = True
                self._request = None
                return item

    async def _open(self) -> StreamReader:
        node = self._options.node
        while True:
            if node is not None and not self._caller.is_connected(node):
                await self._host.connect_peer(node)

            server = await self._find_server()
            record_worker(self._span, server.node.name)
            reader = self._reader_stack.enter_context(self._host.open_stream_reader(server))
            try:
                await reader.open(self._host.messaging.send, self._request)
            except ConnectError:  # Nothing was sent, so another server may run the call.
                self._drop_reader()
                await trio.sleep(RETRY_DELAY)
            except BaseException:
                self._drop_reader()
                raise
            else:
                self._reader = reader
                return reader

    async def _find_server(self) -> Pid:
        with trio.move_on_after(NO_WORKER_WARNING_DELAY):
            return await self._wait_for_server()

        error = self._caller.directory.report_missing(self._definition, self._options.node)
        if error is not None:
            raise error
        return await self._wait_for_server()

    async def _wait_for_server(self) -> Pid:
        group = group_of(self._definition)
        changes = self._host.groups.scope(GROUP_SCOPE).changes(group)
        while True:
            servers = self._caller.directory.servers(group, self._options.node)
            if not servers:
                await anext(changes)
            elif (server := await self._host.stream_locator.choose(servers)) is not None:
                return server
            else:
                await trio.sleep(RETRY_DELAY)

    def _drop_reader(self) -> None:
        self._reader = None
        self._reader_stack.close()

    def _timeout_error(self) -> Exception:
        return self._caller.directory.timeout_error(self._definition, self._options)
