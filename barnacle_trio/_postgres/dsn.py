"""Parses and validates PostgreSQL connection strings (DSNs), and lists the servers to try."""

import random
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches
from urllib.parse import unquote

import trio
from psycopg import Error
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.pq import Conninfo, PGconn

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.net.sockets import getaddrinfo
from barnacle_trio._core.strategy import limiter_for

# Seconds allowed for connecting to one address, unless the DSN sets connect_timeout.
DEFAULT_CONNECT_TIMEOUT = 5.0
# Lookups of the database's host have their own threads. Served functions may use up Trio's default
# threads, and during a DNS outage, dials may use up the threads that look up peers.
MAX_LOOKUP_THREADS = 40
# As in libpq, a shorter connect_timeout is rounded up to this many seconds.
MIN_CONNECT_TIMEOUT = 2.0

_MAX_ADDRESSES_PER_HOST = 32
_LABEL_KEYS = ("service", "host", "hostaddr", "port", "dbname")
_ADDRESS_KEYS = ("host", "hostaddr", "port")


@dataclass(frozen=True, slots=True)
class Dsn:
    """A parsed connection string."""

    parameters: Mapping[str, str] = field(repr=False)

    @property
    def label(self) -> str:
        """A description of the servers and the database for logs, without user or password."""
        keys = [key for key in _LABEL_KEYS if key in self.parameters]
        return hide_password(" ".join(f"{key}={self.parameters[key]}" for key in keys))

    @property
    def connect_timeout(self) -> float:
        """The timeout for connecting to one address, in seconds.

        We must enforce it ourselves, because libpq ignores it in non-blocking mode.
        """
        try:
            configured = int(_with_defaults(self.parameters).get("connect_timeout", ""))
        except ValueError:
            configured = 0
        return max(configured, MIN_CONNECT_TIMEOUT) if configured > 0 else DEFAULT_CONNECT_TIMEOUT

    def targets(self) -> list[dict[str, str]]:
        """Return the connection parameters of each server, in the order in which to try them.

        As in libpq, missing values come from the service file and the environment, and an empty
        value selects the built-in default.
        """
        effective_parameters = _with_defaults(self.parameters)
        values_by_key = {
            key: effective_parameters[key].split(",")
            for key in _ADDRESS_KEYS
            if effective_parameters.get(key)
        }
        hosts = values_by_key.get("host", ())
        host_addresses = values_by_key.get("hostaddr", ())
        count = max(len(hosts), len(host_addresses), 1)

        for key, values in values_by_key.items():
            is_shared_port = key == "port" and len(values) == 1
            if len(values) != count and not is_shared_port:
                raise ConfigurationError(
                    f"the connection string lists {count} servers but {len(values)} {key} value(s)"
                )

        shared_parameters = {
            key: value for key, value in self.parameters.items() if key not in _ADDRESS_KEYS
        }
        is_random = effective_parameters.get("load_balance_hosts") == "random"
        if is_random:
            # Makes `resolve` shuffle the addresses too.
            shared_parameters["load_balance_hosts"] = "random"

        targets = []
        for index in range(count):
            address = {key: values[index % len(values)] for key, values in values_by_key.items()}
            targets.append({**shared_parameters, **address})

        if is_random:
            random.shuffle(targets)
        return targets


def hide_password(text: str) -> str:
    """Cut a message at a password that a URL or a wrong separator has put into another value."""
    # A service file can have a database URL as its dbname, which the server then quotes. A URL with
    # another scheme is cut only if it may have a password, because some servers link to a manual.
    url_pattern = r"(?s)(postgres(?:ql)?://|://(?=[^\s/]*:)).*"
    text = re.sub(url_pattern, r"\1... (a parameter must not be a URL)", text)
    advice = "separate DSN parameters with spaces, or with & in a URL"
    return re.sub(r"(?is)(password|pwd)\s*=.*", rf"\1=... ({advice})", text)


def parse_dsn(text: str, subject: str = "dsn for postgres()") -> Dsn:
    """Parse a URL, ``key=value`` pairs or an empty string. ``subject`` names it in errors.

    Raises:
      ConfigurationError: The DSN is invalid. The message omits anything that could be a password.
    """
    if str(text).startswith(_URL_PREFIXES) and not _UNAMBIGUOUS_URL.fullmatch(str(text)):
        raise ConfigurationError(
            f"invalid {subject}: cannot tell where the password in the URL ends; in the "
            "user, password and database, write %2F for /, %3F for ?, %3A for : and %40 for @, and "
            "check that the port is a number (the dsn is not shown, as it may contain a password)"
        )

    parameters = _try_parse(text)
    if parameters is None:
        # libpq's error can quote the password, so it must not become this exception's context.
        raise ConfigurationError(f"invalid {subject}: {_describe_parse_error(text)}")

    if "@" in parameters.get("host", "").lstrip("@"):
        raise ConfigurationError(
            f"invalid {subject}: the host contains @; in a URL's password, write %40 for @"
        )
    if parameters.get("dbname", "").startswith(_URL_PREFIXES):
        # libpq would use the URL as a literal database name.
        raise ConfigurationError(
            f"invalid {subject}: dbname must not be a URL; pass the URL itself as the dsn"
        )

    dsn = Dsn(parameters)
    dsn.targets()  # Raises if the numbers of hosts and ports differ.

    problem = _find_invalid_value(parameters)
    if problem is not None:
        raise ConfigurationError(f"invalid {subject}: {hide_password(problem)}")
    return dsn


def _with_defaults(parameters: Mapping[str, str]) -> dict[str, str]:
    """Return the parameters plus the values from the service file, environment and defaults."""
    # Only libpq knows all of these sources. It reads them before it validates sslmode, so an
    # invalid sslmode gives us the values without opening a connection.
    pgconn = PGconn.connect_start(encode_conninfo({**parameters, "sslmode": "none at all"}))
    try:
        return {
            option.keyword.decode(): option.val.decode(errors="replace")
            for option in pgconn.info
            if option.val is not None
        }
    finally:
        pgconn.finish()


def _try_parse(text: str) -> dict[str, str] | None:
    try:
        if "\0" in text:
            return None
        return {key: str(value) for key, value in conninfo_to_dict(text).items()}
    except Error, UnicodeError, TypeError, AttributeError:
        return None


async def resolve(target: Mapping[str, str]) -> Sequence[dict[str, str]]:
    """Return a copy of ``target`` for each IP address of its host.

    The hostname is resolved in a thread, because libpq would block the event loop.
    """
    host = target.get("host", "")
    is_unix_socket = host.startswith(("/", "@"))
    if not host or is_unix_socket or target.get("hostaddr"):
        return [dict(target)]

    await trio.lowlevel.checkpoint()
    try:
        address_infos = await getaddrinfo(host, limiter_for(__name__, MAX_LOOKUP_THREADS))
    except UnicodeError as error:
        raise OSError(f"{host!r} is not a valid hostname") from error

    addresses = list(dict.fromkeys(str(sockaddr[0]) for *_, sockaddr in address_infos))
    if target.get("load_balance_hosts") == "random":
        random.shuffle(addresses)

    # Keep the hostname, which libpq needs to verify certificates and to look up passwords.
    return [{**target, "hostaddr": address} for address in addresses[:_MAX_ADDRESSES_PER_HOST]]


def encode_conninfo(parameters: Mapping[str, str]) -> bytes:
    return make_conninfo(**parameters).encode()


_URL_PREFIXES = ("postgresql://", "postgres://")

_HOST_PATTERN = r"(?:\[[^][@/?,]*\]|[^][@:/?,]*)(?::[0-9]*)?"
# Matches URLs that libpq parses the way a person would read them. libpq ends the password at the
# first @ before the first slash, and treats the rest as host, port and database.
_UNAMBIGUOUS_URL = re.compile(
    rf"""
    (?: postgresql | postgres ) ://
    (?: [^/@?]* (?: \? [^/@=]* )? @  # User and password. An @ after ? and = may be in the query.
      | (?! [^/@]* @ )
    )
    @? {_HOST_PATTERN} (?: , {_HOST_PATTERN} )*  # Abstract socket names start with @.
    (?: / [^@?]* )?
    (?: \? (?P<query> .* ) )?
    """,
    re.VERBOSE | re.DOTALL,
)
# The URL schemes of SQLAlchemy, JDBC and Ecto. Errors quote only these known prefixes, because any
# other text could be a password.
_FOREIGN_SCHEME = re.compile(
    r"(jdbc:)?(postgres|postgresql|postgis|pgsql|psql|ecto)(\+[a-z0-9_]{1,20})?://", re.IGNORECASE
)
_KEY_VALUE_PAIR = re.compile(
    r"\s*([^\s=]+)\s*=\s*(?:'(?:\\.|[^'\\])*'|(?:\\.|[^\s\\])*)", re.DOTALL
)

_INTEGER_KEYS = (
    "connect_timeout",
    "keepalives",
    "keepalives_count",
    "keepalives_idle",
    "keepalives_interval",
    "tcp_user_timeout",
)
_SSL_MODES = "disable, allow, prefer, require, verify-ca or verify-full"

# With this invalid port, libpq validates all other parameters and then fails without connecting.
_INVALID_ADDRESS = {"host": "", "hostaddr": "", "port": "0", "user": "x"}  # A UID may be nameless.


def _describe_parse_error(text: object) -> str:
    """Explain why libpq cannot parse a DSN, naming the unknown parameter if there is one."""
    if not isinstance(text, str):
        return f"expected a string, got {type(text).__name__}"
    unknown_parameter = _find_unknown_parameter(text)
    if unknown_parameter is None:
        return (
            f"not a PostgreSQL connection string; {_suggest_fix(text)} (the dsn is not shown, "
            "as it may contain a password)"
        )

    name, after_password = unknown_parameter
    if name == "ssl":
        similar_names = ["sslmode"]
    else:
        similar_names = get_close_matches(name, _libpq_keywords(), n=1, cutoff=0.75)
    if similar_names:
        return f"unknown libpq parameter {name!r}: did you mean {similar_names[0]!r}?"

    if after_password:
        return (
            "unknown libpq parameter after the password (not shown, as it may be part of the "
            "password): remove it, or escape the password (in a URL, write %26 for &; otherwise, "
            "put single quotes around a password with spaces)"
        )

    return (
        f"unknown libpq parameter {name!r}: remove it (if other programs need it, give them a "
        "separate connection string)"
    )


def _suggest_fix(text: str) -> str:
    """Suggest a fix for a malformed DSN."""
    if text.startswith(_URL_PREFIXES):
        if re.search(r"%(?![0-9A-Fa-f]{2})|%00", text):
            return "in a URL, write %25 for %"
        if re.search(r"\s|=[^&]*=", text):
            return "in a URL, write %20 for a space, and %3D for = within a value"
    elif scheme := _FOREIGN_SCHEME.match(text):
        return f"write postgresql:// instead of {scheme[0]}"
    elif "=" in text:
        return "put single quotes around a value with spaces, and \\ before a quote in it"

    return "expected postgresql://user@host/database or host=... dbname=..."


def _find_unknown_parameter(text: str) -> tuple[str, bool] | None:
    """Return the first unknown parameter's name, and whether it follows a password."""
    known_keywords = _libpq_keywords()
    after_password = bool(re.search(r"(?i)[;,](password|pwd)\s*=", text))  # inside another value
    for name in _parameter_names(text):
        if name not in known_keywords:
            # Report only plausible names. Anything else could be a URL that contains a password.
            return (name, after_password) if re.fullmatch(r"[\w.-]{1,63}", name) else None
        if "password" in name or "secret" in name:
            after_password = True
    return None


def _parameter_names(text: str) -> Iterator[str]:
    """Yield the parameter names in a DSN. For a URL, only the query string is considered."""
    if text.startswith(_URL_PREFIXES):
        url = _UNAMBIGUOUS_URL.fullmatch(text)
        query = url["query"] if url else None
        # If the query contains @, all of it could be part of a password.
        if query and "@" not in query:
            for parameter in query.split("&"):
                # libpq accepts JDBC's ssl=true, but no other value for ssl.
                if parameter != "ssl=true":
                    yield unquote(parameter.partition("=")[0])
        return

    offset = 0
    while pair := _KEY_VALUE_PAIR.match(text, offset):
        yield pair[1]
        offset = pair.end()


def _libpq_keywords() -> list[str]:
    return [option.keyword.decode() for option in Conninfo.get_defaults()]


def _find_invalid_value(parameters: Mapping[str, str]) -> str | None:
    """Describe the first invalid parameter value, or return None if all are valid.

    The service file and the environment are not validated, because they can change later.
    """
    for name, value in parameters.items():
        if value.endswith(("\n", "\r")):
            return f"{name} ends with a newline; strip it if the value was read from a file"

    for port in parameters.get("port", "").split(","):
        is_valid = port.isascii() and port.isdigit() and 0 < int(port[:9]) <= 0xFFFF
        if port and not is_valid:
            return f"port must be a number from 1 to 65535, got {port!r}"

    for name in _INTEGER_KEYS:
        if not re.fullmatch(r"\s*([-+]?[0-9]+)?\s*", parameters.get(name, "")):
            return f"{name} must be an integer, got {parameters[name]!r}"

    explicit_parameters = {key: value for key, value in parameters.items() if key != "service"}
    error = _libpq_error(explicit_parameters)
    if error == _libpq_error({}):
        # The error also occurs without our parameters, so they are not its cause.
        return None
    return f"{error} (expected {_SSL_MODES})" if "invalid sslmode" in error else error


def _libpq_error(parameters: Mapping[str, str]) -> str:
    """Return the first error that libpq reports for the parameters, without connecting."""
    pgconn = PGconn.connect_start(make_conninfo(**{**parameters, **_INVALID_ADDRESS}).encode())
    try:
        return pgconn.get_error_message().strip().partition("\n")[0]
    finally:
        pgconn.finish()
