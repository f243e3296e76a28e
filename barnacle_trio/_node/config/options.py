"""Reads the options of a node from the environment variables that ``erl`` uses.

Gleam and Elixir programs are started with ``ERL_FLAGS="-name app@host -setcookie ..."``, and a
Python node accepts the same flags. This module follows OTP's documentation of ``erl`` and
``kernel``. For undocumented cases (quotes, repeated flags), it does what OTP 25 and 28 do.
"""

import ipaddress
import logging
import os
import re
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Self

from barnacle_trio._base.anonymous_names import reserve_basename
from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import shorten
from barnacle_trio._base.names import NodeName, parse_name
from barnacle_trio._base.net.sockets import is_wildcard, normalize_loopback
from barnacle_trio._base.platform.files import RESOLV_CONF
from barnacle_trio._base.validation import is_local
from barnacle_trio._beam.connections.peers import AutoConnect
from .erl_flags import Flags, erl_flags
from .name_variable import NAME_VARIABLE

logger = logging.getLogger("barnacle_trio.node")


_PROTOCOLS = ("inet_tcp", "inet6_tcp", "inet_tls", "inet6_tls")
_UNDEFINED = "undefined"
_BASENAME = re.compile(r"[0-9A-Za-z_-]+")
_PORT = re.compile(r"[0-9]{1,5}")
_SECONDS = re.compile(r"[0-9]{1,10}")
# The option of `gen_tcp:listen` that sets the address, whether its value is valid or not.
_ADDRESS_OPTION = re.compile(r"\{\s*'?(?:ip|ifaddr)'?\s*,\s*(?P<address>\{[^}]*\}|[^}]*)\s*\}?")

_IGNORED_KERNEL_PARAMETERS = frozenset({
    "epmd_module", "global_groups", "inet_dist_connect_options", "net_tickintensity",
    "sync_nodes_mandatory", "sync_nodes_optional",
})  # fmt: skip
"""Kernel parameters that affect a BEAM node, but have no effect on a Python node."""
_warned_parameters: set[str] = set()


@dataclass(frozen=True, kw_only=True)
class NodeOptions:
    """The options of a node. Pass them to `open_node` in place of a name and all the erl flags.

    Args:
      name: the node's name.
      cookie: the default cookie. If None, it comes from ``BARNACLE_COOKIE`` or the cookie file.
      cookies: different cookies for specific peers.
      hidden: whether peers omit the node from ``nodes()``.
      listen_host: the only address to listen on. If None, it depends on the name.
      listen_ports: the first and the last port to try. If None, any free port is used.
      start_epmd: whether to start a port mapper if none responds.
      epmd_port: the port on which all nodes listen, if no port mapper is used.
      proto_dist: one of ``inet_tcp``, ``inet6_tcp``, ``inet_tls``, ``inet6_tls``.
      ssl_dist_optfile: Erlang's option file for the two TLS protocols. It is read when the node is
        opened without ``tls=``.
      short_names: whether the host part of names has no dots (``-sname``).
      net_ticktime: see `open_node`. If None, its default applies.
      listens: whether other nodes can connect to this one. If not, it can still dial them, and
        should be hidden.
      auto_connect: whether a message, call or monitor dials its node: ``always``, ``never``, or
        ``once`` (not again after a connection was lost). `Node.connect` and barnacles always dial.
      net_setuptime: the ``connect_timeout`` of `open_node`. If None, its default applies.

    Raises:
      ConfigurationError: ``proto_dist`` is not one of the four protocols.
    """

    name: NodeName
    cookie: str | bytes | None = field(default=None, repr=False)
    cookies: Mapping[NodeName, str] = field(default_factory=dict, repr=False, hash=False)
    hidden: bool = False
    listen_host: str | None = None
    listen_ports: tuple[int, int] | None = None
    start_epmd: bool = True
    epmd_port: int | None = None
    proto_dist: str = "inet_tcp"
    ssl_dist_optfile: Path | None = None
    short_names: bool = False
    net_ticktime: float | None = None
    listens: bool = True
    auto_connect: AutoConnect = "always"
    net_setuptime: float | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "name", NodeName(self.name))  # Accept a plain string too.
        _parse_choice(_PROTOCOLS, "proto_dist", self.proto_dist)

    @property
    def tls(self) -> bool:
        """Whether connections use TLS."""
        return self.proto_dist.endswith("_tls")

    @property
    def ipv6(self) -> bool:
        """Whether connections use IPv6."""
        return self.proto_dist.startswith("inet6_")

    @classmethod
    def dynamic(cls) -> NodeOptions:
        """Return the options for `DYNAMIC_NAME`: a random name, hidden, and not listening."""
        return cls(
            name=_complete_name("sname", _UNDEFINED), short_names=True, hidden=True, listens=False
        )

    @classmethod
    def from_erl_flags(cls, environ: Mapping[str, str] | None = None) -> NodeOptions:
        """Read ``ERL_AFLAGS``, ``ERL_FLAGS`` and ``ERL_ZFLAGS``, in that order, as ``erl`` does.

        As in ``erl``, ``-sname`` takes precedence over ``-name``, and if a flag or kernel parameter
        is repeated, the first one wins. Flags that are irrelevant to a node are ignored.

        If the name has no host, ``-sname`` uses this machine's short name, and ``-name`` uses its
        fully qualified name. That is the host name if it has a dot, or else the name from the hosts
        file or DNS, or else the short name plus the domain from ``resolv.conf``. This may block on
        a DNS query.

        The name ``undefined`` stands for a random name, like `DYNAMIC_NAME`.

        Raises:
          ConfigurationError: the flags contain no node name, or a value is invalid. This includes
            two different cookies, in which case ``erl`` would ignore both and read the cookie file.
        """
        return cls._from_flags(erl_flags(os.environ if environ is None else environ), None)

    @classmethod
    def _from_flags(cls, flags: Flags, name: NodeName | None) -> Self:
        """Like `from_erl_flags`, but ``name``, if given, replaces the name in the flags."""
        short_names = is_dynamic = False
        if name is None:
            name, short_names, is_dynamic = _parse_name(flags)
        listen_disabled = any(
            arguments[:1] == ["false"] for arguments in _occurrences(flags, "dist_listen")
        )
        listens = not (is_dynamic or listen_disabled)

        kernel = _kernel_parameters(flags)
        cookie, cookies = _parse_cookies(flags, name)
        optfile = _single_value(flags, "ssl_dist_optfile")
        start_epmd = _single_value(flags, "start_epmd")
        auto_connect = kernel.get("dist_auto_connect")

        return cls(
            name=name,
            cookie=cookie,
            cookies=cookies,
            hidden=_parse_hidden(flags) or not listens,
            listen_host=_parse_listen_host(kernel, name),
            listen_ports=_parse_listen_ports(kernel),
            start_epmd=_parse_choice(("true", "false"), "-start_epmd", start_epmd) != "false",
            epmd_port=_parse_epmd_port(flags, kernel),
            proto_dist=_parse_choice(_PROTOCOLS, "-proto_dist", _single_value(flags, "proto_dist"))
            or "inet_tcp",
            ssl_dist_optfile=None if optfile is None else Path(optfile),
            short_names=short_names,
            net_ticktime=_parse_seconds(kernel, "net_ticktime"),
            listens=listens,
            auto_connect=_parse_choice(("never", "once"), "dist_auto_connect", auto_connect)
            or "always",
            net_setuptime=_parse_seconds(kernel, "net_setuptime"),
        )


def _occurrences(flags: Flags, flag: str) -> Iterator[list[str]]:
    """Yield the arguments of each occurrence of a flag."""
    return (arguments for name, arguments in flags if name == flag)


def _single_value(flags: Flags, flag: str) -> str | None:
    """Return the single argument of a flag's first occurrence, or None if the flag is absent."""
    for arguments in _occurrences(flags, flag):
        if len(arguments) != 1:
            raise ConfigurationError(f"-{flag} takes one value, got {len(arguments)}")
        return arguments[0]
    return None


def _parse_choice[T: str](choices: Sequence[T], label: str, text: str | None) -> T | None:
    """Return the choice that equals ``text``, or None if ``text`` is None."""
    for choice in choices:
        if choice == text:
            return choice
    if text is not None:
        expected = " or ".join(choices) if len(choices) == 2 else f"one of {', '.join(choices)}"
        raise ConfigurationError(f"{label} must be {expected}, got {shorten(text)}")
    return None


def _parse_name(flags: Flags) -> tuple[NodeName, bool, bool]:
    """Return the node's name, whether it is a short name, and whether it was randomly generated."""
    for flag in ("sname", "name"):
        text = _single_value(flags, flag)
        if text is not None:
            is_dynamic = text.partition("@")[0] == _UNDEFINED
            return _complete_name(flag, text), flag == "sname", is_dynamic
    raise ConfigurationError(
        "this node has no name: pass one to open_node, put -name or -sname in ERL_FLAGS, or set "
        f"{NAME_VARIABLE} to a non-empty value"
    )


def _complete_name(flag: str, text: str) -> NodeName:
    """Validate the value of ``-name`` or ``-sname``, and add this machine's host if it has none."""
    basename, separator, host = text.partition("@")
    if basename == _UNDEFINED:
        basename = reserve_basename()
    if not _BASENAME.fullmatch(basename):
        raise ConfigurationError(
            f"-{flag} {shorten(text)}: the name before the '@' must consist of letters, digits, "
            "'_' and '-'"
        )

    if not separator:
        host = _short_host() if flag == "sname" else _long_host()
    elif flag == "sname" and "." in host:
        raise ConfigurationError(f"-sname {shorten(text)}: the host must not contain dots")

    try:
        return NodeName(f"{basename}@{host}")
    except ValueError as error:
        raise ConfigurationError(f"-{flag}: {error}") from error


def _short_host() -> str:
    return socket.gethostname().partition(".")[0]


def _long_host() -> str:
    host = socket.gethostname()
    if "." in host:
        return host

    # A host name can have 64 characters. That is too long for a DNS label, and raises UnicodeError.
    with suppress(OSError, UnicodeError):
        canonical = socket.getaddrinfo(host, None, flags=socket.AI_CANONNAME)[0][3]
        if "." in canonical:
            return canonical

    domain = _resolver_domain()
    if domain is None:
        raise ConfigurationError(
            f"-name has no host part, and this machine ({shorten(host)}) has no fully qualified "
            "domain name: use -name basename@host"
        )
    return f"{host}.{domain}"


def _resolver_domain(path: Path | None = RESOLV_CONF) -> str | None:
    """Return the first domain in ``resolv.conf``, if there is one.

    The DNS strategies parse this file differently: they follow the C library, where the last
    ``domain`` or ``search`` line wins and ``LOCALDOMAIN`` overrides both.
    """
    if path is None:
        return None
    try:
        lines = path.read_text("utf-8-sig", "replace").splitlines()
    except OSError:
        return None
    for line in lines:
        match line.split():
            case ["domain" | "search", domain, *_]:
                return domain.strip(".") or None
    return None


def _parse_cookies(flags: Flags, own_name: NodeName) -> tuple[str | None, Mapping[NodeName, str]]:
    """Return the default cookie and the per-peer cookies."""
    default: str | None = None
    cookies: dict[NodeName, str] = {}
    for arguments in _occurrences(flags, "setcookie"):
        match arguments:
            case [cookie]:
                if default not in (None, cookie):
                    raise ConfigurationError("-setcookie gives two different cookies")
                default = cookie
            case [node, cookie]:
                name = parse_name(node)
                if name is None:
                    # Quote neither word. The first is the cookie, if the second is a stray word.
                    raise ConfigurationError(
                        "-setcookie is followed by two words, but the first is not a node name: "
                        "give only the cookie, or basename@host and its cookie"
                    )
                if cookies.setdefault(name, cookie) != cookie:
                    raise ConfigurationError(f"-setcookie gives two different cookies for {name}")
            case _:
                raise ConfigurationError(
                    "-setcookie takes a cookie, or a node and its cookie; for a cookie that starts "
                    "with - or +, use cookie=, BARNACLE_COOKIE or ~/.erlang.cookie"
                )

    # A cookie for the node's own name is the default, as in erlang:set_cookie/2.
    return cookies.pop(own_name, default), MappingProxyType(cookies)


def _parse_hidden(flags: Flags) -> bool:
    arguments = next(_occurrences(flags, "hidden"), ["false"])
    if len(arguments) > 1:  # Do not quote them: they may be a mistyped -setcookie and its cookie.
        raise ConfigurationError(f"-hidden takes at most one value, got {len(arguments)}")
    return _parse_choice(("true", "false"), "-hidden", " ".join(arguments) or "true") == "true"


def _parse_epmd_port(flags: Flags, kernel: Mapping[str, str]) -> int | None:
    text = _single_value(flags, "erl_epmd_port")
    if text is not None:
        return _parse_port("-erl_epmd_port", text, minimum=1)
    text = kernel.get("erl_epmd_node_listen_port")
    return None if text is None else _parse_port("erl_epmd_node_listen_port", text, minimum=1)


def _kernel_parameters(flags: Flags) -> dict[str, str]:
    parameters: dict[str, str] = {}
    for arguments in _occurrences(flags, "kernel"):
        if len(arguments) % 2:
            raise ConfigurationError("-kernel takes pairs of a parameter and its value")
        for parameter, value in zip(arguments[::2], arguments[1::2], strict=True):
            parameters.setdefault(parameter, value)

    _warn_of_ignored(parameters)
    return parameters


def _warn_of_ignored(kernel: Mapping[str, str]) -> None:
    """Log each parameter once. It is not an error, since it may be meant for a BEAM node."""
    ignored = set(_IGNORED_KERNEL_PARAMETERS & kernel.keys())
    other_listen_options = _ADDRESS_OPTION.sub("", kernel.get("inet_dist_listen_options", ""))
    if other_listen_options.strip("[], "):
        ignored.add("inet_dist_listen_options, apart from an address in it,")

    for parameter in sorted(ignored - _warned_parameters):
        _warned_parameters.add(parameter)
        logger.warning("-kernel %s has no effect on a Python node", parameter)


def _parse_seconds(kernel: Mapping[str, str], parameter: str) -> float | None:
    text = kernel.get(parameter)
    if text is None:
        return None
    if not _SECONDS.fullmatch(text) or not int(text):
        raise ConfigurationError(
            f"{parameter} must be a whole number of seconds > 0, got {shorten(text)}"
        )
    return float(text)


def _parse_listen_ports(kernel: Mapping[str, str]) -> tuple[int, int] | None:
    # Like erl, ignore a maximum port without a minimum.
    if "inet_dist_listen_min" not in kernel:
        return None
    first = _parse_port("inet_dist_listen_min", kernel["inet_dist_listen_min"])
    last = _parse_port("inet_dist_listen_max", kernel.get("inet_dist_listen_max", str(first)))
    if last < first:
        raise ConfigurationError(
            f"inet_dist_listen_max must be >= inet_dist_listen_min ({first}), got {last}"
        )
    return first, last


def _parse_port(label: str, text: str, minimum: int = 0) -> int:
    if not _PORT.fullmatch(text) or not minimum <= int(text) <= 65535:
        raise ConfigurationError(
            f"{label} must be a port from {minimum} to 65535, got {shorten(text)}"
        )
    return int(text)


def _parse_listen_host(kernel: Mapping[str, str], name: NodeName) -> str | None:
    """Return the address to listen on, or None to derive it from the node's name."""
    host = _parse_address("inet_dist_use_interface", kernel.get("inet_dist_use_interface", "any"))

    if option := _ADDRESS_OPTION.search(kernel.get("inet_dist_listen_options", "")):
        address = _parse_address("the address in inet_dist_listen_options", option["address"])
        if _is_specific(address) and not _is_specific(host):
            host = address

    # Flags that let a BEAM node listen everywhere must not expose a node with a loopback name.
    if host is not None and is_local(normalize_loopback(name.host)) and not is_local(host):
        return None
    return host


def _is_specific(host: str | None) -> bool:
    return host is not None and (is_local(host) or not is_wildcard(host))


def _parse_address(label: str, text: str) -> str | None:
    """Parse ``{127,0,0,1}``, ``{0,0,0,0,0,0,0,1}`` or ``loopback``. Return None for ``any``."""
    if text.strip() == "any":
        return None
    if text.strip() == "loopback":
        return "localhost"

    parts = text.strip().removeprefix("{").removesuffix("}").split(",")
    try:
        numbers = [int(part) for part in parts]
        if len(numbers) == 4:
            return str(ipaddress.IPv4Address(bytes(numbers)))
        octets = b"".join(number.to_bytes(2) for number in numbers)
        return str(ipaddress.IPv6Address(octets))
    except (ValueError, OverflowError) as error:
        raise ConfigurationError(
            f"{label} must be a tuple of 4 or 8 numbers, loopback or any, got {shorten(text)}"
        ) from error
