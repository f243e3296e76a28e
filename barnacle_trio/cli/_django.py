"""Lets ``barnacle serve`` run functions that use Django, which is imported only then."""

import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import cache
from typing import Any

import trio

from barnacle_trio._base.environment import read_variable
from barnacle_trio._execution.failure import is_logging_failure
from barnacle_trio._execution.process_pool import INITIALIZERS
from barnacle_trio._execution.running import current_call

SETTINGS_VARIABLE = "DJANGO_SETTINGS_MODULE"
_CACHE_ATTRIBUTES = ("default_timeout", "key_func", "key_prefix", "version")

_this_thread = threading.local()
_idle_caches: list[dict[str, Any]] = []  # The backends, by alias, of calls that have ended.


def set_up() -> None:
    import django

    django.setup()


def is_in_use() -> bool:
    """Return whether Django has settings, from this command or from the user's code."""
    conf = sys.modules.get("django.conf")
    if conf is None:
        return False
    return bool(conf.settings.configured) or read_variable(SETTINGS_VARIABLE) is not None


def prepare_processes() -> None:
    """Set Django up in each new worker process, if it is set up in this one."""
    import django
    from django.apps import apps

    if apps.ready and read_variable(SETTINGS_VARIABLE) is not None:
        INITIALIZERS.append(django.setup)


def record_cache_attributes() -> None:
    """Read the import's cache backends in its thread, since asgiref hides them from the others."""
    from django.core.cache import caches

    if _has_settings() and caches.all(initialized_only=True):
        for alias in caches:
            with suppress(Exception):  # As in `_borrow_caches`.
                # This may create a backend, which async calls must not inherit and share.
                copy_context().run(_initial_attributes, alias)


@cache
def _initial_attributes(alias: str) -> dict[str, Any]:
    from django.core.cache import caches

    return {name: getattr(caches[alias], name, None) for name in _CACHE_ATTRIBUTES}


@contextmanager
def fresh_connections() -> Iterator[None]:
    """Treat the connections to databases and caches as Django does around a request."""
    from django.db import close_old_connections, connections, reset_queries

    if _has_settings():
        reset_queries()
        close_old_connections()
    try:
        with _borrow_caches():
            yield
    finally:
        if _has_settings():
            if not hasattr(_this_thread, "closer"):
                _this_thread.closer = _ConnectionCloser()
            _this_thread.closer.connections[:] = connections.all(initialized_only=True)
            close_old_connections()


class _ConnectionCloser:
    """Closes a thread's database connections when it ends, which frees its `threading.local`.

    Idle threads end, unlike those of a WSGI server. Their connections are in reference cycles, and
    would stay open until a full garbage collection.
    """

    def __init__(self) -> None:
        self.connections: list[Any] = []
        # A forked child runs this in another thread, where Django refuses to close them.
        finalizer = weakref.finalize(self, _close_all, self.connections)
        finalizer.atexit = False


@contextmanager
def _borrow_caches() -> Iterator[None]:
    """Give a call cache backends that no other call is using, and keep them for a later one.

    Django stores them in a context variable. So each call would create its own, or share those of
    the import with other threads. They outlive threads, because a Redis backend cannot be closed.
    """
    from django.core.cache import caches

    try:
        backends = _idle_caches.pop()
    except IndexError:
        backends = {}

    for alias in caches if _has_settings() else ():
        with suppress(Exception):  # Only a function that uses a misconfigured cache should fail.
            if alias not in backends:
                backends[alias] = caches.create_connection(alias)
            attributes = _initial_attributes(alias)
            caches[alias] = backends[alias]
            for name, value in attributes.items():  # A call may have changed them.
                setattr(backends[alias], name, value)
    try:
        yield
    finally:
        _close_all(backends.values())
        _idle_caches.append(backends)


def _close_all(connections: Iterable[Any]) -> None:
    for connection in connections:
        with suppress(Exception):
            connection.close()


def _has_settings() -> bool:
    """Return whether this process has loaded Django's settings, which a connection needs.

    A worker process may be unable to, if it does not import the module that configures them.
    """
    from django.conf import settings

    return bool(settings.configured)


def refuse_use_in_loop() -> None:
    """Make the queries of async functions fail on Trio. Django's own guard detects only asyncio."""
    from django.db import connections
    from django.db.backends.signals import connection_created

    connection_created.connect(_add_guard)
    if _has_settings():
        for connection in connections.all(initialized_only=True):  # An import may have opened one.
            _add_guard(connection)


def _add_guard(connection: Any, **_details: object) -> None:
    if trio.lowlevel.in_trio_task() and _guard_query not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _guard_query)  # Django removes wrappers at the end.


def _guard_query(execute: Callable[..., Any], *args: Any) -> Any:
    from django.core.exceptions import SynchronousOnlyOperation

    # A log handler may run queries too, as Sentry's does for the repr of a model.
    is_from_function = current_call.get() is not None and not is_logging_failure.get()
    if is_from_function and read_variable("DJANGO_ALLOW_ASYNC_UNSAFE") is None:
        raise SynchronousOnlyOperation(
            "an async function cannot use Django's database connection. All async calls share that "
            "connection, so one call's rollback could erase another's writes. Use the ORM in a "
            "plain `def`, or use its async methods with --loop asyncio"
        )
    return execute(*args)
