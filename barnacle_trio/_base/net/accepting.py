"""Accepts connections, and keeps retrying while the system is out of file descriptors."""

import errno
import logging
import math
import socket
from collections.abc import Callable, Iterator
from typing import Final

import trio

from barnacle_trio._base.platform.advice import HOST_FILE_LIMIT, TOO_MANY_FILES
from .sockets import close_on_fork

# After this many connections in a row, other tasks get to run.
MAX_ACCEPTS_PER_BATCH: Final = 32
_RETRY_DELAY: Final = 0.1  # seconds
# Minimum seconds between warnings. Near the limit, every other `accept` call can fail.
_WARNING_INTERVAL: Final = 60.0


class AcceptErrorLog:
    """Logs once when accepting connections starts to fail, and once when it works again."""

    def __init__(self, logger: logging.Logger, listener_name: str) -> None:
        self._logger = logger
        self._listener_name = listener_name
        self._has_warned = False
        self._next_warning_at = -math.inf

    async def back_off(self, error: OSError) -> None:
        """Log the error and wait before the next attempt.

        Pending connections stay in the kernel's backlog meanwhile.
        """
        now = trio.current_time()
        if not self._has_warned and now >= self._next_warning_at:
            self._has_warned = True
            self._next_warning_at = now + _WARNING_INTERVAL
            self._logger.warning(
                "%s cannot accept connections: %s%s", self._listener_name, error, _remedy(error)
            )

        await trio.sleep(_RETRY_DELAY)

    def recovered(self) -> None:
        """Record that a connection was accepted."""
        if self._has_warned:
            self._has_warned = False
            self._logger.info("%s accepts connections again", self._listener_name)


@trio.lowlevel.enable_ki_protection
async def serve_listener(
    listener: socket.socket,
    on_accept: Callable[[socket.socket, str], None],
    error_log: AcceptErrorLog,
) -> None:
    """Accept connections until the listener is closed.

    ``on_accept`` is called with each new socket and its remote address. It must not block.
    """
    while listener.fileno() >= 0:
        try:
            # Wait first: without free descriptors, Linux fails `accept` even if nobody is waiting.
            await trio.lowlevel.wait_readable(listener)
            for accepted, address in accept(listener):
                error_log.recovered()
                on_accept(accepted, address)
        except trio.ClosedResourceError:
            return
        except OSError as error:
            if listener.fileno() >= 0:
                await error_log.back_off(error)


def close_listener(listener: socket.socket) -> None:
    """Close a listening socket, and wake `serve_listener` if it is waiting on it."""
    if listener.fileno() >= 0:
        trio.lowlevel.notify_closing(listener)
        listener.close()


def accept(listener: socket.socket) -> Iterator[tuple[socket.socket, str]]:
    """Accept one batch of pending connections, and yield each socket with its remote address."""
    for _ in range(MAX_ACCEPTS_PER_BATCH):
        try:
            accepted, peer = listener.accept()
        except BlockingIOError:
            return
        except ConnectionAbortedError, ConnectionResetError:
            continue  # BSD and Windows report a connection that was reset in the backlog.

        if peer is None:  # macOS reports such an IPv6 connection by omitting the address.
            accepted.close()
            continue

        accepted.setblocking(False)
        yield close_on_fork(accepted), peer[0]


def _remedy(error: OSError) -> str:
    if error.errno == errno.EMFILE:
        return f" ({TOO_MANY_FILES})"
    if error.errno == errno.ENFILE:
        return f" (raise this host's limit with `sysctl {HOST_FILE_LIMIT}`)"
    return ""
