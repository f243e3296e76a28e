"""Reads the environment variable ``BARNACLE_NAME``."""

import socket

from barnacle_trio._base.environment import (
    QUOTES,
    is_quoted,
    read_variable,
    unexpanded_reference_message,
)
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.names import NodeName, check_host
from barnacle_trio._base.platform.files import HOSTS_FILE

NAME_VARIABLE = "BARNACLE_NAME"


def name_from_environment() -> NodeName | None:
    """Read ``BARNACLE_NAME``. If it has no host, append the address of this machine's host name."""
    text = _read_name_variable()
    if text is None:
        return None

    if "@" not in text:
        text += f"@{_address_of_host_name(text)}"
    try:
        return check_host(NodeName(text))
    except ValueError as error:
        raise ConfigurationError(f"{NAME_VARIABLE}: {error}") from error


def _address_of_host_name(basename: str) -> str:
    host = socket.gethostname()
    try:
        return str(socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)[0][4][0])
    except (OSError, UnicodeError) as error:
        raise ConfigurationError(
            f"{NAME_VARIABLE} is {shorten(basename)}, without a host, and this machine's host name "
            f"{shorten(host)} does not resolve ({error}). Write NAME@ADDRESS, with an address at "
            f"which other nodes reach this machine, or add the host name to {HOSTS_FILE}"
        ) from error


def _read_name_variable() -> str | None:
    text = read_variable(NAME_VARIABLE)
    if text is None:
        return None

    if is_quoted(text):
        text = text[1:-1]
    if text.startswith(QUOTES) or text.endswith(QUOTES):
        raise ConfigurationError(f"{NAME_VARIABLE} contains a stray quote: remove it")

    message = unexpanded_reference_message(NAME_VARIABLE, text)
    if message is not None:
        raise ConfigurationError(message)
    return text or None
