"""The steps of a call at its worker: convert, run, trace, and translate errors.

They all happen where the function runs: in its thread, task or worker process.
"""

import inspect
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager
from contextvars import copy_context
from typing import Any, Self

import trio

from barnacle_trio._base.propagation import set_values
from barnacle_trio._base.sentry import fork_sentry_scope
from barnacle_trio._base.user_code import close_generator
from barnacle_trio._base.workarounds.asyncio_advice import add_asyncio_advice
from barnacle_trio._calls.shards.holders import HOLDER, current_holder
from barnacle_trio._conversion.api import ConversionError, within_limits
from barnacle_trio._execution.failure import attach_context
from barnacle_trio._execution.item_buffer import check_yields_items
from barnacle_trio.etf import EncodeError, Limits
from .batches import Arguments, call_with_lists, split_results
from .function import Definition, ServeOptions
from .keys import no_receipts_error
from .propagation import apply_context, read_values
from .protocol import IDEMPOTENCY_KEY, PLANNED
from .results import explain_result_error
from .tracing import activate_span, deactivate_span, end_span, start_server_span

type Handler = Callable[[Any], Any]
type Around = Callable[[], AbstractContextManager[object]]


class Invoker:
    """Holds a served function, and converts the arguments, results and errors of its calls."""

    def __init__(
        self,
        definition: Definition,
        function: Callable[..., Any],
        options: ServeOptions,
        node: str,
        limits: Limits,
    ) -> None:
        self.definition = definition
        self.name = definition.label
        self.signature = definition.signature
        self.node = node
        self._limits = limits
        self._is_declaration = function is definition.function and options.batch is None
        self.function = function if options.wrapper is None else options.wrapper
        self.batch = options.batch if options.wrapper is None else None  # Wrappers take no lists.

    def create_handler(self, *, is_async: bool, around: Around | None) -> Handler:
        """Return a handler, which takes a request, calls the function and converts the result.

        The handler is async, or a generator, if the served function is. That decides which executor
        runs it. ``around`` returns a context manager that encloses each call of a sync handler.
        """
        if self.signature.is_stream:
            create = _async_stream_handler if is_async else _stream_handler
        elif self.batch is not None:
            create = _async_batch_handler if is_async else _batch_handler
        else:
            create = _async_call_handler if is_async else _call_handler

        handler = create(self)
        if around is not None and not is_async:
            handler = _enclose(handler, around, is_stream=self.signature.is_stream)
        handler.__qualname__ = self.name  # For logs.
        return handler

    def load(self, request: Any) -> Arguments:
        """Convert a caller's request to the positional and keyword arguments of the function."""
        try:
            args, kwargs = self._load_request(request)
        except ConversionError as error:
            raise error from None  # The cause is a constructor's error, which may quote a secret.

        if self._is_declaration:
            return args, kwargs
        return self.signature.with_defaults(args, kwargs)

    def _load_request(self, request: Any) -> Arguments:
        if type(request) is dict and IDEMPOTENCY_KEY in request:
            raise no_receipts_error(self.definition)
        return self.signature.load_request(request)

    def dump(self, value: Any, request: Any) -> Any:
        """Convert the result of ``request``, or an item of its stream, to an Erlang term."""
        try:
            return within_limits(self._limits, self.signature.dump_result, value, request)
        except ConversionError as error:
            raise error from None
        except EncodeError as error:
            explain_result_error(self.name, error)
            raise

    def translate(self, error: BaseException) -> BaseException:
        """Return the exception to report to the caller when the function has raised ``error``.

        An exception that is listed in ``raises`` is wrapped for sending. The `NotImplementedError`
        of a function that is only declared gets an explanation.
        """
        if not isinstance(error, Exception):
            return error

        if self._is_declaration and _is_placeholder(error, self.definition.function):
            advice = NotImplementedError(
                f"{self.name}() is only declared: the worker must serve "
                f"{self.name}.implement(function) instead of {self.name}"
            )
            advice.__suppress_context__ = True
            return advice.with_traceback(error.__traceback__)

        declared = self.definition.exceptions.declare(error)
        if declared is error and trio.lowlevel.in_trio_task():
            add_asyncio_advice(error, in_worker=True)
        return declared


class TransactionInvoker(Invoker):
    """The `Invoker` of a function with stored keys."""

    def _load_request(self, request: Any) -> Arguments:
        signature = self.definition.planned_signature if PLANNED in request else self.signature
        return signature.load_request(request)

    def dump(self, value: Any, request: Any) -> Any:
        term = super().dump(value, request)
        request[HOLDER].steps.seal()
        return term

    def translate(self, error: BaseException) -> BaseException:
        # A `ConversionError` is a `ValueError`, but an unreadable state is no expected outcome.
        holder = current_holder.get()
        is_unreadable = holder is not None and holder.steps and holder.steps.has_unreadable_state
        if is_unreadable and isinstance(error, ConversionError):
            return error
        return super().translate(error)


def _enclose(handler: Handler, around: Around, *, is_stream: bool) -> Handler:
    def call(request: Any) -> Any:
        with around():
            return handler(request)

    def stream(request: Any) -> Iterator[Any]:
        with around():
            yield from handler(request)

    return stream if is_stream else call


def _is_placeholder(error: Exception, function: Callable[..., Any]) -> bool:
    """Return whether an error is a bare ``raise NotImplementedError`` in the function itself."""
    if type(error) is not NotImplementedError or error.args or error.__traceback__ is None:
        return False
    *_, (frame, _line) = traceback.walk_tb(error.__traceback__)
    return frame.f_code is getattr(inspect.unwrap(function), "__code__", None)


# -- single calls ---------------------------------------------------------------------------------


class _Call:
    """The worker's state for one call or stream.

    Inside a ``with`` block, the call's tracing span, Sentry scope and propagated context variables
    are current. An exception that leaves it ends the span, and goes through `Invoker.translate`.
    """

    __slots__ = (
        "_conversion_failed",
        "_invoker",
        "_request",
        "_sentry_scope",
        "_token",
        "_values",
        "span",
    )

    def __init__(self, invoker: Invoker, request: Any) -> None:
        self._invoker = invoker
        self._request = request
        self._conversion_failed = False
        self.span = start_server_span(invoker.definition.name, invoker.node, request)

    def start(self) -> Any:
        """Convert the arguments, call the function, and return its result without awaiting it."""
        try:
            args, kwargs = self._invoker.load(self._request)
        except Exception:
            self._conversion_failed = True
            raise
        return self._invoker.function(*args, **kwargs)

    def dump(self, value: Any) -> Any:
        """Convert a result or a stream item to an Erlang term. Remember if the conversion fails."""
        try:
            return self._invoker.dump(value, self._request)
        except Exception:
            self._conversion_failed = True
            raise

    def complete(self, result: Any) -> Any:
        """Convert the function's result to an Erlang term, end the span, and return the term."""
        term = self.dump(result)
        end_span(self.span)
        return term

    def __enter__(self) -> Self:
        self._values = apply_context([self._request])
        self._token = activate_span(self.span)
        self._sentry_scope = fork_sentry_scope()
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if self._values is not None:
            self._values.end()
        if error is not None:
            attach_context(error, copy_context())
        self._sentry_scope.__exit__(None, None, None)
        deactivate_span(self._token)
        if error is None:
            return

        end_span(self.span, error)
        # A `ConversionError` is a `ValueError`, but must not pass for one that the function raised.
        if not self._conversion_failed:
            translated = self._invoker.translate(error)
            if translated is not error:
                try:
                    raise translated
                finally:
                    del translated  # Its traceback refers to this frame.


def _call_handler(invoker: Invoker) -> Handler:
    def handle(request: Any) -> Any:
        with _Call(invoker, request) as call:
            result = call.start()
            if inspect.iscoroutine(result):  # As from a lambda that calls an async function.
                return _finish_call(call, result)
            return call.complete(result)

    return handle


async def _finish_call(call: _Call, result: Awaitable[Any]) -> Any:
    with call:
        return call.complete(await result)


def _async_call_handler(invoker: Invoker) -> Handler:
    async def handle(request: Any) -> Any:
        with _Call(invoker, request) as call:
            result = call.start()
            # The plain wrapper of an async function may return a value.
            return call.complete(await result if inspect.isawaitable(result) else result)

    return handle


# -- batches --------------------------------------------------------------------------------------


class _Batch:
    """The worker's state for several calls that the function handles in one invocation.

    Each call gets its own outcome: a converted result, or an exception. Inside a ``with`` block,
    the tracing span of the first call is current. An `Exception` in the block is caught, and
    becomes the outcome of every unfinished call.
    """

    def __init__(self, invoker: Invoker, requests: Any) -> None:
        if invoker.batch == 1:  # The worker then passes one request, not a list.
            requests = [requests]

        self._invoker = invoker
        self._requests = requests
        self._outcomes: list[Any] = [None] * len(requests)
        self._arguments: list[Arguments] = []
        self._unfinished = {  # Spans, by the index of the call.
            index: start_server_span(invoker.definition.name, invoker.node, request)
            for index, request in enumerate(requests)
        }

        # Validators may read the context variables.
        values = apply_context(requests)
        try:
            for index, request in enumerate(requests):
                try:
                    self._arguments.append(invoker.load(request))
                except Exception as error:
                    self._end(index, error, error)
        finally:
            if values is not None:
                values.end()

    def start(self) -> Any:
        """Call the function with lists of arguments, omitting calls whose conversion failed."""
        return call_with_lists(self._invoker.function, self._arguments) if self._arguments else []

    def complete(self, results: Any) -> None:
        """Split the function's return value into one outcome for each unfinished call."""
        indexes = list(self._unfinished)
        try:
            values = split_results(self._invoker.name, results, len(indexes))
        except TypeError as error:
            self._end_all(error, error)
            return

        for index, value in zip(indexes, values, strict=True):
            if isinstance(value, BaseException):
                self._end(index, self._invoker.translate(value), value)
                continue
            try:
                self._end(index, self._invoker.dump(value, self._requests[index]))
            except Exception as error:
                self._end(index, error, error)

    def reply(self) -> Any:
        """Return the list of outcomes. With ``batch=1``, return or raise the single outcome."""
        if self._invoker.batch != 1:
            return self._outcomes
        if isinstance(self._outcomes[0], BaseException):
            raise self._outcomes.pop()
        return self._outcomes[0]

    def _end(self, index: int, outcome: Any, error: BaseException | None = None) -> None:
        self._outcomes[index] = outcome
        span = self._unfinished.pop(index)
        if error is not None:  # Log the error with the variables and the span of its own call.
            context = copy_context()
            context.run(set_values, read_values(self._requests[index]))
            context.run(activate_span, span)
            attach_context(error, context)
        end_span(span, error)

    def _end_all(self, outcome: BaseException, error: BaseException) -> None:
        attach_context(error, copy_context())
        for index in list(self._unfinished):
            self._end(index, outcome, error)

    def __enter__(self) -> Self:
        self._values = apply_context(self._requests)
        self._token = activate_span(next(iter(self._unfinished.values()), None))
        self._sentry_scope = fork_sentry_scope()
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        if self._values is not None:
            self._values.end()
        if error is not None:
            self._end_all(self._invoker.translate(error), error)
        self._sentry_scope.__exit__(None, None, None)
        deactivate_span(self._token)
        return isinstance(error, Exception)


def _batch_handler(invoker: Invoker) -> Handler:
    def handle(requests: Any) -> Any:
        with _Batch(invoker, requests) as batch:
            results = batch.start()
            if inspect.iscoroutine(results):
                return _finish_batch(batch, results)
            batch.complete(results)
        return batch.reply()

    return handle


async def _finish_batch(batch: _Batch, results: Awaitable[Any]) -> Any:
    with batch:
        batch.complete(await results)
    return batch.reply()


def _async_batch_handler(invoker: Invoker) -> Handler:
    async def handle(requests: Any) -> Any:
        with _Batch(invoker, requests) as batch:
            results = batch.start()
            batch.complete(await results if inspect.isawaitable(results) else results)
        return batch.reply()

    return handle


# -- streams --------------------------------------------------------------------------------------


def _stream_handler(invoker: Invoker) -> Handler:
    def stream(request: Any) -> Iterator[Any]:
        with _Call(invoker, request) as call:
            iterable = call.start()
            check_yields_items(iterable)
            if hasattr(iterable, "__aiter__") and not hasattr(iterable, "__iter__"):
                raise _wrong_kind_error(invoker.name, "an async iterator", "async def")
            items = iter(iterable)
            try:
                yield from map(call.dump, items)
            finally:
                if hasattr(items, "close"):
                    items.close()
            end_span(call.span)

    return stream


def _async_stream_handler(invoker: Invoker) -> Handler:
    async def stream(request: Any) -> AsyncIterator[Any]:  # noqa: ASYNC900 - executors close it
        with _Call(invoker, request) as call:
            iterable = call.start()
            if inspect.iscoroutine(iterable):
                iterable = await iterable
            if hasattr(iterable, "__iter__") and not hasattr(iterable, "__aiter__"):
                raise _wrong_kind_error(invoker.name, "a plain iterable", "def")
            items: Any = aiter(iterable)
            try:
                next_item = anext(items)
                while True:
                    term = call.dump(await next_item)
                    try:
                        yield term  # noqa: ASYNC119 - see above
                    except GeneratorExit:
                        raise
                    except BaseException as cancelled:  # noqa: ASYNC103 - it is passed on
                        # The generator may have yielded inside the scope that was cancelled.
                        if not hasattr(items, "athrow"):
                            raise
                        next_item = items.athrow(cancelled)
                    else:
                        next_item = anext(items)
            except StopAsyncIteration:
                pass
            finally:
                if hasattr(items, "aclose"):
                    await close_generator(items)  # noqa: ASYNC102 - cancelled like any user code
            end_span(call.span)

    return stream


def _wrong_kind_error(name: str, returned: str, keyword: str) -> TypeError:
    return TypeError(
        f"the implementation of {name}() returned {returned}: write it as a generator, "
        f"with `{keyword}` and `yield`"
    )
