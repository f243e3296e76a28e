"""Helpers for addresses and listening sockets."""

import errno
import ipaddress
import os
import re
import socket
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Protocol
from weakref import WeakSet

import trio

from barnacle_trio._base.platform.advice import describe_errno
from barnacle_trio._base.platform.interfaces import external_addresses
from barnacle_trio._base.platform.listeners import (
    LISTENERS_CAN_OVERLAP,
    allow_wildcard_beside,
    ignore_old_connections,
    would_overlap,
)
from barnacle_trio._base.platform.processes import after_fork_in_child
from barnacle_trio._base.validation import parse_address


class _HasDescriptor(Protocol):
    def fileno(self) -> int: ...


_close_in_child: WeakSet[_HasDescriptor] = WeakSet()


def close_on_fork[Socket: _HasDescriptor](sock: Socket) -> Socket:
    """Make forked child processes close their copy of a socket immediately. Return the socket.

    An open copy would keep the port bound, and peers would not see the connection close.
    """
    _close_in_child.add(sock)
    return sock


def _close_inherited_sockets() -> None:
    # Replace the descriptors with /dev/null instead of closing them. If the child reused their
    # numbers, the inherited socket objects would later close unrelated files.
    devnull = os.open(os.devnull, os.O_RDWR)
    for sock in list(_close_in_child):
        with suppress(Exception):  # The socket may be closed already.
            os.dup2(devnull, sock.fileno(), inheritable=False)

    os.close(devnull)
    _close_in_child.clear()


after_fork_in_child(_close_inherited_sockets)


# While no name server answers, each dial abandons a lookup thread for up to 30 s. With Trio's
# default limiter, these threads would block the threads and the file operations of the program.
# A lookup keeps a socket open for each name server, so a higher limit could exhaust a process that
# may open only 256 files.
MAX_LOOKUP_THREADS: Final = 64
_lookup_limiter = trio.lowlevel.RunVar[trio.CapacityLimiter]("barnacle_trio.lookups")

# The host that the current task is dialling, and its addresses. See `reusing_addresses`.
_known_addresses: ContextVar[dict[str, Sequence[str]]] = ContextVar("barnacle_trio.addresses")


@contextmanager
def reusing_addresses(host: str, addresses: Sequence[str]) -> Iterator[None]:
    """Make `resolve_host` return these addresses for ``host`` during the block.

    If the first name server is down, each lookup takes 5 s, and a dial has time for only one.
    The addresses cannot be an argument, because `PortMapper.lookup` is a public protocol.
    """
    known = {host: addresses}
    _known_addresses.set(known)
    try:
        yield
    finally:
        # A task that was started in the block has inherited the variable, and may outlive the
        # block. Resetting the variable would leave that task with these addresses for ever.
        known.clear()


def needs_lookup(host: str) -> bool:
    """Return whether ``host`` is a host name whose addresses the current task does not have."""
    return parse_address(host) is None and host not in _known_addresses.get({})


def has_custom_resolver() -> bool:
    """Return whether the program has called `trio.socket.set_custom_hostname_resolver`."""
    resolver = trio.socket.set_custom_hostname_resolver(None)  # Trio has no getter.
    trio.socket.set_custom_hostname_resolver(resolver)
    return resolver is not None


async def getaddrinfo(host: str, limiter: trio.CapacityLimiter) -> Sequence[tuple[Any, ...]]:
    """Like `trio.socket.getaddrinfo`, but with ``limiter`` instead of Trio's default limiter.

    Custom resolvers and names that are not ASCII are left to Trio. For an IP address, this is not a
    checkpoint.
    """
    if has_custom_resolver() or not host.isascii():  # Trio encodes such names with IDNA 2008.
        return await trio.socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)

    # These are the two calls that Trio makes, so replacements of `socket.getaddrinfo` still work.
    arguments = (None, socket.AF_UNSPEC, socket.SOCK_STREAM, 0)
    with suppress(socket.gaierror):  # An address needs no thread.
        return socket.getaddrinfo(host, *arguments, socket.AI_NUMERICHOST)

    look_up = partial(socket.getaddrinfo, host.encode(), *arguments, 0)
    return await trio.to_thread.run_sync(look_up, abandon_on_cancel=True, limiter=limiter)


async def resolve_host(host: str) -> list[str]:
    """Return the addresses of a host in the resolver's order, or raise `OSError`.

    As in Erlang, this machine's own host name falls back to loopback if it does not resolve.
    """
    await trio.lowlevel.checkpoint()
    if addresses := _known_addresses.get({}).get(host):
        return list(addresses)

    limiter = _lookup_limiter.get(trio.CapacityLimiter(MAX_LOOKUP_THREADS))
    _lookup_limiter.set(limiter)
    try:
        entries = await getaddrinfo(host, limiter)
    except UnicodeError as error:  # A label is empty or too long.
        raise socket.gaierror(f"invalid host name: {error}") from error
    except OSError:
        own_name = socket.gethostname().lower()
        if host.lower() in (own_name, own_name.partition(".")[0]):
            return ["127.0.0.1"]
        if host == host.lower():
            raise
        # With musl, lookups in /etc/hosts are case-sensitive.
        return await resolve_host(host.lower())

    return list(dict.fromkeys(str(sockaddr[0]) for *_, sockaddr in entries))


def is_own_address(address: str) -> bool:
    """Return whether an IP address belongs to this machine. If that is unknown, return True."""
    try:
        with socket.socket(family_of(address), socket.SOCK_DGRAM) as sock:
            sock.bind((address, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


LOOPBACK: Final = ("127.0.0.1", "::1")
WILDCARD_ADDRESSES: Final = ("0.0.0.0", "::")  # noqa: S104 - never a default

# Seconds that a starting node waits for its name or its port, if a draining node still has it.
DRAIN_WAIT_TIMEOUT: Final = 300.0
DRAIN_POLL_SECONDS: Final = 0.1

_BACKLOG = 1024  # The system may cap this.
_NO_SUCH_ADDRESS_ERRNOS = frozenset(
    {errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT}
)


def listen(
    address: str, port: int, *, beside: Iterable[socket.socket] | None = None
) -> socket.socket:
    """Listen on an IP address. Port 0 means any free port.

    ``beside`` lists this process's existing listeners on the same port, which must not prevent
    it from listening on the wildcard address too.
    """
    sock = close_on_fork(socket.socket(family_of(address)))
    try:
        ignore_old_connections(sock)
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if beside is not None and is_wildcard(address):
            allow_wildcard_beside(sock, *beside)

        sock.bind((address, port))
        sock.listen(_BACKLOG)
        sock.setblocking(False)
        return sock
    except BaseException:
        sock.close()
        raise


def listen_on(
    addresses: Sequence[str], port: int, *, best_effort: bool = False
) -> list[socket.socket]:
    """Listen on the same port at several addresses. Port 0 means any free port.

    If several addresses are given, those that this host lacks are skipped. With ``best_effort``,
    all errors are ignored once one address is listening.
    """
    listeners: list[socket.socket] = []
    try:
        for address in addresses:
            try:
                if would_overlap(address, port):
                    raise OSError(errno.EADDRINUSE, describe_errno(errno.EADDRINUSE))
                listeners.append(listen(address, port))
            except OSError as error:
                is_missing = error.errno in _NO_SUCH_ADDRESS_ERRNOS and len(addresses) > 1
                is_optional = best_effort and bool(listeners)
                if not is_missing and not is_optional:
                    raise
            else:
                port = listeners[0].getsockname()[1]

        if not listeners:
            raise OSError(errno.EADDRNOTAVAIL, "no such address on this host")
    except BaseException:
        for sock in listeners:
            sock.close()
        raise
    return listeners


def has_ended(sock: socket.socket) -> bool:
    """Return whether the client of a non-blocking socket has closed it, or sent unexpected data."""
    try:
        sock.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return False
    except OSError:
        pass
    return True


def is_literal(host: str) -> bool:
    """Return whether a host is an IP address, as opposed to a host name."""
    return parse_address(host) is not None


def is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback


def normalize_loopback(host: str) -> str:
    """Return the usual spelling of a host such as ``LOCALHOST.`` or ``127.1``. Keep other hosts."""
    if host.lower().removesuffix(".") == "localhost":
        return "localhost"
    if re.fullmatch(r"127\.[1-9][0-9]{0,2}", host):
        return socket.inet_ntoa(socket.inet_aton(host))
    return host


def addresses_to_probe(addresses: Iterable[str]) -> list[str]:
    """Return the addresses to bind in order to find a port in use, starting with ``addresses``."""
    # On Linux, a wildcard address conflicts with any other. Elsewhere only the same address does.
    if LISTENERS_CAN_OVERLAP:
        addresses = [*addresses, *external_addresses(4), *external_addresses(6)]
    return [*addresses, *LOOPBACK, *WILDCARD_ADDRESSES]


def has_listener(port: int, addresses: Iterable[str]) -> bool:
    """Return whether a program on this host listens on a port. If that is unknown, return True."""
    # Probe by binding, because connecting would disturb that program.
    for address in addresses_to_probe(addresses):
        try:
            with socket.socket(family_of(address)) as sock:
                ignore_old_connections(sock)
                sock.bind((address, port))
        except OSError as error:
            if error.errno not in _NO_SUCH_ADDRESS_ERRNOS:
                return True
    return False


def public_addresses(default: Sequence[str] = WILDCARD_ADDRESSES) -> Sequence[str]:
    """Return the addresses on which a port mapper listens if other hosts should reach it.

    These are the addresses in ``ERL_EPMD_ADDRESS``, or else ``default``. The usual loopback
    addresses are left out, because every port mapper listens on them.
    """
    listed = os.environ.get("ERL_EPMD_ADDRESS", "").replace(",", " ").split()
    if not listed:
        return default
    return [address for address in listed if address not in ("localhost", *LOOPBACK)]


def is_wildcard(address: str) -> bool:
    return ipaddress.ip_address(address).is_unspecified


def family_of(address: str) -> socket.AddressFamily:
    version = ipaddress.ip_address(address).version
    return socket.AF_INET if version == 4 else socket.AF_INET6


# These errors mean that the system has run out of file descriptors or memory.
RESOURCE_ERRNOS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
