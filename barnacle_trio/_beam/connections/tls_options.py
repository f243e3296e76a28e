"""`TlsOptions`, and the checks of its paths."""

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Literal

from barnacle_trio._base.callables import check_predicate, function_name, redacted_repr
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import as_text
from barnacle_trio._base.names import NodeName
from barnacle_trio._base.validation import check_choice

type NameCheck = Literal["host", "any"] | Callable[[NodeName, Mapping[str, Any]], bool]

type FilePath = str | Path
type TlsVersion = Literal["1.2", "1.3"]

# The dashes of PEM, the same in Base64, or the body of a key. That begins with an ASN.1 sequence,
# and has at least 64 characters, of which `Path` removes some slashes. On Windows, the others
# become backslashes.
_KEY_TEXT = re.compile(r"-----(BEGIN|END)|LS0t|(?<![A-Za-z0-9/\\])M[C-I][A-Za-z0-9+/\\]{54}")


@dataclass(frozen=True)
class TlsOptions:
    """Certificates for distribution over TLS (Erlang's ``-proto_dist inet_tls``).

    Either all nodes of a cluster use TLS or none, because the protocol does not negotiate it. The
    cookie is still checked inside TLS.

    All files are in PEM format, and a path may begin with ``~``. Changed files are loaded again, so
    a new certificate needs no restart. If the new files cannot be used (for example, the key does
    not belong to the certificate), the last good ones stay in use. Existing connections stay open.

    Args:
      cert: the file with this node's certificate, followed by any intermediate certificates.
      key: the file with its private key, or None if the key is in ``cert``.
      ca: the file with the trusted authorities. No others are trusted, not even the system's.
        Required unless ``verify`` is off. An intermediate authority is enough, but if the file has
        any root, every chain must lead to one of its roots.
      verify: require every peer to present a certificate signed by one of these authorities. If
        off, attackers between the nodes can read and change everything.
      client_certificates: also require a certificate on incoming connections. If off, only the
        nodes that this node dials are verified, and a connecting node only needs the cookie.
      check_name: how to check that a verified certificate belongs to the node name: the name that
        was dialled, or the name that a dialling node claims. ``"host"``: the subject alternative
        names must contain the part of the node name after the ``@``. That is an address or a host
        name, which may begin with ``*.`` in place of one label. An address may also be among the
        DNS names, where Erlang looks for it. ``"any"``: every certificate from the authorities is
        valid for every name, for example if the cluster shares one certificate. A function is
        called with the node name and the certificate (as returned by
        ``ssl.SSLSocket.getpeercert``), and returns whether they match.
      client_cert: the file with another certificate for dialling, if ``cert`` is not valid for both
        roles.
      client_key: the file with its private key, or None if the key is in ``client_cert``.
      password: the password of the private keys, if they are encrypted.
      minimum_version: ``"1.2"`` or ``"1.3"``. BEAM nodes use 1.2 unless configured otherwise.
      client_minimum_version: another minimum for dialling, or None to use ``minimum_version``.

    Revocation lists are not used. To revoke certificates, replace the authority in ``ca``.

    Raises:
      ConfigurationError: the options contradict each other, or a file's content is given as a path.
    """

    cert: FilePath
    key: FilePath | None = None
    ca: FilePath | None = None
    verify: bool = True
    client_certificates: bool = field(default=True, kw_only=True)
    check_name: NameCheck = field(default="host", kw_only=True)
    client_cert: FilePath | None = field(default=None, kw_only=True)
    client_key: FilePath | None = field(default=None, kw_only=True)
    password: str | bytes | None = field(default=None, repr=False, kw_only=True)
    minimum_version: TlsVersion = field(default="1.2", kw_only=True)
    client_minimum_version: TlsVersion | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        for name in ("cert", "key", "ca", "client_cert", "client_key"):
            path = getattr(self, name)
            check_not_content(f"the TLS option {name}", path)
            if str(path).startswith("~"):
                object.__setattr__(self, name, expand_home(path))

        if self.verify and self.ca is None:
            raise ConfigurationError(
                "verify=True needs ca=, the file of trusted certificate authorities"
            )
        if self.client_key is not None and self.client_cert is None:
            raise ConfigurationError("client_key= needs client_cert=")
        if self.check_name not in ("host", "any") and not callable(self.check_name):
            raise ConfigurationError(
                "check_name must be 'host', 'any' or a function, "
                f"got {redacted_repr(self.check_name)}"
            )
        check_predicate("check_name", self.check_name)
        check_choice("minimum_version", self.minimum_version, ("1.2", "1.3"))
        if self.client_minimum_version is not None:
            check_choice("client_minimum_version", self.client_minimum_version, ("1.2", "1.3"))

    def __repr__(self) -> str:
        # Unlike the generated repr, this leaves out what is bound to ``check_name``.
        shown = {
            option.name: repr(getattr(self, option.name)) for option in fields(self) if option.repr
        }
        if callable(self.check_name):
            shown["check_name"] = function_name(self.check_name)
        arguments = ", ".join(f"{name}={text}" for name, text in shown.items())
        return f"{type(self).__qualname__}({arguments})"


def check_not_content(name: str, path: FilePath | None) -> None:
    """Refuse PEM or Base64 text as a path, since an error about the file would reveal a key."""
    text = as_text(path)
    if _KEY_TEXT.search(text) and not os.path.exists(text):  # noqa: PTH110 - `Path` may raise
        raise ConfigurationError(f"{name} must be the path of a PEM file, not its content")


def expand_home(path: FilePath) -> Path:
    """Expand a leading ``~``, which systemd and env files leave as it is."""
    return Path(os.path.expanduser(path))  # noqa: PTH111 - `Path` raises if there is no home
