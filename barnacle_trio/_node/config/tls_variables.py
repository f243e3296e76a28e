"""Reads the ``BARNACLE_TLS_*`` environment variables."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from barnacle_trio._base.environment import is_quoted, read_variable
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import one_line
from barnacle_trio._base.validation import check_choice

if TYPE_CHECKING:
    from barnacle_trio._beam.connections.tls_options import TlsOptions

VARIABLE_PREFIX = "BARNACLE_TLS"
CERT_VARIABLE = "BARNACLE_TLS_CERT"
KEY_VARIABLE = "BARNACLE_TLS_KEY"
CA_VARIABLE = "BARNACLE_TLS_CA"
PASSWORD_VARIABLE = "BARNACLE_TLS_PASSWORD"  # noqa: S105 - a variable name, not a password
CHECK_NAME_VARIABLE = "BARNACLE_TLS_CHECK_NAME"
_VARIABLES = (CERT_VARIABLE, KEY_VARIABLE, CA_VARIABLE, PASSWORD_VARIABLE, CHECK_NAME_VARIABLE)

# Kubernetes injects these variables for each Service whose name starts with barnacle-tls.
_SERVICE_VARIABLE = re.compile(r"\w+_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_[0-9]+_\w+)?)")

# If another separator was typed in place of "=", a name includes the value up to its first "=".
# That can be a password. A hyphen is usually a misspelt underscore, except after PASSWORD.
_VALUE_IN_NAME = re.compile(r"(?P<separator>[^\w-]|(?<=PASSWORD)-).+", re.DOTALL)
# With a misplaced quote, a value includes the next assignment. That can be a password too.
_ASSIGNMENT_IN_VALUE = re.compile(r"(\s|BARNACLE_)\w+=")


def read_tls_variables() -> TlsOptions | None:
    """Return the TLS options from the environment, or None if no variable has a value.

    Raises:
      ConfigurationError: a variable is misspelt, the certificate or the authority is missing, or a
        value is invalid.
    """
    given = _list_variables()
    if not given:
        return None

    if unknown := [name for name in given if name not in _VARIABLES]:
        raise ConfigurationError(
            f"the environment sets {one_line(', '.join(unknown))}, but the variables for TLS are "
            f"{', '.join(_VARIABLES)}: correct the name, or unset the variable"
        )

    cert, key, ca = map(_read_path, (CERT_VARIABLE, KEY_VARIABLE, CA_VARIABLE))
    if cert is None or ca is None:
        missing = [name for name in (CERT_VARIABLE, CA_VARIABLE) if name not in given]
        raise ConfigurationError(
            f"TLS needs the certificate in {CERT_VARIABLE} and the trusted authorities in "
            f"{CA_VARIABLE}: set {' and '.join(missing)}, or unset {' and '.join(given)}"
        )

    # Imported here because most nodes do not use TLS.
    from barnacle_trio._beam.connections.tls_options import TlsOptions

    return TlsOptions(cert, key, ca, check_name=_read_check_name(), password=read_password())


def _list_variables() -> list[str]:
    """Return the names of the ``BARNACLE_TLS_*`` variables with a value, misspelt or not."""
    return sorted(
        _VALUE_IN_NAME.sub(r"\g<separator>***", name)
        for name in os.environ
        if name.startswith(VARIABLE_PREFIX)
        and _read_unquoted(name)
        and not _SERVICE_VARIABLE.fullmatch(name)
    )


def _read_check_name() -> Literal["host", "any"]:
    """Return the ``check_name`` for the files that the variables name."""
    value = _read_unquoted(CHECK_NAME_VARIABLE) or "host"
    _check_no_assignment(CHECK_NAME_VARIABLE, value)
    check_choice(CHECK_NAME_VARIABLE, value, ("host", "any"))
    return "any" if value == "any" else "host"


def read_password() -> str | None:
    """Return the password of the private key, if one is set."""
    return os.environ.get(PASSWORD_VARIABLE) or None


def _read_path(variable: str) -> Path | None:
    text = _read_unquoted(variable)
    if not text:
        return None

    from barnacle_trio._beam.connections.tls_options import check_not_content, expand_home

    check_not_content(variable, text)
    _check_no_assignment(variable, text)
    # The files are loaded again later, when the program may have changed its directory.
    return expand_home(text).absolute()


def _check_no_assignment(variable: str, text: str) -> None:
    """Refuse a value that has swallowed another variable, before a later error quotes it."""
    is_path = os.path.exists(os.path.expanduser(text))  # noqa: PTH110, PTH111 - `Path` may raise
    if _ASSIGNMENT_IN_VALUE.search(text) and not is_path:
        raise ConfigurationError(
            f"{variable} seems to include another variable (NAME=...): check the quotes and "
            "separators where it is set"
        )


def _read_unquoted(variable: str) -> str:
    text = read_variable(variable) or ""
    return text[1:-1] if is_quoted(text) else text
