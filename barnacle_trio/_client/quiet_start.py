"""Keeps a client from logging warnings only because it has started before its workers."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

import trio

if TYPE_CHECKING:
    from barnacle_trio import Barnacle

MAX_HELD_WARNINGS = 100
# The warnings that a worker's start can resolve: those of this logger, and these events.
DIALS_LOGGER = "barnacle_trio.dials"
HELD_EVENTS = frozenset({"alone", "discovery_failed", "discovery_partial"})

_current: ContextVar[QuietStart | None] = ContextVar("quiet start", default=None)


class QuietStart:
    """Holds back a client's warnings about discovery and dials until they prove to matter."""

    def __init__(self) -> None:
        self._is_over = False
        self._held: deque[logging.LogRecord] = deque(maxlen=MAX_HELD_WARNINGS)

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Apply this to the tasks that are started in the block."""
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)

    async def run(self, barnacle: Barnacle, timeout: float) -> None:  # noqa: ASYNC109 - no cancellation
        """Hold the warnings until a node is connected, the timeout ends, or this is cancelled."""
        try:
            with trio.move_on_after(timeout):
                await barnacle.nodes.wait_value(bool)
        finally:
            self._release(barnacle)

    def _release(self, barnacle: Barnacle) -> None:
        """Log the warnings, unless their causes have gone away."""
        self._is_over = True
        status = barnacle.status()
        errors = [status.last_error, *(peer.last_error for peer in status.peers.values())]
        if not barnacle.nodes.value or any(errors):
            for record in self._held:
                logging.getLogger(record.name).handle(record)
        self._held.clear()

    def hold(self, record: logging.LogRecord) -> bool:
        """Hold a record back if it is an early warning, and return whether it was."""
        if self._is_over or record.levelno != logging.WARNING:
            return False
        if record.name != DIALS_LOGGER and vars(record).get("barnacle.event") not in HELD_EVENTS:
            return False
        self._held.append(record)
        return True


def _may_log_now(record: logging.LogRecord) -> bool:
    quiet_start = _current.get()
    return quiet_start is None or not quiet_start.hold(record)


logging.getLogger("barnacle_trio.barnacle").addFilter(_may_log_now)
logging.getLogger(DIALS_LOGGER).addFilter(_may_log_now)
