"""Sets up UDP sockets for multicast and broadcast."""

import errno
import socket
import struct
import sys
from ipaddress import IPv4Address, IPv6Address
from typing import Any, Final

from .interfaces import ipv4_address_of

# Whether the socket that receives a group's packets can also send. BSD refuses to send from a
# group's address, and Windows would report the ICMP errors for sent packets as failures to receive.
RECEIVER_CAN_SEND: Final = sys.platform == "linux"
# The errors of `bind` after `share_port`, if the port's owner does not share it.
PORT_IN_USE_ERRNOS: Final = (
    (errno.EADDRINUSE, errno.EACCES) if sys.platform == "win32" else (errno.EADDRINUSE,)
)
# The socket option that selects an interface by name, if there is one.
BIND_TO_DEVICE: Final[int | None] = getattr(socket, "SO_BINDTODEVICE", None)

# Python's socket module does not define these Linux options (from <linux/in.h> and <linux/in6.h>).
_IP_MULTICAST_ALL = 49
_IPV6_MULTICAST_ALL = 29
_LIMITED_BROADCAST = IPv4Address("255.255.255.255")
_MAX_DATAGRAM_BYTES = 65535


def can_bind_group(address: IPv4Address | IPv6Address) -> bool:
    """Return whether a socket can bind this multicast or broadcast address."""
    if sys.platform == "win32":
        return False
    else:
        return sys.platform == "linux" or address != _LIMITED_BROADCAST


def share_port(sock: socket.socket) -> None:
    """Let several programs on this host receive a group's packets."""
    # Linux and Windows deliver them to every socket with SO_REUSEADDR, which libcluster sets.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if sys.platform != "linux" and sys.platform != "win32":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)


def ignore_other_groups(sock: socket.socket) -> None:
    """Do not receive packets merely because another socket on this host has joined their group."""
    if sys.platform == "linux":
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_MULTICAST_ALL, 0)
        else:
            sock.setsockopt(socket.IPPROTO_IP, _IP_MULTICAST_ALL, 0)


def join_ipv4_group(sock: socket.socket, group: bytes, interface: IPv4Address | int) -> None:
    """Join a group on the interface with this address or index. 0 lets the system choose."""
    sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group + _pack_interface(interface))


def select_ipv4_interface(sock: socket.socket, interface: IPv4Address | int) -> None:
    """Send multicast packets through the interface with this address or index."""
    unused_group = bytes(4) if sys.platform == "linux" else b""
    request = unused_group + _pack_interface(interface)
    sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, request)


def _pack_interface(interface: IPv4Address | int) -> bytes:
    if sys.platform == "linux":  # The end of `struct ip_mreqn` has an address and an index.
        if isinstance(interface, int):
            return bytes(4) + struct.pack("@i", interface)
        return interface.packed + bytes(4)
    elif isinstance(interface, int):
        # macOS and Windows also read an address in 0.0.0.0/8 as an index.
        return IPv4Address(ipv4_address_of(interface) or interface).packed
    else:
        return interface.packed


def receive_datagram(sock: socket.socket, size: int) -> tuple[bytes, Any]:
    """Return a datagram, truncated to ``size`` bytes, and its source address."""
    # Windows raises an error if a datagram does not fit into the buffer.
    data, address = sock.recvfrom(_MAX_DATAGRAM_BYTES if sys.platform == "win32" else size)
    return data[:size], address
