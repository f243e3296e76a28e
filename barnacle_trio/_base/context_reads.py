"""Runs a function in every thread and task, before it can read a context variable.

No code can set a variable in a context that another thread has entered. So that thread must do it,
and only `sys.monitoring` can ask it to. Any call may read a variable: compiled code does so unseen,
as when pydantic runs a ``default_factory``.
"""

import logging
import math
import sys
import threading
import time
from collections.abc import Callable

logger = logging.getLogger("barnacle_trio.messages")

WARNING_DELAY = 10.0  # Seconds for which the hook may slow the process down without a warning.
TOOL_IDS = (4, 3)  # The others are meant for debuggers, coverage, profilers and optimizers.


class ReadHook:
    """Calls ``before_read`` before each call that Python code makes, in the context of that code.

    That slows the whole process down, so the hook removes itself once ``is_needed`` returns false.
    """

    def __init__(self, before_read: Callable[[], None], is_needed: Callable[[], bool]) -> None:
        self._before_read = before_read
        self._is_needed = is_needed
        self._lock = threading.Lock()
        self._tool_id: int | None = None
        self._warn_at = math.inf

    def install(self) -> bool:
        """Install the hook. Return false if other tools occupy `sys.monitoring`."""
        with self._lock:
            if self._tool_id is None:
                free_ids = [tool_id for tool_id in TOOL_IDS if not sys.monitoring.get_tool(tool_id)]
                if not free_ids:
                    return False
                self._tool_id = tool_id = free_ids[0]
                self._warn_at = time.monotonic() + WARNING_DELAY
                sys.monitoring.use_tool_id(tool_id, "barnacle_trio")
                sys.monitoring.register_callback(tool_id, sys.monitoring.events.CALL, self._on_call)
                sys.monitoring.set_events(tool_id, sys.monitoring.events.CALL)
        return True

    def _on_call(self, *_details: object) -> None:
        if not self._is_needed():
            self._remove()
            return

        self._before_read()
        if time.monotonic() >= self._warn_at:
            self._warn_at = math.inf
            logger.warning(
                "this process runs slowly until all tasks of earlier calls have continued, because "
                "propagate_context() was called late: import its module before serving functions"
            )

    def _remove(self) -> None:
        if not self._lock.acquire(blocking=False):  # The next call tries again.
            return
        try:
            if self._tool_id is not None and not self._is_needed():
                sys.monitoring.free_tool_id(self._tool_id)
                self._tool_id = None
        finally:
            self._lock.release()
