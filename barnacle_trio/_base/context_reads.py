"""Runs a function in every thread and task, before it can read a context variable.

No code can set a variable in a context that another thread has entered. So that thread must do it,
and only `sys.monitoring` can ask it to. Any call may read a variable: compiled code does so unseen,
as when pydantic runs a ``default_factory``.
"""

import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from types import BuiltinMethodType, CodeType

ALL_CALLS_SECONDS = 10.0  # How long the hook runs before every call, which is ten times slower.
TOOL_IDS = (4, 3)  # The others are meant for debuggers, coverage, profilers and optimizers.


class ReadHook:
    """Calls ``before_read`` before each call that Python code makes, in the context of that code.

    The hook removes itself once ``is_needed`` returns false. That may never happen, because a task
    can sleep for ever. So after `ALL_CALLS_SECONDS`, it runs only before the visible uses of a
    context, and before `Context.run`, with which Trio and asyncio resume a task.
    """

    def __init__(self, before_read: Callable[[], None], is_needed: Callable[[], bool]) -> None:
        self._before_read = before_read
        self._is_needed = is_needed
        self._lock = threading.Lock()
        self._tool_id: int | None = None
        self._all_calls_until = 0.0

    def install(self) -> bool:
        """Install the hook. Return false if other tools occupy `sys.monitoring`."""
        with self._lock:
            self._all_calls_until = time.monotonic() + ALL_CALLS_SECONDS
            if self._tool_id is None:
                free_ids = [tool_id for tool_id in TOOL_IDS if not sys.monitoring.get_tool(tool_id)]
                if not free_ids:
                    return False
                self._tool_id = tool_id = free_ids[0]
                sys.monitoring.use_tool_id(tool_id, "barnacle_trio")
                sys.monitoring.register_callback(tool_id, sys.monitoring.events.CALL, self._on_call)
                sys.monitoring.set_events(tool_id, sys.monitoring.events.CALL)
        return True

    def _on_call(self, _code: CodeType, _offset: int, function: object, first: object) -> object:
        name = None
        if type(function) is BuiltinMethodType and type(function.__self__) in (Context, ContextVar):
            first, name = function.__self__, function.__name__
        uses_context = type(first) is ContextVar or function is copy_context

        if not self._is_needed():
            self._remove()
        elif type(first) is Context and (function is Context.run or name == "run"):
            with suppress(RuntimeError):  # It is in use, so the call itself is about to fail.
                first.run(self._before_read)
        elif uses_context or time.monotonic() < self._all_calls_until:
            self._before_read()
        else:
            return sys.monitoring.DISABLE  # Only for this place in the source code.
        return None

    def _remove(self) -> None:
        if not self._lock.acquire(blocking=False):  # The next call tries again.
            return
        try:
            if self._tool_id is not None and not self._is_needed():
                sys.monitoring.free_tool_id(self._tool_id)
                self._tool_id = None
        finally:
            self._lock.release()
