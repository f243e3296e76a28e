"""Catches the signals that stop a program, for `Node.drain_on_signal` and ``barnacle serve``."""

import math
import signal
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from barnacle_trio._base.platform.processes import (
    STOP_SIGNALS,
    set_signal_handlers,
    set_signal_handlers_after_fork,
)

# Signals within this many seconds count as one. A wrapper such as `uv run` forwards a signal that
# the whole process group has received already.
REPEATED_SIGNAL_SECONDS = 0.25

type Handlers = Mapping[signal.Signals, Any]


def stop_handlers(numbers: Iterable[signal.Signals] = STOP_SIGNALS) -> Handlers:
    """Return the current handler of each of these signals, unless the signal is ignored."""
    # Shells start background jobs with SIGINT ignored, and nohup ignores SIGHUP. Respect that.
    handlers = {number: signal.getsignal(number) for number in numbers}
    return {number: handler for number, handler in handlers.items() if handler != signal.SIG_IGN}


class StopSignals:
    """Handles and counts signals, from its creation until `close` is called.

    Unlike `trio.open_signal_receiver`, this also works while the event loop is blocked, and after
    the loop has ended.

    Args:
      program_handlers: the signals to handle, and the handlers that this object replaces. Forked
        children get those back, or `multiprocessing` could not terminate them.
      on_signal: takes a signal, and the number of signals so far, including that one. It is called
        in a signal handler, which can interrupt any code.
    """

    def __init__(
        self, program_handlers: Handlers, on_signal: Callable[[signal.Signals, int], None]
    ) -> None:
        self._program_handlers = dict(program_handlers)
        self._on_signal = on_signal
        self._count = 0
        self._last_signal_at = -math.inf

        self.handlers: Handlers = dict.fromkeys(program_handlers, self._handle)
        set_signal_handlers(self.handlers)
        set_signal_handlers_after_fork(self._program_handlers)

    def close(self) -> None:
        """Restore the program's handlers."""
        set_signal_handlers(dict(self._program_handlers))
        self._program_handlers.clear()  # A fork hook cannot be removed, so leave it nothing to do.

    def _handle(self, number: int, _frame: object) -> None:
        now = time.monotonic()
        if now - self._last_signal_at > REPEATED_SIGNAL_SECONDS:
            self._last_signal_at = now
            self._count += 1
            self._on_signal(signal.Signals(number), self._count)
