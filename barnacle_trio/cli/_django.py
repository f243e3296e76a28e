"""Lets ``barnacle serve`` run functions that use Django, which is imported only then."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial, update_wrapper
from typing import Any

from barnacle_trio._execution.process_executor import InProcess
from barnacle_trio._execution.process_pool import INITIALIZERS
from barnacle_trio._remote.handler import Handler

SETTINGS_VARIABLE = "DJANGO_SETTINGS_MODULE"


def set_up() -> None:
    """Set Django up in this process, and in each worker process that it starts from now on."""
    import django

    django.setup()
    INITIALIZERS.append(django.setup)


def with_fresh_connections(handler: Handler) -> Handler:
    """Make a plain handler treat database connections as Django does around a request."""
    if isinstance(handler, InProcess):
        in_process = InProcess(partial(_call, handler.function))
        in_process.__qualname__ = handler.__qualname__
        return in_process
    if inspect.iscoroutinefunction(handler) or inspect.isasyncgenfunction(handler):
        return handler  # Connections belong to threads, and async code has none of its own.

    def call(request: Any) -> Any:
        return _call(handler, request)

    return update_wrapper(call, handler)


def _call(handler: Handler, request: Any) -> Any:
    with _fresh_connections():
        result = handler(request)
    return _iterate(result) if inspect.isgenerator(result) else result


def _iterate(items: Iterator[Any]) -> Iterator[Any]:
    with _fresh_connections():
        yield from items


@contextmanager
def _fresh_connections() -> Iterator[None]:
    from django.db import close_old_connections, reset_queries

    reset_queries()
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()
