"""Translates between single calls and an implementation that takes a list for each parameter."""

import inspect
from collections.abc import Awaitable, Callable, Iterable, Sequence
from types import NoneType
from typing import Any

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._conversion.evaluation import namespace_of
from barnacle_trio._conversion.hints import union_members
from .signature import Signature

_SCALARS = (bool, int, float, str, bytes)

# The positional and keyword arguments of one call, including the defaults.
type Arguments = tuple[list[Any], dict[str, Any]]


def check_batchable(signature: Signature) -> None:
    """Raise `ConfigurationError` if a function with this signature cannot use ``batch=``."""
    if signature.is_stream:
        raise ConfigurationError(
            f"batch= needs a function that returns, but {signature.name}() yields: remove batch="
        )
    if not signature.has_fixed_parameters:
        raise ConfigurationError(
            f"with batch=, the implementation gets one list for each parameter of "
            f"{signature.name}(): declare at least one, and neither *args nor **kwargs"
        )


def check_takes_lists(
    name: str, implementation: Callable[..., Any], parameters: Iterable[inspect.Parameter]
) -> None:
    """Raise `ConfigurationError` if a batch implementation expects a single value anywhere."""
    if names := [p.name for p in parameters if _is_scalar(p, implementation)]:
        raise ConfigurationError(
            f"with batch=, the implementation of {name}() gets a list for each parameter, but "
            f"expects a single value for: {', '.join(names)}. For example, [False] would count as "
            "true. Remove the parameter from the declaration, or write an implementation that "
            "takes a list for it"
        )


def _is_scalar(parameter: inspect.Parameter, implementation: Callable[..., Any]) -> bool:
    if isinstance(parameter.default, _SCALARS):
        return True
    try:
        members = union_members(namespace_of(implementation).evaluate(parameter.annotation))
    except Exception:  # The annotations of an implementation need not be valid at run time.
        return False
    return all(member in (*_SCALARS, NoneType) for member in members)


def call_with_lists(function: Callable[..., Any], calls: Sequence[Arguments]) -> Any:
    """Call ``function`` once for several calls, with a list of their values for each parameter.

    For the calls ``f(1, x=2)`` and ``f(3, x=4)``, this returns ``function([1, 3], x=[2, 4])``.
    """
    positional = [list(values) for values in zip(*(args for args, _ in calls), strict=True)]
    keywords = {name: [kwargs[name] for _, kwargs in calls] for name in calls[0][1]}
    return function(*positional, **keywords)


def split_results(name: str, results: Any, count: int) -> list[Any]:
    """Convert the return value of a batch implementation to a list with one result per call.

    Raises `TypeError` unless ``results`` is a sequence or an array of length ``count``, and is not
    a tuple.
    """
    # A data frame is like an array too, but iterating over it yields the names of its columns.
    is_array = getattr(results, "ndim", 0) > 0 and not hasattr(results, "columns")
    is_sequence = isinstance(results, Sequence) and not isinstance(results, (str, bytes))
    advice = "For several outputs with one row for each call, return list(zip(*outputs))"

    if not is_array and not is_sequence:
        problem = f"got {type(results).__name__}"
    elif isinstance(results, tuple):  # Two outputs would pass for the results of two calls.
        problem = f"got a tuple. {advice}"
    elif len(results) != count:
        problem = f"expected {count}, got {len(results)}. {advice}"
    else:
        return list(results)

    raise TypeError(
        f"with batch=, the implementation of {name}() must return a list or an array with one "
        f"result for each call: {problem}"
    )


def call_as_batch(
    signature: Signature, function: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Call a batch implementation with the arguments of a single call, and return its result.

    If ``function`` is async, this returns a coroutine that produces the result.
    """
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
