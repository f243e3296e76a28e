"""Sends the log of ``barnacle serve`` to standard error, as far as the user's code does not."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator
from logging.handlers import QueueHandler
from stat import S_ISREG
from typing import Any

from barnacle_trio._errors import printable
from barnacle_trio._util.workarounds.logging_config import (
    keep_loggers_enabled,
    remove_before_basic_config,
)
from . import _django as django

_LIBRARY = "barnacle_trio"


class WorkerLog:
    """Create this before the user's code is imported, and call `configure` after it has run."""

    def __init__(self, verbosity: int) -> None:
        self._verbosity = verbosity
        self._handler = logging.StreamHandler()
        self._handler.setFormatter(
            _EscapingFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
        )
        self._handler.addFilter(self._should_print)

        # `logging.lastResort` would not do: it misses the libraries that have a `NullHandler`.
        remove_before_basic_config(self._handler)
        # Our loggers exist only because this command was imported before the user's code.
        keep_loggers_enabled(_LIBRARY)

    def configure(self) -> None:
        """Complete what the user's code has configured so far."""
        logging.root.removeHandler(self._handler)
        if not logging.root.handlers:
            logging.root.addHandler(self._handler)

        if self._verbosity:
            level = logging.DEBUG if self._verbosity > 1 else logging.INFO
            logging.getLogger(_LIBRARY).setLevel(level)

    def ignore_being_alone(self) -> None:
        """Drop that warning. A single worker is normal, since hidden callers are not peers."""
        logging.getLogger(f"{_LIBRARY}.barnacle").addFilter(
            lambda record: getattr(record, "barnacle.event", None) != "alone"
        )

    def _should_print(self, record: logging.LogRecord) -> bool:
        handlers = [
            handler
            for handler in _handlers_of(logging.getLogger(record.name))
            if handler is not self._handler and not isinstance(handler, logging.NullHandler)
        ]
        consoles = filter(_is_console, handlers)
        if record.name.partition(".")[0] == _LIBRARY:
            return not any(_accepts(console, record) for console in consoles)

        if any(_is_in_charge(console, record) for console in consoles):
            return False
        is_handled = any(record.levelno >= handler.level for handler in handlers)
        return record.levelno >= logging.WARNING or not is_handled


def _handlers_of(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    while logger is not None:
        yield from logger.handlers
        logger = logger.parent


def _is_console(handler: logging.Handler) -> bool:
    """Return whether a handler prints records, and does not just mail them or save them."""
    rich_handler = getattr(sys.modules.get("rich.logging"), "RichHandler", ())
    prints = isinstance(handler, (logging.StreamHandler, QueueHandler, rich_handler))
    return prints and not isinstance(handler, logging.FileHandler) and not _has_own_file(handler)


def _has_own_file(handler: logging.Handler) -> bool:
    """Return whether a handler's stream is a regular file other than the standard streams."""
    file = _regular_file(getattr(handler, "stream", None))
    standard = (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    return file is not None and file not in map(_regular_file, standard)


def _regular_file(stream: Any) -> tuple[int, int] | None:
    """Return the device and the inode of the regular file that a stream writes to, or None."""
    try:
        status = os.fstat(stream.fileno())
    except Exception:  # A program's own stream may lack `fileno`, or implement it in any way.
        return None
    return (status.st_dev, status.st_ino) if S_ISREG(status.st_mode) else None


def _accepts(handler: logging.Handler, record: logging.LogRecord) -> bool:
    return record.levelno >= handler.level and bool(handler.filter(record))


def _is_in_charge(console: logging.Handler, record: logging.LogRecord) -> bool:
    """Return whether a console's level and filters say what the user wants to see of a record."""
    if isinstance(console, QueueHandler):  # Its listener may only mail errors.
        return _accepts(console, record)
    return not django.is_muted(console, record)


class _EscapingFormatter(logging.Formatter):
    """Keeps the values in a record from controlling the terminal, or from forging a record."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        return super().formatMessage(record).replace("\n", "\n  ")

    def format(self, record: logging.LogRecord) -> str:
        lines = super().format(record).expandtabs().split("\n")
        return "\n".join(line if line.isprintable() else printable(line) for line in lines)
