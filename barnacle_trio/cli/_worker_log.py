"""Sends the log of ``barnacle serve`` to standard error, as far as the user's code does not."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from logging.handlers import QueueHandler

from barnacle_trio._errors import printable
from barnacle_trio._util.workarounds.logging_config import (
    keep_loggers_enabled,
    remove_before_basic_config,
)

_LIBRARY = "barnacle_trio"


class WorkerLog:
    """Create this before the user's code is imported, and call `configure` after it has run."""

    def __init__(self, verbosity: int) -> None:
        self._verbosity = verbosity
        self._handler = logging.StreamHandler()
        self._handler.setFormatter(
            _EscapingFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
        )
        self._handler.addFilter(self._is_not_printed_elsewhere)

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

    def _is_not_printed_elsewhere(self, record: logging.LogRecord) -> bool:
        return not any(
            handler is not self._handler and _prints(handler, record)
            for handler in _handlers_of(logging.getLogger(record.name))
        )


def _handlers_of(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    while logger is not None:
        yield from logger.handlers
        logger = logger.parent


def _prints(handler: logging.Handler, record: logging.LogRecord) -> bool:
    """Return whether a handler prints a record, and does not just mail it or save it to a file."""
    prints = isinstance(handler, logging.StreamHandler | QueueHandler)
    if not prints or isinstance(handler, logging.FileHandler):
        return False
    return record.levelno >= handler.level and bool(handler.filter(record))


class _EscapingFormatter(logging.Formatter):
    """Keeps the values in a record from controlling the terminal, or from forging a record."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        return super().formatMessage(record).replace("\n", "\n  ")

    def format(self, record: logging.LogRecord) -> str:
        lines = super().format(record).expandtabs().split("\n")
        return "\n".join(line if line.isprintable() else printable(line) for line in lines)
