"""Reads, writes and inspects sockets."""

import errno
import os
import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from typing import Final

import trio

if sys.platform == "linux":
    import fcntl
    import termios

# Writes to a socket by its number, like `os.write`.
type Write = Callable[[int, bytes | memoryview], int]

# Whether a reset discards the data that has arrived but was not read yet. Closing a socket that
# has unread data resets its connection.
RESET_DISCARDS_DATA: Final = sys.platform == "win32"
# The address family of Unix sockets, if the system has them.
UNIX_FAMILY: Final[int | None] = getattr(socket, "AF_UNIX", None)

# Seconds after which an unanswered TCP connect is replaced by a new one. The kernel repeats a lost
# SYN after 1, 3, 7, 15... seconds, which after the first time is too slow for a host that has just
# come back. Windows repeats a refused SYN too, and reports the refusal only after 2 s.
CONNECT_RETRY_INTERVAL: Final = 2.5 if sys.platform == "win32" else 2.0

_SIOCOUTQNSD = 0x894B  # from Linux's sockios.h

if sys.platform == "win32":
    # A socket's number is not a file descriptor here, so a temporary socket object borrows it.

    def read_socket(fd: int, size: int, /) -> bytes:
        """Read from a non-blocking socket, like `os.read`."""
        sock = _borrow(fd)
        try:
            return sock.recv(size)
        finally:
            sock.detach()

    def write_socket(fd: int, data: bytes | memoryview, /) -> int:
        """Write to a non-blocking socket, like `os.write`."""
        sock = _borrow(fd)
        try:
            return sock.send(data)
        finally:
            sock.detach()

    def write_socket_chunks(fd: int, chunks: Sequence[bytes | memoryview], /) -> int:
        """Write to a non-blocking socket, like `os.writev`."""
        return write_socket(fd, b"".join(chunks))

    def _borrow(fd: int) -> socket.socket:
        if fd < 0:
            raise OSError(errno.EBADF, "the socket is closed")

        sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, fd)
        if sock.gettimeout() is not None:  # The program has called `socket.setdefaulttimeout`.
            sock.setblocking(False)
        return sock

else:
    read_socket = os.read
    write_socket = os.write
    write_socket_chunks = os.writev


def tcp_info(sock: trio.socket.SocketType, size: int) -> bytes:
    """Return the start of Linux's ``struct tcp_info`` for a socket, or ``b""`` if there is none."""
    if sys.platform == "linux":
        with suppress(OSError):
            return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, size)
    return b""


def unacked_bytes(sock: trio.socket.SocketType) -> int:
    """Return how many written bytes the peer's host has not acknowledged, or 0 if unknown."""
    if sys.platform == "linux":
        return _count_bytes(sock, termios.TIOCOUTQ)
    return 0


def untransmitted_bytes(sock: trio.socket.SocketType) -> int:
    """Return how many written bytes have never left this host, or 0 if that is unknown."""
    return _count_bytes(sock, _SIOCOUTQNSD)


def _count_bytes(sock: trio.socket.SocketType, request: int) -> int:
    """Read one of Linux's counters. They stay valid after the peer has reset the connection."""
    if sys.platform == "linux":
        with suppress(OSError, ValueError):  # The socket may be closed.
            return int.from_bytes(fcntl.ioctl(sock.fileno(), request, bytes(4)), sys.byteorder)
    return 0


@cache
def send_from_thread() -> Write | None:
    """Return a function with which another thread writes to a socket, or None if there is none.

    The function returns -1 if it fails. Where possible it holds the GIL, because a busy thread
    would take milliseconds to give that back after each write.
    """
    if sys.platform != "win32" and "t" not in sys.abiflags:
        try:
            import ctypes

            send = ctypes.PyDLL(None).send
        except ImportError, OSError, AttributeError:
            return None

        flags = socket.MSG_DONTWAIT | getattr(socket, "MSG_NOSIGNAL", 0)
        return lambda fd, data: int(send(fd, bytes(data), len(data), flags))
    return _try_write


def _try_write(fd: int, data: bytes | memoryview) -> int:
    try:
        return write_socket(fd, data)
    except OSError:
        return -1
