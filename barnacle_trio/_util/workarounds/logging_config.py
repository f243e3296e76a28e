"""Inspects the loggers and records of `logging`, and replaces its functions for configuration."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import wraps
from typing import Any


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


def remove_before_basic_config(handler: logging.Handler) -> None:
    """Make a root handler give way to `logging.basicConfig`, which would otherwise do nothing."""
    original = logging.basicConfig

    @wraps(original)
    def basic_config(**options: Any) -> None:
        logging.root.removeHandler(handler)
        original(**options)

    logging.basicConfig = basic_config


def keep_loggers_enabled(package: str) -> None:
    """Exempt a package's loggers from ``disable_existing_loggers``, which is on by default."""
    from logging import config

    def wrap(configure: Callable[..., None]) -> Callable[..., None]:
        @wraps(configure)
        def wrapper(*args: Any, **options: Any) -> None:
            enabled = [
                logger
                for name, logger in all_loggers().items()
                if name.partition(".")[0] == package and not logger.disabled
            ]
            configure(*args, **options)
            for logger in enabled:
                logger.disabled = False

        return wrapper

    config.dictConfig = wrap(config.dictConfig)
    config.fileConfig = wrap(config.fileConfig)
