"""Calls a function soon, without the pass of Trio's loop that waking a task would take.

Such a pass is a large part of the cost of a small call. If Trio is the guest of an asyncio loop,
it also interrupts Trio's I/O thread, which costs more than the rest of the call.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from .host_loop import host_loop


class Soon:
    """The functions that are waiting to be called in one Trio run.

    A connection handles the data of each read in a ``with`` block of this object. The functions
    that are added meanwhile are called at the end of the block, and so are those that they add. Any
    further ones wait for the next occasion.
    """

    def __init__(self) -> None:
        self._functions: list[Callable[[], object]] = []
        self._is_in_block = False

    def try_call(self, function: Callable[[], object]) -> bool:
        """Call a function after the current read, or else from the asyncio loop that hosts Trio.

        Return False if there is neither, so that the caller needs a task. The function must not
        raise, and must not depend on the current task or context.
        """
        if not self._is_in_block:
            loop = host_loop.get()
            if loop is None:
                return False
            if not self._functions:
                loop.call_soon(self.flush)

        self._functions.append(function)
        return True

    @trio.lowlevel.enable_ki_protection
    def flush(self) -> None:
        """Call the waiting functions, but not those that they add."""
        functions, self._functions = self._functions, []
        for function in functions:
            function()

    def __enter__(self) -> None:
        self._is_in_block = True

    def __exit__(self, *_exc_info: object) -> None:
        # A second round sends the result of a call that a thread has finished during the first.
        try:
            if self._functions:
                self.flush()
        finally:
            self._is_in_block = False
        if self._functions:
            self.flush()


_soon = trio.lowlevel.RunVar[Soon]("soon")


def current_soon() -> Soon:
    """Return the `Soon` of the current Trio run."""
    try:
        return _soon.get()
    except LookupError:
        _soon.set(Soon())
        return _soon.get()
