"""Ties an object to the thread of the event loop that has created it."""

from threading import get_ident


class HomeThread:
    """The thread that creates this object.

    Code that runs for every message compares `ident` itself, which saves a call of `check`.
    """

    __slots__ = ("ident",)

    def __init__(self) -> None:
        self.ident = get_ident()

    def check(self) -> None:
        """Raise `RuntimeError` in any other thread. Call this before changing any state."""
        if get_ident() != self.ident:
            raise RuntimeError(
                "this object belongs to another thread's event loop, and is not thread-safe, so "
                "the call was not made: use trio.from_thread.run_sync or trio.from_thread.run. In "
                "a plain function that the node serves, use blocking.current_client(), or define "
                "the function with `async def`"
            )
