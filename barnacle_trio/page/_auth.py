"""Decides who may read the page: tokens, login cookies and allowed hosts."""

import hmac
import re
import time
from collections.abc import Iterable
from ipaddress import ip_address

from barnacle_trio._base.environment import read_variable
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import safe_repr
from barnacle_trio._base.net.sockets import is_literal

# Import this eagerly, because an upgrade may replace the files while the program runs.
try:
    import h11
except ImportError:
    h11 = None  # type: ignore[assignment]


_HOST_PATTERN = re.compile(r"[^\s/?#@]+")  # NAME or NAME:PORT
MIN_TOKEN_LENGTH = 32
TOKEN_VARIABLE = "BARNACLE_PAGE_TOKEN"  # noqa: S105 - a variable name, not a token
LOGIN_LIFETIME = 12 * 3600  # seconds until the user must enter the token again

# These headers are sent with every response.
SECURITY_HEADERS = (
    (
        "Content-Security-Policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
        "img-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'",
    ),
    ("X-Content-Type-Options", "nosniff"),
    # With `no-referrer`, browsers send a form with `Origin: null`, but the login needs the origin.
    ("Referrer-Policy", "same-origin"),
    ("Cache-Control", "no-store"),
)


def check_extra(feature: str) -> None:
    """Raise `ConfigurationError` if the ``page`` extra, which ``feature`` needs, is missing."""
    if h11 is None:
        raise ConfigurationError(f"{feature} needs an extra: pip install 'barnacle-trio[page]'")


def check_hosts(hosts: Iterable[object]) -> frozenset[str]:
    """Validate and normalize the page's host names, each ``NAME`` or ``NAME:PORT``."""
    if isinstance(hosts, str) or not isinstance(hosts, Iterable):
        raise ConfigurationError(
            'hosts must be a collection of names, such as ("status.example.org",), '
            f"got {safe_repr(hosts)}"
        )

    names = set()
    for host in hosts:
        if not isinstance(host, str) or not _HOST_PATTERN.fullmatch(host):
            raise ConfigurationError(
                f"invalid entry in hosts: expected NAME or NAME:PORT, got {safe_repr(host)}"
            )
        names.add(host.lower())
    return frozenset(names)


def check_token(token: object, address: str) -> None:
    """Validate the page's access token, which may be None only if ``address`` is loopback."""
    if token is None:
        if ip_address(address).is_loopback:
            return
        raise ConfigurationError(
            f"other machines could read the page at {address}: pass a token= of at least "
            f"{MIN_TOKEN_LENGTH} characters, or keep host= at 127.0.0.1"
        )
    _check_token_format(token)


def read_token_variable() -> str | None:
    """Return the token for a command's page, or None. Raise `ConfigurationError` if it is weak."""
    token = read_variable(TOKEN_VARIABLE)
    if token is not None:
        try:
            _check_token_format(token)
        except ConfigurationError as error:
            raise ConfigurationError(f"{TOKEN_VARIABLE}: {error}") from None
    return token


def _check_token_format(token: object) -> None:
    if not isinstance(token, str) or len(token.strip()) < MIN_TOKEN_LENGTH:
        raise ConfigurationError(
            f"token must be a string of at least {MIN_TOKEN_LENGTH} characters: "
            "use secrets.token_urlsafe()"
        )
    if not (token.isascii() and token.isprintable()):
        raise ConfigurationError(
            "token must be printable ASCII to fit in an HTTP header: use secrets.token_urlsafe()"
        )


class PageAuth:
    """Checks requests against the page's allowed hosts and its token, if it has one."""

    def __init__(self, hosts: frozenset[str], token: str | None, port: int) -> None:
        self._hosts = hosts
        # HTTP drops the spaces around a header's value, so they cannot be part of the token.
        self._token = None if token is None else token.strip().encode()
        # Browsers share cookies between the ports of a host, so the name includes the port.
        self._cookie_name = f"barnacle_{port}"

    def is_allowed_host(self, host: str) -> bool:
        """Return whether a request's ``Host`` header refers to this page.

        This prevents DNS rebinding, in which another website reads the page through a name that
        resolves to this machine. Such a website cannot use ``localhost`` or a literal address, so
        these are allowed with any port (a tunnel may change the port). An empty host is allowed
        because browsers always send one.
        """
        host = host.lower()
        name = _without_port(host)
        is_safe = name in ("", "localhost") or is_literal(name.strip("[]"))
        return is_safe or host in self._hosts or name in self._hosts

    def is_own_origin(self, origin: str, host: str) -> bool:
        """Return whether a request's ``Origin`` header shows that it came from this page.

        Both ``http`` and ``https`` are accepted, because a proxy may terminate TLS.
        """
        scheme, _, authority = origin.lower().partition("://")
        is_own = authority == host.lower() or bool(
            {authority, _without_port(authority)} & self._hosts
        )
        return scheme in ("http", "https") and is_own

    @property
    def is_public(self) -> bool:
        return self._token is None

    def is_valid_token(self, token: str) -> bool:
        """Return whether ``token`` is the page's token, using a constant-time comparison.

        Failed attempts cause no lockout, because the token is too long to guess.
        """
        return self._token is not None and hmac.compare_digest(token.encode(), self._token)

    def login_cookie(self, *, over_tls: bool) -> str:
        """Return the ``Set-Cookie`` value for a user who has entered the token."""
        expiry = str(int(time.time()) + LOGIN_LIFETIME)
        # With Lax, a user who follows a link here stays logged in. Without a Path, the cookie
        # applies to the login URL's directory, which works behind a proxy that adds a prefix.
        flags = "HttpOnly; SameSite=Lax" + ("; Secure" if over_tls else "")
        return (
            f"{self._cookie_name}={expiry}.{self._sign(expiry)}; Max-Age={LOGIN_LIFETIME}; {flags}"
        )

    def is_logged_in(self, cookies: str) -> bool:
        match = re.search(rf"(?:^|;\s*){self._cookie_name}=([0-9]+)\.([0-9a-f]+)(?:;|$)", cookies)
        if match is None or self._token is None:
            return False
        expiry, signature = match.groups()
        return hmac.compare_digest(signature, self._sign(expiry)) and int(expiry) > time.time()

    def _sign(self, expiry: str) -> str:
        # The server stores no sessions, so a login survives a restart of the program.
        return hmac.digest(
            self._token or b"", f"{self._cookie_name} {expiry}".encode(), "sha256"
        ).hex()


def _without_port(host: str) -> str:
    name, _, port = host.rpartition(":")
    return name if port.isdigit() else host
