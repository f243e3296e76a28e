"""Checks that a callable fits the parameters of the remote function that it implements."""

import inspect
from collections.abc import Callable
from inspect import Parameter
from typing import Any

from barnacle_trio._base.callables import redacted_repr, signature_of
from barnacle_trio._base.errors import ConfigurationError

POSITIONAL_KINDS = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def check_implementation(
    label: str, declaration: Callable[..., Any], implementation: Callable[..., Any]
) -> list[Parameter]:
    """Raise `ConfigurationError` unless ``implementation`` accepts the declared parameters.

    Return the implementation's own parameters that receive those arguments.
    """
    if not callable(implementation):
        raise ConfigurationError(
            f"{label}.implement() expects a function, got {redacted_repr(implementation)}"
        )

    declared = signature_of(declaration).parameters.values()
    args = [p.name for p in declared if p.kind in POSITIONAL_KINDS]
    kwargs = {p.name: None for p in declared if p.kind is p.KEYWORD_ONLY}
    try:
        signature = signature_of(implementation)
        bound = signature.bind(*args, **kwargs).arguments
    except TypeError as error:
        raise ConfigurationError(
            f"the implementation of {label}() must accept all its parameters "
            f"({', '.join(p.name for p in declared)}), but such a call fails: {error}"
        ) from None
    except ValueError:  # Some functions that are written in C have no signature.
        return []

    _check_order(label, args, signature)
    return [signature.parameters[name] for name in bound]


def _check_order(label: str, declared_names: list[str], signature: inspect.Signature) -> None:
    """Raise `ConfigurationError` if ``signature`` has a declared name at another position."""
    own_names = {p.name for p in signature.parameters.values() if p.kind not in _VARIADIC}
    for receiver, received in signature.bind_partial(*declared_names).arguments.items():
        for name in received if isinstance(received, tuple) else [received]:  # A tuple for *args.
            if name != receiver and name in own_names:
                raise ConfigurationError(
                    f"the implementation of {label}() would get the argument {name!r} in its "
                    f"parameter {receiver!r}, because arguments are passed by position: put its "
                    "parameters in the order of the declaration, or wrap it in a function that "
                    "has this order"
                )
