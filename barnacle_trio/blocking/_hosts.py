"""Detects programs and web servers in which a client's thread cannot run properly."""

import logging
import os
import select
import sys
from collections.abc import Callable

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.platform.processes import after_fork_in_child
from barnacle_trio.etf._terms import replace_atoms_lock

logger = logging.getLogger("barnacle_trio.client")

# The process in which a client has last started. Python's fork hooks clear this in a child.
_started_in: list[int] = []
after_fork_in_child(_started_in.clear)

after_fork_in_child(replace_atoms_lock)  # The codec does no I/O, so it cannot register this itself.


def check_not_finalizing() -> None:
    """Raise `RuntimeError` if the interpreter is exiting, because no other thread runs then."""
    if sys.is_finalizing():
        raise RuntimeError(
            "a blocking client was called while Python is exiting, for example from __del__, and "
            "its thread cannot run any more: make the call earlier, or in an atexit function"
        )


def check_host() -> None:
    """Check that this process can run a client's background thread.

    Raise `ConfigurationError` under gevent or eventlet. Log a warning after a fork that has
    skipped Python's hooks, as uWSGI's does.
    """
    library = green_thread_library()
    if library is not None:
        raise ConfigurationError(
            f"blocking.Client does not support {library}, which has patched the standard library: "
            "use real threads, as with `gunicorn --threads 8`, or use barnacle_trio.aio"
        )

    if _started_in == [os.getpid()]:
        return

    if _started_in:
        logger.warning(
            "this process was forked without Python's fork hooks, after its parent had used a "
            "blocking client, so calls may fail or hang. Run uWSGI with --lazy-apps, or make no "
            "call while the application is imported"
        )
    _started_in[:] = [os.getpid()]


def green_thread_library() -> str | None:
    """Return "gevent" or "eventlet" if its monkey-patching would break Trio, or else None."""
    has_selector = sys.platform == "win32" or hasattr(select, "epoll") or hasattr(select, "kqueue")

    def breaks_trio(is_patched: Callable[[str], bool], thread_module: str) -> bool:
        return is_patched(thread_module) or (is_patched("select") and not has_selector)

    gevent = sys.modules.get("gevent.monkey")
    if gevent is not None and breaks_trio(gevent.is_module_patched, "threading"):
        return "gevent"
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet is not None and breaks_trio(eventlet.is_monkey_patched, "thread"):
        return "eventlet"
    return None
