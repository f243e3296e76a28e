"""Prints the log records of ``barnacle serve`` for which the program has no handler."""

import logging
from collections.abc import Iterator

from barnacle_trio._base.errors import printable
from barnacle_trio._base.workarounds.logging_config import all_loggers, keep_loggers_enabled

_LIBRARY = "barnacle_trio"


def protect_loggers() -> None:
    """Keep `dictConfig` and `fileConfig` in the user's code from disabling the library's loggers.

    They disable the loggers that exist, and ours exist only because this command ran first.
    """
    keep_loggers_enabled(_LIBRARY)


def unmute_libraries() -> None:
    """Print the records of the packages that have a `NullHandler`, until the root has a handler.

    They may say why a lifespan does not start. The lifespan may still configure the root logger.
    """
    if logging.root.handlers:
        return

    handler = _create_handler()
    handler.addFilter(lambda _record: not logging.root.handlers)
    for name, logger in all_loggers().items():
        if any(isinstance(existing, logging.NullHandler) for existing in logger.handlers):
            package = logging.getLogger(name.partition(".")[0])
            if package.propagate:
                package.addHandler(handler)


def complete_logging(verbosity: int) -> None:
    """Add what the user's modules and lifespan have not configured.

    Call this after they have run, because `basicConfig` does nothing once there is a handler.
    """
    if not logging.root.handlers:
        # `logging.lastResort` would not do: it misses the libraries that have a `NullHandler`.
        logging.root.addHandler(_create_handler())

    if verbosity:
        logging.getLogger(_LIBRARY).setLevel(logging.DEBUG if verbosity > 1 else logging.INFO)


def ignore_being_alone() -> None:
    """Drop that warning. A single worker is normal, since hidden callers are not peers."""
    logging.getLogger(f"{_LIBRARY}.barnacle").addFilter(
        lambda record: getattr(record, "barnacle.event", None) != "alone"
    )


def _create_handler() -> logging.Handler:
    handler = logging.StreamHandler()
    handler.addFilter(_should_print)
    handler.setFormatter(_EscapingFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    return handler


def _should_print(record: logging.LogRecord) -> bool:
    """Leave a record to the program's handlers, which may mask it or keep it in a private file."""
    handlers = list(_program_handlers(record.name))
    is_ours = record.name.partition(".")[0] == _LIBRARY
    if record.levelno < logging.WARNING:
        if is_ours:  # `-v` must work beside a handler that takes only the library's errors.
            return all(record.levelno < handler.level for _name, handler in handlers)
        return not handlers

    # A worker's problems must be seen. Django's default handlers discard them in production.
    return is_ours or not any(
        record.levelno >= handler.level for name, handler in handlers if name != "django"
    )


def _program_handlers(name: str) -> Iterator[tuple[str, logging.Handler]]:
    """Yield the program's handlers of a logger and of its ancestors, with the loggers' names."""
    logger: logging.Logger | None = logging.getLogger(name)
    while logger is not None:
        for handler in logger.handlers:
            is_ours = isinstance(handler.formatter, _EscapingFormatter)
            if not (is_ours or isinstance(handler, logging.NullHandler)):
                yield logger.name, handler
        logger = logger.parent if logger.propagate else None


class _EscapingFormatter(logging.Formatter):
    """Keeps the values in a record from controlling the terminal, or from forging a record."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        return super().formatMessage(record).replace("\n", "\n  ")

    def format(self, record: logging.LogRecord) -> str:
        lines = super().format(record).expandtabs().split("\n")
        return "\n".join(line if line.isprintable() else printable(line) for line in lines)
