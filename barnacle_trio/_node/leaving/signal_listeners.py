"""Shares the handlers of SIGTERM and Ctrl-C among the open blocks of `Node.drain_on_signal`."""

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio

from barnacle_trio._base.stop_signals import StopSignals, stop_handlers

# `barnacle serve` also stops on SIGHUP, but a program may use that one to reload its settings.
SIGNALS = (signal.SIGTERM, signal.SIGINT)

# Takes a signal, and the number of signals so far, including that one.
type Listener = Callable[[signal.Signals, int], None]


class _Handlers:
    """Passes the first two signals to the listeners, and the third to the program's own handler."""

    def __init__(self) -> None:
        self.listeners: list[Listener] = []
        self.last_signal: tuple[signal.Signals, int] | None = None
        self._token = trio.lowlevel.current_trio_token()
        self.signals = StopSignals(stop_handlers(SIGNALS), self._on_signal)

    def _on_signal(self, number: signal.Signals, count: int) -> None:
        if count <= 2:
            self._token.run_sync_soon(self._notify, number, count)
        else:  # A block's cleanup hangs, or the event loop is blocked.
            self.signals.close()
            signal.raise_signal(number)

    def _notify(self, number: signal.Signals, count: int) -> None:
        self.last_signal = number, count
        for listener in self.listeners:
            listener(number, count)


_handlers = trio.lowlevel.RunVar[_Handlers | None]("signal handlers", default=None)


@contextmanager
def listen_for_signals(listener: Listener) -> Iterator[None]:
    """Call ``listener`` in the event loop for each signal during the block.

    If another listener has already got a signal, the program is stopping, so this one gets it too.
    """
    handlers = _handlers.get() or _Handlers()
    _handlers.set(handlers)
    handlers.listeners.append(listener)
    try:
        if handlers.last_signal is not None:
            listener(*handlers.last_signal)
        yield
    finally:
        handlers.listeners.remove(listener)
        if not handlers.listeners:
            handlers.signals.close()
            _handlers.set(None)
