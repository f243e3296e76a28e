"""Finds the user code that a thread or a suspended coroutine is running."""

import gc
import inspect
import sysconfig
from collections.abc import Iterable, Iterator
from traceback import StackSummary, walk_stack
from types import FrameType
from typing import Any

MAX_FRAMES = 30
# Frames from these packages are never blamed.
FRAMEWORK_PACKAGES = {"trio", "outcome", "asyncio", "barnacle_trio"}
# Nor are those in which a call waits for its worker process.
_MACHINERY = {*FRAMEWORK_PACKAGES, "contextlib", "trio_parallel"}
# `sysconfig` imports a module on first use, which could fail in the watchdog's thread.
_LIBRARIES = ("<frozen ", *map(sysconfig.get_path, ("stdlib", "purelib", "platlib")))

# The attributes with the frame of an awaitable, and with the awaitable for which it waits.
_FRAME_ATTRIBUTES = {"cr_frame": "cr_await", "ag_frame": "ag_await", "gi_frame": "gi_yieldfrom"}


def thread_frames(innermost: FrameType | None) -> list[FrameType]:
    """Return the frames of a thread, outermost first."""
    if innermost is None:
        return []
    return [frame for frame, _line in walk_stack(innermost)][::-1]


def coroutine_frames(awaitable: Any) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine and of all that it awaits, outermost first."""
    while awaitable is not None:
        for frame_attribute, awaited_attribute in _FRAME_ATTRIBUTES.items():
            if (frame := getattr(awaitable, frame_attribute, None)) is not None:
                yield frame
                awaitable = getattr(awaitable, awaited_attribute)
                break
        else:
            # The awaitable that advances an async generator has no attribute for that generator.
            awaitable = next(filter(inspect.isasyncgen, gc.get_referents(awaitable)), None)


def user_stack(frames: Iterable[FrameType]) -> StackSummary:
    """Return the frames that this library has called, without its own and the event loop's."""
    called: list[tuple[FrameType, int]] = []
    is_inside_library = False
    for frame in frames:
        package = package_of(frame)
        is_inside_library = is_inside_library or package == "barnacle_trio"
        if is_inside_library and package not in _MACHINERY:
            called.append((frame, frame.f_lineno))
    return StackSummary.extract(iter(called), limit=MAX_FRAMES, lookup_lines=False)


def describe_line(stack: StackSummary) -> str | None:
    """Describe the innermost frame that is not in an installed library, or else the outermost."""
    if not stack:
        return None

    own_frames = (frame for frame in reversed(stack) if not frame.filename.startswith(_LIBRARIES))
    frame = next(own_frames, stack[0])
    return f"{frame.name} ({frame.filename}:{frame.lineno})"


def package_of(frame: FrameType) -> str:
    """Return the top-level package that a frame's code belongs to."""
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]
