"""Lets ``barnacle serve`` run functions that use Django, which is imported only then."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import trio

from barnacle_trio._execution.process_pool import INITIALIZERS
from barnacle_trio._util.environment import read_variable

logger = logging.getLogger("barnacle_trio.cli")

SETTINGS_VARIABLE = "DJANGO_SETTINGS_MODULE"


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


@contextmanager
def fresh_connections() -> Iterator[None]:
    """Treat this thread's database connections as Django does around a request."""
    from django.db import close_old_connections, reset_queries

    if _has_settings():
        reset_queries()
        close_old_connections()
    try:
        yield
    finally:
        if _has_settings():
            close_old_connections()


def _has_settings() -> bool:
    """Return whether this process has loaded Django's settings, which a connection needs.

    A worker process may be unable to, if it does not import the module that configures them.
    """
    from django.conf import settings

    return bool(settings.configured)


def report_use_in_loop() -> None:
    """Log an error when Trio's thread uses a database. Django's own guard detects only asyncio."""
    from django.db import connections
    from django.db.backends.signals import connection_created

    def on_connection(**_details: object) -> None:
        if trio.lowlevel.in_trio_task():
            _log_use_in_loop()

    def on_query(execute: Callable[..., Any], *args: Any) -> Any:
        on_connection()
        return execute(*args)

    connection_created.connect(on_connection, weak=False)
    if _has_settings():
        for connection in connections.all(initialized_only=True):  # An import may have opened one.
            connection.execute_wrappers.append(on_query)


@cache
def _log_use_in_loop() -> None:
    logger.error(
        "an async function uses Django's database connection in the event loop's thread. All async "
        "calls share that connection, so one call's rollback can erase another's writes. Use the "
        "ORM in a plain `def`, or use its async methods with --loop asyncio",
        stack_info=True,
    )
