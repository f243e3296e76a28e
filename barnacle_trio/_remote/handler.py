"""Turns a remote function into the function of one term that a job worker or stream server runs.

The conversions happen where the function runs: in its thread, task or worker process.
"""

from __future__ import annotations

import inspect
import pickle  # noqa: TID251 - only for this program and its own processes
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import lru_cache, partial
from typing import Any

import trio

from barnacle_trio._errors import ConfigurationError
from barnacle_trio._execution.executors import decorate
from barnacle_trio._execution.failure import DeclaredError
from barnacle_trio._execution.item_buffer import check_yields_items
from barnacle_trio._execution.process_executor import InProcess, in_process
from barnacle_trio._platform.processes import usable_cores
from barnacle_trio._util.callables import function_name, is_async
from barnacle_trio.etf import Limits
from barnacle_trio.etf._encode import encode_bare
from barnacle_trio.etf._terms import Encoded
from .function import Definition
from .signature import returns_async_iterator, yields
from .tracing import server_span

DEFAULT_ASYNC_CONCURRENCY = 100

Handler = Callable[[Any], Any]
Adapter = Callable[[Handler], Handler]


def create_handler(
    definition: Definition,
    implementation: Callable[..., Any],
    limits: Limits,
    adapt: Adapter | None,
) -> tuple[Handler, int]:
    """Return the function to serve, and how many of its calls may run at a time.

    ``adapt`` is applied to the handler, which is an `InProcess` if it runs in worker processes.

    Raises:
      ConfigurationError: the implementation does not fit the definition.
    """
    needs_process = definition.in_process
    if isinstance(implementation, InProcess):
        needs_process = True
        implementation = implementation.function

    name = definition.name
    if not definition.signature.is_stream and yields(implementation):
        raise ConfigurationError(
            f"the implementation of {name}() yields, but its declaration does not: annotate the "
            "result as Iterator[...] or AsyncIterator[...]"
        )

    if not needs_process:
        default = DEFAULT_ASYNC_CONCURRENCY if _is_async(definition, implementation) else 1
        handler = decorate(implementation, partial(_wrap, definition))
        return handler if adapt is None else adapt(handler), definition.max_concurrent or default

    if _is_async(definition, implementation):
        raise ConfigurationError(
            f"{name}() is async, but in_process=True needs a plain function: remove one of the two"
        )
    handler = in_process(_ProcessHandler(definition, implementation, limits))
    return handler if adapt is None else adapt(handler), definition.max_concurrent or usable_cores()


def _is_async(definition: Definition, function: Callable[..., Any]) -> bool:
    """Return whether a function is async, even behind a decorator whose wrapper is not."""
    candidates = (function, inspect.unwrap(function), type(function).__call__)
    if any(is_async(each) or inspect.isasyncgenfunction(each) for each in candidates):
        return True
    if any(map(yields, candidates)):
        return False
    if function_name(function).endswith("<lambda>"):  # It has no annotation of its own.
        return definition.signature.is_async_stream
    return returns_async_iterator(function)


def _wrap(definition: Definition, function: Callable[..., Any]) -> Handler:
    """Return a handler of the same kind as ``function``, so that it gets the right executor."""
    invoker = _Invoker(definition, function)
    if definition.signature.is_stream:
        create = _async_stream_handler if _is_async(definition, function) else _stream_handler
    else:
        create = _async_call_handler if _is_async(definition, function) else _call_handler

    handler = create(invoker)
    handler.__qualname__ = definition.name  # For logs.
    return handler


class _Invoker:
    """The steps that all kinds of handlers share. As a context manager, it translates errors."""

    def __init__(self, definition: Definition, function: Callable[..., Any]) -> None:
        self.name = definition.name
        self.dump = definition.signature.dump_result
        self._signature = definition.signature
        self._exceptions = definition.exceptions
        self._function = function
        self._is_declaration = function is definition.function

    def load(self, request: Any) -> Callable[[], Any]:
        """Return the function, bound to the arguments in a request."""
        args, kwargs = self._signature.load_request(request)
        if not self._is_declaration:
            args, kwargs = self._signature.with_defaults(args, kwargs)
        return partial(self._function, *args, **kwargs)

    async def finish(self, result: Awaitable[Any]) -> Any:
        """Complete a call whose function, such as a lambda, has returned an awaitable."""
        with self:
            return self.dump(await result)

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if not isinstance(error, Exception):
            return

        if self._is_declaration and _is_placeholder(error, self._function):
            raise NotImplementedError(
                f"{self.name}() is only declared: the worker must serve "
                f"{self.name}.implement(function) instead of {self.name}"
            ).with_traceback(error.__traceback__) from None

        term = self._exceptions.dump(error)
        if term is not None:
            raise DeclaredError(error, term)


def _is_placeholder(error: Exception, function: Callable[..., Any]) -> bool:
    """Return whether an error is a bare ``raise NotImplementedError`` in the function itself."""
    if type(error) is not NotImplementedError or error.args:
        return False
    *_, (frame, _line) = traceback.walk_tb(error.__traceback__)
    return frame.f_code is getattr(inspect.unwrap(function), "__code__", None)


def _call_handler(invoker: _Invoker) -> Handler:
    def call(request: Any) -> Any:
        with invoker, server_span(invoker.name, request):
            result = invoker.load(request)()
            return invoker.finish(result) if inspect.iscoroutine(result) else invoker.dump(result)

    return call


def _async_call_handler(invoker: _Invoker) -> Handler:
    async def call(request: Any) -> Any:
        with invoker, server_span(invoker.name, request):
            return invoker.dump(await invoker.load(request)())

    return call


def _stream_handler(invoker: _Invoker) -> Handler:
    def stream(request: Any) -> Iterator[Any]:
        with invoker, server_span(invoker.name, request):
            iterable = invoker.load(request)()
            check_yields_items(iterable)
            if hasattr(iterable, "__aiter__") and not hasattr(iterable, "__iter__"):
                raise _wrong_kind_error(invoker.name, "an async iterator", "async def")
            items = iter(iterable)
            try:
                yield from map(invoker.dump, items)
            finally:
                if hasattr(items, "close"):
                    items.close()

    return stream


def _async_stream_handler(invoker: _Invoker) -> Handler:
    async def stream(request: Any) -> AsyncIterator[Any]:  # noqa: ASYNC900 - executors close it
        with invoker, server_span(invoker.name, request):
            iterable = invoker.load(request)()
            if inspect.iscoroutine(iterable):
                iterable = await iterable
            if hasattr(iterable, "__iter__") and not hasattr(iterable, "__aiter__"):
                raise _wrong_kind_error(invoker.name, "a plain iterable", "def")
            items: Any = aiter(iterable)
            try:
                next_item = anext(items)
                while True:
                    term = invoker.dump(await next_item)
                    try:
                        yield term  # noqa: ASYNC119 - see above
                    except trio.Cancelled as cancelled:  # noqa: ASYNC103 - it is passed on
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
                    await items.aclose()  # noqa: ASYNC102 - it is cancelled like any user code

    return stream


def _wrong_kind_error(name: str, returned: str, keyword: str) -> TypeError:
    return TypeError(
        f"the implementation of {name}() returned {returned}: write it as a generator, "
        f"with `{keyword}` and `yield`"
    )


class _ProcessHandler:
    """Unpickles, in a worker process, as the handler of a function.

    It uses the standard `pickle`, which refers to classes by name. A copy of a class from
    ``__main__``, as cloudpickle makes it, would differ from the class in the annotations.
    """

    def __init__(
        self, definition: Definition, function: Callable[..., Any], limits: Limits
    ) -> None:
        self.__qualname__ = definition.name
        implementation = None if function is definition.function else function
        try:
            self._pickled = pickle.dumps((definition, implementation, limits))
        except Exception as error:
            raise ConfigurationError(
                f"{definition.name}() has in_process=True, but another process cannot load it "
                f"({error}): define it with `def` at the top level of a module"
            ) from error

    def __repr__(self) -> str:
        return f"{self.__qualname__}()"

    def __reduce__(self) -> tuple[Any, ...]:
        return _load_handler, (self._pickled,)

    def __call__(self, request: Any) -> Any:
        return _load_handler(self._pickled)(request)


@lru_cache
def _load_handler(pickled: bytes) -> Handler:
    """Create a handler in a worker process, once for all its calls."""
    definition, implementation, limits = pickle.loads(pickled)  # noqa: S301 - from the parent
    handler = _wrap(definition, definition.function if implementation is None else implementation)
    if definition.signature.is_stream:
        return handler

    # A term can refer to memory, such as that of an array, in a way that cannot be pickled.
    return lambda request: Encoded(bytes(encode_bare(handler(request), limits=limits)))
