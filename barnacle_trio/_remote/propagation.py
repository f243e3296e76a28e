"""Carries the values of `propagate_context` in the request of a call."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from barnacle_trio._conversion.api import ConversionError
from barnacle_trio._util.propagation import variables
from barnacle_trio.etf import Atom
from .protocol import CONTEXT

MAX_VALUE_BYTES = 4096


def add_context(request: dict[Atom, Any]) -> None:
    """Copy the values of the variables registered with `propagate_context` into a request.

    Raises:
      ConversionError: a value is not a valid string, or is too long.
    """
    for variable in variables:
        value = variable.get(None)
        if value is not None:
            request.setdefault(CONTEXT, {})[variable.name.encode()] = _encode(variable.name, value)


def apply_context(requests: Sequence[Any]) -> None:
    """Set the variables registered with `propagate_context` to the values in the requests.

    A batch has several requests. A variable is only set if they all have the same valid value.
    """
    for variable in variables:
        key = variable.name.encode()
        values = {_read_value(request, key) for request in requests}
        if len(values) == 1 and (value := values.pop()) is not None:
            variable.set(value)


def _encode(name: str, value: object) -> bytes:
    # Like other conversion errors, these do not show the value, which may be a secret.
    if not isinstance(value, str):
        problem = f"expected a string, got {type(value).__name__} (set it to str(...))"
    else:
        try:
            encoded = value.encode()
        except UnicodeEncodeError:
            problem = "expected valid Unicode, got a string with a surrogate"
        else:
            if len(encoded) <= MAX_VALUE_BYTES:
                return encoded
            problem = (
                f"expected at most {MAX_VALUE_BYTES} bytes, got {len(encoded)} "
                "(pass a large value as an argument)"
            )
    raise ConversionError(f"the context variable {name!r} cannot travel with the call: {problem}")


def _read_value(request: Any, key: bytes) -> str | None:
    values = request.get(CONTEXT) if type(request) is dict else None
    value = values.get(key) if type(values) is dict else None
    if type(value) is bytes and len(value) <= MAX_VALUE_BYTES:
        with suppress(UnicodeDecodeError):
            return value.decode()
    return None
