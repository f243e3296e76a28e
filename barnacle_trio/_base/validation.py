"""Validates the numbers, addresses, choices and files that users pass as arguments.

The ``check_*`` functions take the argument's name first, and use it in the error message.
"""

import io
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from ipaddress import IPv4Address, IPv6Address, ip_address
from numbers import Integral, Real
from typing import Any, TypeGuard

from .errors import ConfigurationError
from .formatting import safe_repr

_MAX_PORT = 65535


def is_number(value: Any) -> TypeGuard[float]:
    """Return whether a value is a real number that fits into a float, and is not a bool or NaN."""
    try:
        return not isinstance(value, bool) and isinstance(value, Real) and not math.isnan(value)
    except OverflowError:
        return False


def int_if_integral(value: Any) -> Any:
    """Convert a float such as 1e6 to an int. Return any other value unchanged."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


def check_seconds(
    name: str, value: object, *, allow_zero: bool = False, finite: bool = False
) -> None:
    """Raise `ConfigurationError` unless the value is a positive number of seconds."""
    if is_number(value):
        is_too_small = value < 0 if allow_zero else value <= 0
        is_too_large = finite and math.isinf(value)
        if not is_too_small and not is_too_large:
            return

    kind = "a finite number" if finite else "a number"
    bound = ">= 0" if allow_zero else "> 0"
    raise ConfigurationError(f"{name} must be {kind} of seconds {bound}, got {safe_repr(value)}")


def check_timeout(name: str, value: object) -> None:
    """Like `check_seconds`, for a limit that `math.inf` lifts. Users often try None for that."""
    if value is None:
        raise ConfigurationError(
            f"{name} must be a number of seconds > 0, got None: for no limit, pass math.inf"
        )
    check_seconds(name, value)


def check_count(name: str, value: Any, *, minimum: int = 1, maximum: float = math.inf) -> None:
    """Raise `ConfigurationError` unless the value is an integer within the inclusive bounds."""
    is_integer = isinstance(value, Integral) and not isinstance(value, bool)
    if is_integer and minimum <= value <= maximum:
        return

    bounds = f">= {minimum}" if maximum == math.inf else f"from {minimum} to {maximum}"
    raise ConfigurationError(f"{name} must be an integer {bounds}, got {safe_repr(value)}")


def check_port(name: str, value: object, *, allow_zero: bool = False) -> None:
    """Raise `ConfigurationError` unless the value is a TCP or UDP port number."""
    check_count(name, value, minimum=0 if allow_zero else 1, maximum=_MAX_PORT)


def check_choice(name: str, value: object, choices: Sequence[str]) -> None:
    """Raise `ConfigurationError` unless the value is one of the choices."""
    if value not in choices:
        *others, last = map(repr, choices)
        raise ConfigurationError(
            f"{name} must be {', '.join(others)} or {last}, got {safe_repr(value)}"
        )


def parse_address(text: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address. Return None if the string is not one."""
    try:
        return ip_address(text)
    except ValueError:
        return None


def is_local(host: str) -> bool:
    """Return whether a host is ``localhost`` or a loopback address."""
    address = parse_address(host)
    return host == "localhost" or (address is not None and address.is_loopback)


@contextmanager
def wrap_file_errors(file: object, advice: str = "") -> Iterator[None]:
    """Convert an `OSError` into a `ConfigurationError` that names the file and the reason."""
    try:
        yield
    except OSError as error:
        raise ConfigurationError(f"{file}: {error.strerror or error}{advice}") from error


def decode_text(data: bytes) -> str:
    """Decode a file as UTF-8, with or without a byte-order mark, and convert its line ends to LF.

    Raises:
      ValueError: the file has another encoding. The message never quotes the content.
    """
    if b"\0" in data:  # UTF-16 without a byte-order mark may be valid UTF-8.
        raise ValueError("it contains NUL bytes, as UTF-16 does: save the file as UTF-8")
    try:
        return io.StringIO(data.decode("utf-8-sig"), newline=None).read()
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
    # Raise outside of the handler, because the original error holds the file's bytes.
    raise ValueError(f"line {line} is not UTF-8 text: save the file as UTF-8")
