"""Inspects the loggers and records of `logging`."""

import logging


def all_loggers() -> dict[str, logging.Logger]:
    """Return the loggers that exist in this process, by name."""
    loggers: dict[str, logging.Logger] = {"root": logging.root}
    for name, logger in logging.root.manager.loggerDict.copy().items():  # noqa: TID251
        if isinstance(logger, logging.Logger):
            loggers[name] = logger
    return loggers


def is_from_structlog(record: logging.LogRecord) -> bool:
    """Return whether a record is meant for structlog's ``ProcessorFormatter``."""
    return hasattr(record, "_logger") and hasattr(record, "_name")


def keep_loggers_enabled(package: str) -> None:
    """Exempt a package's loggers from ``disable_existing_loggers``, which is on by default.

    Enabling them once would not do: a served function may configure logging too, as Alembic does.
    """
    for name, logger in all_loggers().items():
        if name.partition(".")[0] == package and not isinstance(logger, _NeverDisabled):
            cls = type(logger)  # The program may have called `logging.setLoggerClass`.
            logger.__class__ = type(cls.__name__, (_NeverDisabled, cls), {})


class _NeverDisabled:
    disabled = property(lambda _self: False, lambda _self, _value: None)
