"""Inspects and limits TCP's retransmission delay. Only Linux 6.15 and later can limit it."""

import socket
import struct
import sys
from contextlib import suppress
from typing import NamedTuple

import trio

from .sockets import tcp_info

# Linux's numbers for two socket options.
_TCP_USER_TIMEOUT = 18
_TCP_RTO_MAX_MS = 44

_MIN_RTO_MAX_MS = 1000  # The kernel rejects a lower limit.
_MAX_USER_TIMEOUT_MS = 2**31 - 1

# These fields of Linux's `struct tcp_info`: retransmits, rto, snd_mss, unacked, notsent_bytes,
# min_rtt and snd_wnd. Times are in microseconds.
_SENDER_FIELDS = struct.Struct("=2x B 5x I 4x I 4x I 116x I I 76x I")


class SenderState(NamedTuple):
    """The kernel's view of the sending half of a TCP connection. Times are in seconds."""

    has_data: bool  # whether any data is unsent or unacknowledged
    is_retransmitting: bool  # whether the oldest unacknowledged data has timed out
    is_window_full: bool  # whether the peer's kernel has no capacity for another packet
    fits_window: bool  # whether the peer's kernel surely has capacity for all remaining data
    delay: float  # the current retransmission delay
    min_round_trip: float


def sender_state(sock: trio.socket.SocketType) -> SenderState | None:
    """Return the state of a socket, or None if the system does not report it."""
    info = tcp_info(sock, _SENDER_FIELDS.size)
    if len(info) < _SENDER_FIELDS.size:
        return None

    retransmits, delay, packet_size, unacked, unsent, min_rtt, window = _SENDER_FIELDS.unpack(info)
    return SenderState(
        has_data=unacked > 0 or unsent > 0,
        is_retransmitting=retransmits > 0,
        is_window_full=window < packet_size,
        fits_window=unacked * packet_size + unsent < window,
        delay=delay / 1e6,
        min_round_trip=min_rtt / 1e6,
    )


def max_retransmission_delay(sock: trio.socket.SocketType) -> float | None:
    """Return a socket's longest retransmission delay in seconds, or None if it cannot be set."""
    if sys.platform == "linux":
        with suppress(OSError):
            return sock.getsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS) / 1000
    return None


def cap_retransmission_delay(
    sock: trio.socket.SocketType, max_delay: float, *, give_up_after: float
) -> None:
    """Retransmit at least every ``max_delay`` seconds, for ``give_up_after`` seconds.

    Call this only if `max_retransmission_delay` has returned a number.
    """
    # By default, the kernel counts retransmissions, so with the cap it would give up too soon.
    user_timeout = int(min(1000 * give_up_after, _MAX_USER_TIMEOUT_MS))
    _set_options(sock, max_delay, user_timeout=user_timeout)


def restore_retransmission_delay(sock: trio.socket.SocketType, max_delay: float) -> None:
    """Undo `cap_retransmission_delay`. ``max_delay`` is the socket's original longest delay."""
    _set_options(sock, max_delay, user_timeout=0)


def _set_options(sock: trio.socket.SocketType, max_delay: float, *, user_timeout: int) -> None:
    max_delay_ms = max(round(1000 * max_delay), _MIN_RTO_MAX_MS)
    with suppress(OSError):  # The socket may be closed.
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, max_delay_ms)
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_USER_TIMEOUT, user_timeout)
