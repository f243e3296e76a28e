"""Receives the log records of worker processes, and logs them in this process."""

from __future__ import annotations

import logging
import pickle  # noqa: TID251 - only the records of this program's processes are read
import socket
from contextlib import suppress

import trio

from . import worker_main

logger = logging.getLogger("barnacle_trio.rpc")

_LENGTH_BYTES = 4


async def read_records(sock: socket.socket, interrupted: dict[str, None]) -> None:
    """Read the records of one process, in the format of `logging.handlers.SocketHandler`.

    If the process dies while it imports a module, that module is added to ``interrupted``.
    """
    data = bytearray()
    module_being_imported = ""
    try:
        with suppress(trio.BrokenResourceError):  # The process was killed.
            async with trio.SocketStream(trio.socket.from_stdlib_socket(sock)) as stream:
                async for chunk in stream:
                    data += chunk
                    while (pickled := _take_record(data)) is not None:
                        module = _handle_record(pickled)
                        if module is not None:
                            module_being_imported = module
    finally:
        if module_being_imported:
            interrupted[module_being_imported] = None


def _take_record(data: bytearray) -> bytearray | None:
    """Remove the first pickled record from ``data`` and return it, if it is complete."""
    end = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES])
    if len(data) < end:
        return None

    pickled = data[_LENGTH_BYTES:end]
    del data[:end]
    return pickled


def _handle_record(pickled: bytearray) -> str | None:
    """Log a worker's pickled record. For an import report, return the module name instead."""
    try:
        record = logging.makeLogRecord(pickle.loads(pickled))  # noqa: S301
        if record.name == worker_main.IMPORT_RECORD:
            return record.getMessage()

        target = logging.getLogger(record.name)
        if target.isEnabledFor(record.levelno):
            target.handle(record)
    except Exception as error:  # A filter has failed, or an object in ``extra``.
        logger.debug("a log record of a worker process was lost: %r", error)
    return None
