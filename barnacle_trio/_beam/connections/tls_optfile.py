"""Reads the file that Erlang's ``-ssl_dist_optfile`` flag names.

Source: the OTP document "Using TLS for Erlang Distribution" of its ``ssl`` application.
"""

import logging
from pathlib import Path
from typing import Any

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.validation import decode_text, wrap_file_errors
from barnacle_trio.etf import Atom
from .erlang_terms import parse_terms
from .tls_options import NameCheck, TlsOptions

logger = logging.getLogger("barnacle_trio.node")

MAX_OPTFILE_BYTES = 64 * 1024

_SUPPORTED_OPTIONS = frozenset({
    "certfile", "keyfile", "cacertfile", "password", "verify", "fail_if_no_peer_cert", "versions",
    "server_name_indication",
})  # fmt: skip
# These options affect which peers are trusted, so it would be unsafe to ignore them.
_REJECTED_OPTIONS = frozenset({
    "cacerts", "cert", "certs_keys", "crl_cache", "crl_check", "customize_hostname_check", "depth",
    "key", "partial_chain", "verify_fun",
})  # fmt: skip
_TLS_VERSIONS = {"tlsv1.3": "1.3", "tlsv1.2": "1.2"}


def read_optfile(path: Path) -> TlsOptions:
    """Read Erlang's option file for TLS distribution. This blocks.

    ``{server_name_indication, disable}`` disables the name check. As in OTP 26 and later, a client
    verifies its peer unless it has ``verify_none``. A server that verifies always requires a
    certificate, even where Erlang would accept a client without one.

    Error messages never contain option values, since one of them may be a password.
    """
    with wrap_file_errors(f"-ssl_dist_optfile {path}"), path.open("rb") as file:
        data = file.read(MAX_OPTFILE_BYTES + 1)

    if len(data) > MAX_OPTFILE_BYTES:
        problem = f"it is longer than {MAX_OPTFILE_BYTES} bytes"
    else:
        try:
            return parse_optfile(decode_text(data))
        except ValueError as error:
            problem = str(error)
    raise ConfigurationError(
        f"-ssl_dist_optfile {path}: {problem}; pass tls=TlsOptions(...) instead, or put the "
        "paths of the certificate, the key and the authority in BARNACLE_TLS_CERT, "
        "BARNACLE_TLS_KEY and BARNACLE_TLS_CA. If the cluster shares a certificate, also set "
        "BARNACLE_TLS_CHECK_NAME=any"
    )


def parse_optfile(text: str) -> TlsOptions:
    """Parse the content of an option file. Raise `ValueError` if it is invalid or unsupported."""
    terms = parse_terms(text)
    if len(terms) != 1:
        raise ValueError(f"expected one list, got {len(terms)} terms")

    roles = _proplist_to_dict(terms[0], "server and client options")
    unknown_roles = roles.keys() - {"server", "client"}
    if unknown_roles:
        raise ValueError(f"{shorten(min(unknown_roles))} is neither server nor client")

    server = _parse_role(roles.get("server", []), "server")
    client = _parse_role(roles.get("client", []), "client")
    if "certfile" not in server:
        raise ValueError("the server has no certfile")

    client_verifies = client.get("verify", True)
    server_verifies = server.get("verify", False)
    if server_verifies and not client_verifies:
        raise ValueError(
            "the server has {verify, verify_peer}, so the client must not have "
            "{verify, verify_none}"
        )
    if client_verifies and "cacertfile" not in client and "cacertfile" not in server:
        raise ValueError("the client has neither cacertfile nor {verify, verify_none}")

    # A role that lists no versions gets those of the other role.
    server_minimum = min(server.get("versions") or client.get("versions") or ["1.2"])
    client_minimum = min(client.get("versions") or [server_minimum])
    check_name: NameCheck = "any" if client.get("server_name_indication") == "disable" else "host"
    return TlsOptions(
        cert=server["certfile"],
        key=server.get("keyfile"),
        ca=_shared_option(server, client, "cacertfile"),
        verify=client_verifies,
        client_certificates=server_verifies,
        check_name=check_name,
        client_cert=client.get("certfile"),
        client_key=client.get("keyfile") if "certfile" in client else None,
        password=_shared_option(server, client, "password"),
        minimum_version=server_minimum,
        client_minimum_version=None if client_minimum == server_minimum else client_minimum,
    )


def _proplist_to_dict(term: Any, description: str) -> dict[str, Any]:
    """Convert an Erlang proplist to a dict. If an option is repeated, the first one counts."""
    if not isinstance(term, list):
        raise ValueError(f"expected a list of {description}")

    options: dict[str, Any] = {}
    for item in term:
        match item:
            case (Atom() as key, value):
                options.setdefault(key.name, value)
            case Atom():
                options.setdefault(item.name, Atom("true"))
            case _:
                raise ValueError(f"the list of {description} contains an invalid entry")
    return options


def _parse_role(term: Any, role: str) -> dict[str, Any]:
    """Validate the options of the server or the client, and convert them to Python values."""
    options = _proplist_to_dict(term, f"{role} options")

    rejected = options.keys() & _REJECTED_OPTIONS
    if rejected:
        raise ValueError(f"unsupported {role} options: {', '.join(sorted(rejected))}")

    ignored = options.keys() - _SUPPORTED_OPTIONS
    if ignored:
        logger.info("ignoring these TLS options: %s", ", ".join(map(shorten, sorted(ignored))))

    supported = options.keys() & _SUPPORTED_OPTIONS
    return {key: _parse_value(role, key, options[key]) for key in supported}


def _parse_value(role: str, key: str, value: Any) -> Any:
    match key, value:
        case "certfile" | "keyfile" | "cacertfile" | "password", str() | bytes():
            return value.decode() if isinstance(value, bytes) else value
        case "verify", Atom("verify_peer" | "verify_none" as mode):
            return mode == "verify_peer"
        case "fail_if_no_peer_cert", Atom("true" | "false" as flag):
            return flag == "true"
        case "versions", [*versions]:
            names = [version.name for version in versions if isinstance(version, Atom)]
            return [_TLS_VERSIONS[name] for name in names if name in _TLS_VERSIONS]
        case "server_name_indication", Atom("disable"):
            return "disable"
    raise ValueError(f"the {role}'s {key} has an unsupported value")


def _shared_option(server: dict[str, Any], client: dict[str, Any], key: str) -> Any:
    """Return the value of an option that must be the same for the server and the client.

    Returns None if neither of them sets the option.
    """
    values = {role[key] for role in (server, client) if key in role}
    if len(values) > 1:
        raise ValueError(f"the server and the client must have the same {key}")
    return next(iter(values), None)
