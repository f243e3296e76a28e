"""Binds listening sockets, and finds out where other programs listen."""

import errno
import ipaddress
import socket
import struct
import sys
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address
from itertools import chain
from pathlib import Path
from typing import Final

from .interfaces import external_addresses

# Whether one program can listen on the wildcard address while another listens on a specific address
# and the same port. Connections then go to the specific address.
LISTENERS_CAN_OVERLAP: Final = sys.platform != "linux"

_SOCKET_TABLES = ("/proc/net/tcp", "/proc/net/tcp6") if sys.platform == "linux" else ()
_TCP_LISTEN_STATE = "0A"
MAX_SKIPPED_CONNECTIONS: Final = 10_000  # In each socket table, while searching for a listener.
_WILDCARD_AND_LOOPBACK = {4: ("0.0.0.0", "127.0.0.1"), 6: ("::", "::1")}  # noqa: S104


def ignore_old_connections(sock: socket.socket) -> None:
    """Let a socket bind a port that an earlier listener's connections still use."""
    # Windows does so by default, and its SO_REUSEADDR would allow two listeners on one address.
    # SO_EXCLUSIVEADDRUSE would keep a restarted node from its port until those connections end.
    if sys.platform != "win32":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def allow_wildcard_beside(*sockets: socket.socket) -> None:
    """Let one of these sockets bind the wildcard address, on the port that the others have."""
    # Only Linux needs an option for that. Programs of other users still cannot bind the port.
    if sys.platform == "linux":
        for sock in sockets:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)


def would_overlap(address: str, port: int) -> bool:
    """Return whether a new listener would make a wildcard and a specific address share a port."""
    if not LISTENERS_CAN_OVERLAP or port == 0:
        return False

    parsed = ipaddress.ip_address(address)
    if not parsed.is_unspecified:
        return _is_wildcard_bound(parsed.version, port)

    _wildcard, loopback = _WILDCARD_AND_LOOPBACK[parsed.version]
    return any(_is_bound(other, port) for other in (loopback, *external_addresses(parsed.version)))


def listens_beyond_loopback(port: int) -> bool:
    """Return whether a listener on this port is known to be reachable from other hosts.

    This is False if nothing listens on the port, as with a draining node.
    """
    # Linux lists its listeners first, and very many connections may follow. gVisor mixes the two.
    # So search among the connections only if the port's listener does not come before them.
    for max_skipped in (0, MAX_SKIPPED_CONNECTIONS):
        tables = []
        for table in _SOCKET_TABLES:
            with suppress(OSError):
                tables.append(_listening_addresses(port, Path(table), max_skipped))

        if not tables:
            return any(_is_bound_beyond_loopback(version, port) for version in (4, 6))
        if any(tables):
            return not all(address.is_loopback for address in chain.from_iterable(tables))
    return False


def _listening_addresses(
    port: int, table: Path, max_skipped: int
) -> list[IPv4Address | IPv6Address]:
    """Return the addresses that listen on a port, according to one of Linux's socket tables.

    The search skips at most ``max_skipped`` connections, and ends at the next one.
    """
    addresses = []
    skipped = 0
    with table.open() as lines:
        next(lines, None)  # Skip the header.
        for line in lines:
            _number, local, _remote, state, *_rest = line.split()
            if state != _TCP_LISTEN_STATE:
                skipped += 1
                if skipped > max_skipped:
                    break
                continue

            hex_address, _, hex_port = local.partition(":")
            if int(hex_port, 16) == port:
                # The address is printed as 32-bit words in the machine's byte order.
                words = struct.unpack(f">{len(hex_address) // 8}I", bytes.fromhex(hex_address))
                address = ipaddress.ip_address(struct.pack(f"={len(words)}I", *words))
                addresses.append(getattr(address, "ipv4_mapped", None) or address)
    return addresses


def _is_bound_beyond_loopback(version: int, port: int) -> bool:
    if _is_wildcard_bound(version, port):
        return True
    return any(_is_bound(address, port) for address in external_addresses(version))


def _is_wildcard_bound(version: int, port: int) -> bool:
    # A listener on loopback can also keep us from binding the wildcard address: on BSD if it
    # belongs to another user, and always on Linux and under Wine.
    wildcard, loopback = _WILDCARD_AND_LOOPBACK[version]
    return _is_bound(wildcard, port) and not _is_bound(loopback, port)


def _is_bound(address: str, port: int) -> bool:
    """Return whether an address is in use."""
    # Probe by binding, because connecting would disturb the program that listens.
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family) as sock:
            ignore_old_connections(sock)
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            sock.bind((address, port))
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False
