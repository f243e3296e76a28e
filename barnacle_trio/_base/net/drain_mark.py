"""Shows the other programs on this host that the node on a TCP port is draining.

A closed port tells a new node with the same name to wait. But a draining node that may own a lock
keeps its port open, so it also binds the UDP port with the same number. That mark works on every
system, has the same scope as the TCP port, and ends with the process. Reading it needs no reply
from a busy event loop, and sends nothing to the program that has the port.

If an unrelated program has both ports, a new node only gets its error later.
"""

import errno
import socket
from collections.abc import Iterable

from .sockets import close_on_fork, family_of


def mark_draining(addresses: Iterable[str], port: int) -> list[socket.socket]:
    """Mark a port at these IP addresses, until the returned sockets are closed."""
    marks = []
    for address in addresses:
        try:
            marks.append(_bind_udp(address, port))
        except OSError:
            continue  # Usually another program has the UDP port, which then serves as the mark.
    return marks


def is_marked_draining(addresses: Iterable[str], port: int) -> bool:
    """Return whether a port has the mark at any of these IP addresses."""
    for address in addresses:
        try:
            _bind_udp(address, port).close()
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return True
    return False


def _bind_udp(address: str, port: int) -> socket.socket:
    sock = close_on_fork(socket.socket(family_of(address), socket.SOCK_DGRAM))
    try:
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.bind((address, port))
    except BaseException:
        sock.close()
        raise
    return sock
