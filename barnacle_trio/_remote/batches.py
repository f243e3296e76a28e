"""Translates between single calls and an implementation that takes a list for each parameter."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeAlias

from barnacle_trio._errors import ConfigurationError
from .signature import Signature

# The positional and keyword arguments of one call, including the defaults.
Arguments: TypeAlias = tuple[list[Any], dict[str, Any]]


def check_batchable(signature: Signature) -> None:
    """Raise `ConfigurationError` if the calls of a function cannot form batches."""
    if signature.is_stream:
        raise ConfigurationError(
            f"batch= needs a function that returns, but {signature.name}() yields: remove batch="
        )
    if not signature.has_fixed_parameters:
        raise ConfigurationError(
            f"with batch=, the implementation gets one list for each parameter of "
            f"{signature.name}(): declare at least one, and neither *args nor **kwargs"
        )


def call_with_lists(function: Callable[..., Any], calls: Sequence[Arguments]) -> Any:
    """Call a batch implementation with the arguments of some calls, and return what it returns."""
    positional = [list(values) for values in zip(*(args for args, _ in calls), strict=True)]
    keywords = {name: [kwargs[name] for _, kwargs in calls] for name in calls[0][1]}
    return function(*positional, **keywords)


def split_results(name: str, results: Any, count: int) -> list[Any]:
    """Return the results of a batch of ``count`` calls as a list, or raise `TypeError`."""
    # A data frame is like an array too, but iterating over it yields the names of its columns.
    is_array = getattr(results, "ndim", 0) > 0 and not hasattr(results, "columns")
    is_sequence = isinstance(results, Sequence) and not isinstance(results, (str, bytes))

    if not is_array and not is_sequence:
        problem = f"got {type(results).__name__}"
    elif len(results) != count:
        problem = f"expected {count}, got {len(results)}"
    else:
        return list(results)

    raise TypeError(
        f"with batch=, the implementation of {name}() must return a sequence or an array with one "
        f"result for each call: {problem}"
    )


def call_as_batch(
    signature: Signature, function: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Run one call as a batch of one. Return its result, or a coroutine for an async function."""
    signature.check_binding(args, kwargs)
    results = call_with_lists(function, [signature.with_defaults(args, kwargs)])
    if inspect.isawaitable(results):
        return _await_sole_result(signature.name, results)
    return _sole_result(signature.name, results)


async def _await_sole_result(name: str, results: Awaitable[Any]) -> Any:
    return _sole_result(name, await results)


def _sole_result(name: str, results: Any) -> Any:
    (result,) = split_results(name, results, 1)
    if isinstance(result, BaseException):
        raise result
    return result
