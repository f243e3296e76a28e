"""Keeps a fork from interrupting what another thread loads or computes at its first use.

A forked child has only the thread that has forked. Every lock that another thread held stays
locked there, including the lock of a module that was being imported.
"""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

# Seconds for which a fork waits. The limit prevents a deadlock if the other thread needs a lock
# that the forking thread holds.
FORK_TIMEOUT = 5.0


class ForkGate:
    """A context manager whose blocks a fork waits for. Several threads can be in such blocks.

    Create it once, at import. A fork waits for newer gates first.
    """

    def __init__(self) -> None:
        self._threads: list[int] = []  # One entry for each open block.
        self._changed = threading.Condition()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(
                before=self._close, after_in_parent=self._open, after_in_child=self._open_in_child
            )

    def __enter__(self) -> None:
        with self._changed:
            self._threads.append(threading.get_ident())

    def __exit__(self, *exc_info: object) -> None:
        with self._changed:
            self._threads.remove(threading.get_ident())
            self._changed.notify_all()

    def _close(self) -> None:
        forking_thread = threading.get_ident()
        self._changed.acquire()
        self._changed.wait_for(lambda: {*self._threads} <= {forking_thread}, FORK_TIMEOUT)

    def _open(self) -> None:
        self._changed.release()

    def _open_in_child(self) -> None:
        self._changed = threading.Condition()
        self._threads = [thread for thread in self._threads if thread == threading.get_ident()]


# Encloses code that a blocking call reaches, and that may import a module or holds a global lock.
first_use = ForkGate()


if TYPE_CHECKING:
    cached_property = functools.cached_property
else:

    class cached_property:
        """Like `functools.cached_property`, but a fork waits for the computation."""

        def __init__(self, compute: Callable[[Any], Any]) -> None:
            self._compute = compute
            self.__doc__ = compute.__doc__

        def __set_name__(self, owner: type, name: str) -> None:
            self._name = name

        def __get__(self, instance: Any, owner: type | None = None) -> Any:
            if instance is None:
                return self
            with first_use:
                value = self._compute(instance)
            # If several threads have computed a value, all of them use the first one.
            return vars(instance).setdefault(self._name, value)
