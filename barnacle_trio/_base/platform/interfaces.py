"""Lists the addresses of this host's network interfaces."""

import os
import socket
import sys
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address

_SOCKET_ADDRESS_SIZES = (16, 28)  # `struct sockaddr_in` and `struct sockaddr_in6`


def external_addresses(version: int) -> list[str]:
    """Return this host's IPv4 or IPv6 addresses, except loopback and those that need a zone.

    The result is empty if the addresses are unknown.
    """
    return [
        str(address)
        for address in dict.fromkeys(address for _name, address in _parsed_addresses(version))
        if not address.is_loopback and not (version == 6 and address.is_link_local)
    ]


def ipv4_address_of(index: int) -> str | None:
    """Return an IPv4 address of the interface with this index, if one is known."""
    wanted = dict(socket.if_nameindex()).get(index)
    return next((str(address) for name, address in _parsed_addresses(4) if name == wanted), None)


def _parsed_addresses(version: int) -> list[tuple[str, IPv4Address | IPv6Address]]:
    parsed = []
    with suppress(ImportError, OSError):
        for name, text in _interface_addresses():
            with suppress(ValueError):  # Some systems list hardware addresses too.
                parsed.append((name, ip_address(text)))
    return [(name, address) for name, address in parsed if address.version == version]


if sys.platform == "win32":

    def _interface_addresses() -> list[tuple[str, str]]:
        texts = []
        # Wine lists the addresses only through this function, which fails if the computer's name
        # is not ASCII.
        with suppress(OSError, UnicodeError):
            texts = socket.gethostbyname_ex(socket.gethostname())[2]
        # The empty name stands for all addresses of this computer.
        texts += [str(address[0]) for *_, address in socket.getaddrinfo("", None)]
        return [("", text) for text in texts]  # Neither function names the interfaces.

else:

    def _interface_addresses() -> list[tuple[str, str]]:
        import ctypes

        class InterfaceEntry(ctypes.Structure):
            """The start of `struct ifaddrs`."""

            _fields_ = (
                ("next", ctypes.c_void_p),
                ("name", ctypes.c_char_p),
                ("flags", ctypes.c_uint),
                ("address", ctypes.c_void_p),
            )

        libc = ctypes.CDLL(None)
        first = ctypes.c_void_p()
        if libc.getifaddrs(ctypes.byref(first)) != 0:
            return []

        texts = []
        text = ctypes.create_string_buffer(100)
        try:
            position = first.value
            while position:
                entry = InterfaceEntry.from_address(position)
                position = entry.next
                # The layout of a socket address differs between systems, so libc formats it.
                address = ctypes.c_void_p(entry.address)
                if entry.address and any(
                    libc.getnameinfo(address, size, text, len(text), None, 0, socket.NI_NUMERICHOST)
                    == 0
                    for size in _SOCKET_ADDRESS_SIZES
                ):
                    texts.append((os.fsdecode(entry.name), os.fsdecode(text.value)))
        finally:
            libc.freeifaddrs(first)
        return texts
