"""Reads the proxy settings for a Kubernetes API server."""

import base64
import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import ip_network
from typing import Final
from urllib.parse import unquote, urlsplit

from barnacle_trio._base.errors import DiscoveryError
from barnacle_trio._base.validation import is_local, parse_address

_HOST = re.compile(r"[\w.:%-]+", re.ASCII)
_DEFAULT_PORTS: Final = {"http": 80, "https": 443, "socks5": 1080, "socks5h": 1080}

type Login = tuple[str, str]  # (user name, password)


@dataclass(frozen=True, slots=True, kw_only=True)
class Proxy:
    """A proxy's address and credentials. If ``tls`` is set, the connection to it uses TLS."""

    scheme: str
    host: str
    port: int
    login: Login | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = field(default=None, repr=False)

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.scheme}://{host}:{self.port}"


def encode_basic_auth(user: str, password: str) -> str:
    """Encode credentials for HTTP Basic authentication."""
    return base64.b64encode(f"{user}:{password}".encode()).decode()


def is_host(text: str) -> bool:
    """Return whether ``text`` is an IP address or a well-formed host name."""
    try:
        text.encode("idna")  # This rejects labels that are empty or too long.
    except UnicodeError:
        return False
    return _HOST.fullmatch(text) is not None


def read_proxy(url: str, source: str) -> Proxy:
    """Parse a proxy URL. Errors mention ``source`` instead of the URL, which may be secret."""
    try:
        parts = urlsplit(url.strip())
        scheme = parts.scheme
        host = parts.hostname
        port = parts.port
    except ValueError:
        scheme = ""
        host = None
        port = None

    if scheme not in _DEFAULT_PORTS or not host or not is_host(host) or port == 0:
        raise DiscoveryError(
            f"{source} is not a valid proxy URL: use http://HOST:PORT, https://HOST:PORT or "
            "socks5://HOST:PORT"
        )

    login = None
    if parts.username is not None:
        login = unquote(parts.username), unquote(parts.password or "")

    return Proxy(
        scheme=scheme,
        host=host,
        port=_DEFAULT_PORTS[scheme] if port is None else port,
        login=login,
        tls=ssl.create_default_context() if scheme == "https" else None,
    )


def proxy_from_environment(server: str, environ: Mapping[str, str]) -> Proxy | None:
    """Return the proxy in ``HTTPS_PROXY``, unless ``NO_PROXY`` exempts the server."""
    name = next((key for key in ("HTTPS_PROXY", "https_proxy") if environ.get(key)), None)
    parts = urlsplit(server)
    host = parts.hostname or ""
    port = parts.port or 443
    if name is None or parts.scheme != "https" or is_local(host):
        return None

    no_proxy = environ.get("NO_PROXY") or environ.get("no_proxy") or ""
    if any(_matches(entry.strip(), host, port) for entry in no_proxy.lower().split(",")):
        return None

    url = environ[name]
    return read_proxy(url if "://" in url else f"http://{url}", name)


def _matches(entry: str, host: str, port: int) -> bool:
    """Return whether a ``NO_PROXY`` entry (a domain, address or network) covers the server."""
    if entry == "*":
        return True

    name, _, entry_port = entry.rpartition(":")
    if name and entry_port.isdecimal() and parse_address(entry) is None:
        if int(entry_port) != port:
            return False
        entry = name

    address = parse_address(host)
    if address is not None:
        try:
            return address in ip_network(entry.strip("[]"), strict=False)
        except ValueError:
            return False

    name = entry.removeprefix("*")
    return bool(name) and (host == name or host.endswith(f".{name.removeprefix('.')}"))
