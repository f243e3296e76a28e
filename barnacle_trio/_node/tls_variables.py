"""Reads the ``BARNACLE_TLS_*`` environment variables."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from barnacle_trio._errors import ConfigurationError
from barnacle_trio._util.environment import is_quoted, read_variable

if TYPE_CHECKING:
    from barnacle_trio.distribution._connections.tls_options import TlsOptions

CERT_VARIABLE = "BARNACLE_TLS_CERT"
KEY_VARIABLE = "BARNACLE_TLS_KEY"
CA_VARIABLE = "BARNACLE_TLS_CA"
PASSWORD_VARIABLE = "BARNACLE_TLS_PASSWORD"  # noqa: S105 - a variable name, not a password
FILE_VARIABLES = (CERT_VARIABLE, KEY_VARIABLE, CA_VARIABLE)

_PEM_STARTS = ("-----BEGIN", "LS0tLS1CRUdJT")  # The second is the first in Base64.


def read_tls_variables() -> TlsOptions | None:
    """Return the TLS options from the environment, or None if no variable names a file.

    Raises:
      ConfigurationError: the certificate or the authority is missing.
    """
    paths = {name: path for name in FILE_VARIABLES if (path := _read_path(name)) is not None}
    if not paths:
        return None

    missing = [name for name in (CERT_VARIABLE, CA_VARIABLE) if name not in paths]
    if missing:
        raise ConfigurationError(
            f"TLS needs the certificate in {CERT_VARIABLE} and the trusted authorities in "
            f"{CA_VARIABLE}: set {' and '.join(missing)}, or unset {' and '.join(paths)}"
        )

    # Imported here because most nodes do not use TLS.
    from barnacle_trio.distribution._connections.tls_options import TlsOptions

    return TlsOptions(
        paths[CERT_VARIABLE], paths.get(KEY_VARIABLE), paths[CA_VARIABLE], password=read_password()
    )


def read_password() -> str | None:
    """Return the password of the private key, if one is set."""
    return os.environ.get(PASSWORD_VARIABLE) or None


def _read_path(variable: str) -> Path | None:
    text = read_variable(variable)
    if text is None:
        return None

    # An error about a missing file would copy the private key into the log.
    if any(start in text for start in _PEM_STARTS):
        raise ConfigurationError(f"{variable} must be the path of a PEM file, not its content")
    # The files are loaded again later, when the program may have changed its directory.
    return Path(text[1:-1] if is_quoted(text) else text).absolute()
