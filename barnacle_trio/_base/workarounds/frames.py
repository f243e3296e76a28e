"""Tells from its stack frames what a thread is doing."""

from traceback import walk_stack
from types import FrameType

import trio

from .asyncio_advice import is_in_asyncio_loop

_FROM_THREAD_CODES = (trio.from_thread.run.__code__, trio.from_thread.run_sync.__code__)


def waits_for_event_loop(frame: FrameType) -> bool:
    """Return whether a stack frame shows that its thread is blocked on a call to an event loop."""
    module = frame.f_globals.get("__name__")
    if module == "concurrent.futures._base":  # The result of `asyncio.run_coroutine_threadsafe`.
        return is_in_asyncio_loop()
    return module == "barnacle_trio.blocking._operation" or frame.f_code in _FROM_THREAD_CODES


def is_unsafe_to_interrupt(frame: FrameType | None) -> bool:
    """Return whether raising an exception in ``frame`` could corrupt an event loop's state.

    That is the case in asyncio's own code, and whenever Trio or this library is on the stack.
    """
    modules = [str(caller.f_globals.get("__name__")) for caller, _line in walk_stack(frame)]
    packages = [module.partition(".")[0] for module in modules if module != "selectors"]
    return packages[:1] == ["asyncio"] or "trio" in packages or "barnacle_trio" in packages
