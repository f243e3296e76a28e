"""Runs a function in every thread and task, just before it reads a context variable.

No code can set a variable in a context that another thread has entered. So that thread must do it,
and only `sys.monitoring` can ask it to.
"""

import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from types import BuiltinMethodType, CodeType

TOOL_IDS = (4, 3)  # The others are meant for debuggers, coverage, profilers and optimizers.


class ReadHook:
    """Calls ``before_read`` in each context that is about to be read or copied.

    The hook removes itself at the first read for which ``is_needed`` returns false. Until then, it
    slows down only these reads, and the first execution of each other call in the source code.
    """

    def __init__(self, before_read: Callable[[], None], is_needed: Callable[[], bool]) -> None:
        self._before_read = before_read
        self._is_needed = is_needed
        self._lock = threading.Lock()
        self._tool_id: int | None = None

    def install(self) -> bool:
        """Install the hook. Return false if other tools occupy `sys.monitoring`."""
        with self._lock:
            if self._tool_id is None:
                free_ids = [tool_id for tool_id in TOOL_IDS if not sys.monitoring.get_tool(tool_id)]
                if not free_ids:
                    return False
                self._tool_id = tool_id = free_ids[0]
                sys.monitoring.use_tool_id(tool_id, "barnacle_trio")
                sys.monitoring.register_callback(tool_id, sys.monitoring.events.CALL, self._on_call)
                sys.monitoring.set_events(tool_id, sys.monitoring.events.CALL)
        return True

    def _on_call(self, _code: CodeType, _offset: int, function: object, _first: object) -> object:
        if not _reads_context(function):
            return sys.monitoring.DISABLE  # Only for this place in the source code.

        if self._is_needed():
            self._before_read()
        else:
            self._remove()
        return None

    def _remove(self) -> None:
        if not self._lock.acquire(blocking=False):  # The next read tries again.
            return
        try:
            if self._tool_id is not None and not self._is_needed():
                sys.monitoring.free_tool_id(self._tool_id)
                self._tool_id = None
        finally:
            self._lock.release()


def _reads_context(function: object) -> bool:
    is_bound = type(function) is BuiltinMethodType and type(function.__self__) is ContextVar
    return is_bound or function is ContextVar.get or function is copy_context
