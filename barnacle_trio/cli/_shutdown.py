"""Limits how long ``barnacle serve`` takes to exit, whatever the functions that it serves do."""

from __future__ import annotations

import faulthandler
import logging
import os
import signal
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from queue import SimpleQueue

import trio

from barnacle_trio._execution.running import RunningCall
from barnacle_trio._remote.protocol import NAME_PREFIX, STREAM_JOB_PREFIX
from ._console import FAILED, STDERR, handled_signals

logger = logging.getLogger("barnacle_trio.cli")

EXIT_DELAY = 4.0  # seconds from the end of the grace period until the process is ended by force
LAST_RESORT_DELAY = 4.5  # the same, for a process in which no Python code can run any more


class Shutdown:
    """Handles the stop signals from its creation until the process ends.

    The first signal sets ``requested``, and starts the clock. The second one ends the process. Both
    work while a function blocks the event loop, and after the loop has ended, which is why this
    uses a thread and not `trio.open_signal_receiver`.

    Attributes:
      running: the calls of the node, which are named if the process is ended by force.
    """

    def __init__(self, grace: float) -> None:
        self.requested = trio.Event()
        self.running: Iterable[RunningCall] = ()
        self._grace = grace
        self._token = trio.lowlevel.current_trio_token()
        self._requests: SimpleQueue[None] = SimpleQueue()  # Signal handlers may call `put`.
        self._has_signal = False

        threading.Thread(target=self._enforce, name="barnacle shutdown", daemon=True).start()
        for number in handled_signals():
            signal.signal(number, self._on_signal)

    def request(self) -> None:
        """Start the shutdown, unless it has started."""
        self._requests.put(None)

    def _on_signal(self, number: int, _frame: object) -> None:
        if self._has_signal:
            os._exit(128 + number)
        self._has_signal = True
        self.request()

    def _enforce(self) -> None:
        self._requests.get()
        # This timer needs neither the interpreter lock nor the locks of the log handlers.
        faulthandler.dump_traceback_later(self._grace + LAST_RESORT_DELAY, exit=True, file=STDERR)
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self.requested.set)

        time.sleep(self._grace + EXIT_DELAY)
        stuck = dict.fromkeys(map(_describe, self.running))
        logger.error(
            "exiting by force, %g s after the grace period. Still running: %s",
            EXIT_DELAY,
            ", ".join(stuck) or "a thread or an exit handler of the program",
        )
        os._exit(FAILED)


def _describe(call: RunningCall) -> str:
    prefix = STREAM_JOB_PREFIX if call.name.startswith(STREAM_JOB_PREFIX) else NAME_PREFIX
    name = f"{call.name.removeprefix(prefix)}()"
    location = call.location()
    return name if location is None else f"{name} in {location}"
