"""Keeps a worker to one slot until its function has shown that its calls may overlap."""

from collections.abc import Callable
from contextlib import suppress

import trio


class SlotGate:
    """While the gate is closed, a worker uses only one of its slots. It never closes again.

    Attributes:
      on_open: the current worker's callback, which is called in the event loop.
    """

    def __init__(self) -> None:
        self.is_open = False
        self.on_open: Callable[[], None] | None = None
        self._token = trio.lowlevel.current_trio_token()

    def open(self) -> None:
        """Let the worker use all its slots. Any thread may call this."""
        if not self.is_open:
            self.is_open = True
            with suppress(trio.RunFinishedError):  # The thread has outlived its node.
                self._token.run_sync_soon(self._notify)

    def _notify(self) -> None:
        if self.on_open is not None:
            self.on_open()
