"""Validates node names, and generates random names and creations (node incarnation IDs)."""

import re
import string
from collections.abc import Callable
from ipaddress import ip_address
from secrets import choice, randbelow
from typing import Any, Self

from .formatting import cut_at_password, shorten

# Erlang limits a node name to 255 bytes, and refuses non-ASCII names with the status `nok`.
MAX_NAME_BYTES = 255
PRINTABLE = re.compile(r"[!-~]+")
# An IPv4 address, or a host name, which must not consist of only digits and dots.
_HOST = re.compile(
    r"((25[0-5]|(2[0-4]|1\d|[1-9]|)\d)(\.(?!$)|$)){4}|[\w-]+|(?![\d.]+$)[\w.-]+", re.ASCII
)
# The resolver and Erlang read 127.1 as 127.0.0.1. Other short forms are most likely typos.
_SHORT_LOOPBACK = re.compile(r"127\.[0-9]{1,3}")

# Valid names are cached. Otherwise every signal to another node would validate its destination
# again, and every discovery result would hold its own copy of each name.
MAX_CACHED_NAMES = 20_000
_cache: dict[str, Any] = {}


class NodeName(str):
    """A validated node name, ``basename@host``, e.g. ``my_app@10.0.0.7`` or ``my_app@fdaa:0:1::3``.

    This is a subclass of `str`, validated when it is created. An IPv6 host is written without
    brackets, as in Erlang. The host part is not interpreted here, so a custom transport can use
    names such as ``w@10.0.0.7:9000``. `open_node` and `Node.connect` need an address or host name.

    Raises:
      ValueError: the string is not a valid node name; the message says what is wrong.
      TypeError: the argument is not a `str`.
    """

    __slots__ = ()

    def __new__(cls, text: str) -> Self:
        if type(text) is cls:
            return text
        if not isinstance(text, str):
            raise TypeError(f"a node name must be a str, got {type(text).__name__}")

        # Look the name up in a single step, because another thread may clear the cache.
        cached: Self | None = _cache.get(text) if cls is NodeName else None
        if cached is not None:
            return cached

        problem = _name_problem(text)
        if problem is not None:
            raise ValueError(f"{shorten(cut_at_password(text))} is not a node name: {problem}")

        name = super().__new__(cls, text)
        if cls is NodeName:
            if len(_cache) >= MAX_CACHED_NAMES:
                _cache.clear()
            _cache[name] = name
        return name

    @property
    def basename(self) -> str:
        """The part before the ``@``, under which the node is known to the port mapper."""
        return self.partition("@")[0]

    @property
    def host(self) -> str:
        """The part after the ``@``: a host name, or a literal IPv4 or IPv6 address."""
        return self.partition("@")[2]


def parse_name(text: str) -> NodeName | None:
    """Return a string as a `NodeName`, or None if it is invalid."""
    try:
        return NodeName(text)
    except ValueError:
        return None


def _name_problem(text: str) -> str | None:
    if not text:
        return "it is empty"
    if "@" not in text:
        return "it has no '@'; write basename@host"
    if text.count("@") > 1:
        return "it has more than one '@'; write basename@host"

    basename, _, host = text.partition("@")
    if not basename:
        return "there is nothing before the '@'"
    if not host:
        return "there is nothing after the '@'"
    if not PRINTABLE.fullmatch(text):
        return "only printable ASCII characters without spaces are allowed"
    if len(text) > MAX_NAME_BYTES:
        return f"it is {len(text)} bytes long, the limit is {MAX_NAME_BYTES}"
    if host.startswith("[") or host.endswith("]"):
        return "write an IPv6 host without brackets"
    return None


def is_valid_host(host: str) -> bool:
    """Return whether a string is an IP address or a host name."""
    if _HOST.fullmatch(host) or _SHORT_LOOPBACK.fullmatch(host):
        return True

    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def check_host(name: NodeName, error_type: type[Exception] = ValueError) -> NodeName:
    """Return the name if its host part can be used with TCP, else raise ``error_type``."""
    if not is_valid_host(name.host):
        raise error_type(
            f"{shorten(cut_at_password(name))} is not a node name: the part after the '@' is "
            "neither an address nor a host name; remove any port, netmask or URL scheme"
        )
    return name


type Match = str | Callable[[NodeName], bool]
"""Selects node names: a glob for the whole name (``"my_app@*"``), or a predicate."""


# Very old port mappers hand out the creations 1 to 3 in rotation, so those are not unique.
MIN_CREATION = 4

_RANDOM_NAME_ALPHABET = string.ascii_uppercase + string.digits


def random_basename() -> str:
    return "".join(choice(_RANDOM_NAME_ALPHABET) for _ in range(13))


def make_creation() -> int:
    """Return a random creation: the number that tells apart runs of a node with the same name."""
    return MIN_CREATION + randbelow(2**32 - MIN_CREATION)
