"""Inspects the functions that users pass in."""

import functools
import inspect
import sys
from annotationlib import Format
from collections.abc import Callable
from numbers import Number
from types import BuiltinFunctionType, FunctionType
from typing import Any

from .errors import ConfigurationError, printable
from .formatting import safe_repr

# A class of records has at least one of these attributes.
_RECORD_ATTRIBUTES = (
    "__dataclass_fields__",
    "__attrs_attrs__",
    "__repr_args__",  # pydantic
    "__match_args__",  # named tuples and msgspec
)
# The repr of these types shows no other object.
_TYPES_WITH_SAFE_REPR = (FunctionType, BuiltinFunctionType, type, str, bytes, Number)


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like `inspect.signature`, but annotations may use names that are not defined yet."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def is_async(function: Any) -> bool:
    """Return whether the argument is an async function or has an async ``__call__`` method."""
    function = unwrap_partial(function)
    call_method = getattr(function, "__call__", None)  # noqa: B004 - the method itself is needed
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(call_method)


def callable_problem(function: object) -> str | None:
    """Return why a node cannot serve calls with this object, or None if it can.

    The result completes a sentence whose subject is the object, for example "is a class".
    """
    if not callable(function):
        return "cannot be called"

    function = unwrap_partial(function)
    if isinstance(function, type):
        return "is a class"
    if inspect.isasyncgenfunction(function):
        return "is an async generator, and cannot be awaited"
    return None


def async_callable_problem(function: object) -> str | None:
    """Like `callable_problem`, but also reject synchronous functions.

    Lambdas, decorated functions and callable objects are accepted, as they may return an awaitable.
    """
    problem = callable_problem(function)
    if problem is not None or is_async(function):
        return problem

    function = unwrap_partial(function)
    is_ordinary_def = (
        (inspect.isfunction(function) or inspect.ismethod(function))
        and function.__name__ != "<lambda>"
        and not hasattr(function, "__wrapped__")
    )
    if is_ordinary_def or inspect.isbuiltin(function):
        return "is not an async function, so it would block the event loop"
    return None


def check_predicate(argument: str, predicate: object) -> None:
    """Raise `ConfigurationError` for an async predicate, whose result would always be true."""
    if is_async(predicate) or inspect.isasyncgenfunction(unwrap_partial(predicate)):
        raise ConfigurationError(
            f"{argument} must be a synchronous function, got the async function "
            f"{function_name(predicate)}: define it with `def`"
        )


def as_bool(result: object) -> bool:
    """Return the truth of a predicate's result. Raise `ConfigurationError` for an awaitable."""
    if result is True or result is False:
        return result
    if not inspect.isawaitable(result):
        return bool(result)

    if inspect.iscoroutine(result):
        result.close()  # Otherwise Python warns that it was never awaited.
    raise ConfigurationError(
        "a predicate must return True or False, got an awaitable: use a synchronous function"
    )


def accepts_one_argument(function: object) -> bool:
    """Return whether a function can be called with one argument, or has no known signature."""
    if not callable(function):
        return False

    try:
        signature_of(function).bind(None)
    except TypeError:
        return False
    except ValueError:  # Some built-in functions have no signature.
        return True
    return True


def unwrap_partial(function: Any) -> Any:
    while isinstance(function, functools.partial):
        function = function.func
    return function


def function_name(function: object) -> str:
    """Return a function's name for logs. Its `repr` could reveal secrets in bound arguments."""
    function = unwrap_partial(function)
    return printable(str(getattr(function, "__qualname__", type(function).__qualname__)))


def redacted_repr(value: object) -> str:
    """Like `safe_repr`, for a value that was given as a function, a handler or a transport.

    Bound arguments, fields and items are replaced with ``...``, because one of them may be a token.
    """
    if isinstance(value, functools.partial):
        return f"partial({function_name(value)}, ...)"
    if inspect.ismethod(value):
        return function_name(value)
    if inspect.iscoroutine(value) or inspect.isasyncgen(value) or inspect.isgenerator(value):
        return safe_repr(value)  # It shows the function's name, but no argument.

    has_default_repr = type(value).__repr__ is object.__repr__
    if value is None or has_default_repr or isinstance(value, _TYPES_WITH_SAFE_REPR):
        return safe_repr(value)
    return f"{printable(type(value).__qualname__)}(...)"


def is_record_instance(value: object) -> bool:
    """Return whether a value is an instance of a dataclass, a pydantic model or the like."""
    return any(hasattr(type(value), name) for name in _RECORD_ATTRIBUTES)


def has_generated_repr(function: object) -> bool:
    """Return whether `repr` lists all bound arguments or fields, one of which may be a token."""
    code = getattr(type(function).__repr__, "__code__", None)
    if code and code.co_filename == getattr(inspect.getmodule(type(function)), "__file__", None):
        return False  # The author of the class has written it.

    # Standard classes such as `partial` and `SimpleNamespace` also list all that they hold.
    owner = next(cls for cls in type(function).__mro__ if "__repr__" in vars(cls))
    is_standard = owner is not object and owner.__module__ in sys.stdlib_module_names
    return is_standard or is_record_instance(function)
