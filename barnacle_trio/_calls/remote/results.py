"""Explains a result that exceeds a node's limits. The caller must know that the work was done."""

from collections.abc import Callable
from typing import Any

from barnacle_trio.etf import DecodeError, EncodeError


def encode_result[T](label: str, encode: Callable[..., T], /, *args: Any) -> T:
    """Return ``encode(*args)``, which encodes a result or a stream item of a function."""
    try:
        return encode(*args)
    except EncodeError as error:
        explain_result_error(label, error)
        raise


def explain_result_error(label: str, error: EncodeError | DecodeError) -> None:
    """Add to ``error`` which function's result it is about, and that this function has run."""
    if error._names_call:
        return
    side = "the worker cannot send" if isinstance(error, EncodeError) else "the caller cannot read"
    error.args = (f"{label}() has run, but {side} its result: {error}",)
    error._names_call = True
