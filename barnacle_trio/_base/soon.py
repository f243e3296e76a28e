"""Calls a function soon, without the pass of Trio's loop that waking a task would take.

Such a pass is a large part of the cost of a small call. If Trio is the guest of an asyncio loop,
it also interrupts Trio's I/O thread, which costs more than the rest of the call.
"""

from collections.abc import Callable

import trio

from .net.host_loop import host_loop


class Soon:
    """A queue of callbacks that run without waking a task. Each Trio run has one such queue.

    A connection handles the data of each read inside ``with soon:``. When the block exits, it runs
    the queued callbacks, and then the callbacks that they have queued. Callbacks that are queued
    during this second round wait for the next `flush`.
    """

    def __init__(self) -> None:
        self._functions: list[Callable[[], object]] = []
        self._is_in_block = False

    def try_call(self, function: Callable[[], object]) -> bool:
        """Queue ``function`` to run soon, and return whether that was possible.

        It runs when the current ``with`` block exits, or else in a callback of the asyncio loop
        that hosts Trio. If there is no such block or loop, the caller must wake a task instead.
        ``function`` must not raise, and must not depend on the current task or context.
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
        """Run the queued callbacks. Any callbacks that they queue are left for the next flush."""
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
