"""Receives the log records of worker processes, and logs them in this process."""

import logging
import os
import pickle  # noqa: TID251 - only the records of this program's processes are read
import secrets
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from contextvars import copy_context
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir

import trio

from barnacle_trio._base.background import open_background
from barnacle_trio._base.errors import NodeCrashed
from barnacle_trio._base.platform.sockets import UNIX_FAMILY
from barnacle_trio._base.propagation import set_values
from barnacle_trio._base.sentry import fork_sentry_scope
from . import worker_main
from .worker_main import LogAddress

logger = logging.getLogger("barnacle_trio.rpc")

# Seconds to wait for the last records. A worker's children may keep its socket open for longer.
FINAL_RECORDS_TIMEOUT = 1.0
# Seconds in which a new connection must send the password, if one is needed.
PASSWORD_TIMEOUT = 30.0

_PASSWORD_BYTES = 32
_LENGTH_BYTES = 4
# The path of a Unix socket is limited to 104 bytes on some systems, and we append about 25.
_MAX_TEMP_DIR_BYTES = 75
_SHORT_TEMP_DIR = "/tmp"  # noqa: S108 - a private directory is created in it


class LogReceiver:
    """Reads the log records that worker processes send to ``address``.

    It also records which module a worker was importing when it died.
    """

    def __init__(self, address: LogAddress | None) -> None:
        self.address = address  # None if records cannot be received.
        self.interrupted: dict[str, None] = {}  # Modules that a worker died while importing.

    async def read(self, stream: trio.SocketStream) -> None:
        """Read the records of one process, in the format of `logging.handlers.SocketHandler`."""
        data = bytearray()
        module_being_imported = ""
        with suppress(trio.BrokenResourceError):  # The process was killed.
            async with stream:
                if not await self._authenticate(stream):
                    return
                async for chunk in stream:
                    data += chunk
                    while (pickled := _take_record(data)) is not None:
                        module = _handle_record(pickled)
                        if module is not None:
                            module_being_imported = module

        if module_being_imported:
            self.interrupted[module_being_imported] = None

    async def _authenticate(self, stream: trio.SocketStream) -> bool:
        """Return whether the peer sends the correct password first.

        This must be checked before any of its data is unpickled.
        """
        password = self.address.password if self.address else b""
        received = b""
        with trio.move_on_after(PASSWORD_TIMEOUT):
            await trio.lowlevel.checkpoint()
            while missing := len(password) - len(received):
                chunk = await stream.receive_some(missing)
                if not chunk:
                    break
                received += chunk
        return secrets.compare_digest(received, password)


@asynccontextmanager
async def open_log_receiver() -> AsyncIterator[LogReceiver]:
    """Receive the log records of worker processes while the ``async with`` block is open.

    On exit, wait briefly for the last records of workers that end together with the block.
    """
    with ExitStack() as stack:
        try:
            address, listener = await _listen(stack)
        except OSError as error:
            logger.warning("log records of worker processes will not be shown: %s", error)
            listener = None

        if listener is None:
            yield LogReceiver(None)
            return

        receiver = LogReceiver(address)
        accept_scope = trio.CancelScope()
        all_read = trio.Event()

        async def serve() -> None:
            async with trio.open_nursery() as readers:
                with accept_scope:
                    await trio.serve_listeners(receiver.read, [listener], handler_nursery=readers)
            all_read.set()

        what = "the log of worker processes"
        async with open_background(what, NodeCrashed, outlive_body=True) as nursery:
            nursery.start_soon(serve)
            try:
                yield receiver
            finally:
                accept_scope.cancel()
                with trio.move_on_after(FINAL_RECORDS_TIMEOUT, shield=True):
                    await all_read.wait()


async def _listen(stack: ExitStack) -> tuple[LogAddress, trio.SocketListener]:
    """Listen on a Unix socket in a directory that only this user can enter.

    If the system has no Unix sockets, listen on loopback and require a password.
    """
    if UNIX_FAMILY is None:
        server = stack.enter_context(trio.socket.socket())
        await server.bind(("127.0.0.1", 0))
        server.listen()
        host, port = server.getsockname()
        password = secrets.token_bytes(_PASSWORD_BYTES)
        return LogAddress(host, port, password), trio.SocketListener(server)

    parent = gettempdir()
    if len(os.fsencode(parent)) > _MAX_TEMP_DIR_BYTES:
        parent = _SHORT_TEMP_DIR

    directory = stack.enter_context(TemporaryDirectory(prefix="barnacle-", dir=parent))
    path = str(Path(directory, "log"))
    unix_socket = stack.enter_context(socket.socket(UNIX_FAMILY))
    unix_socket.bind(path)  # Trio's `bind` would wait for a thread, and all may be in use.
    unix_socket.listen()
    server = stack.enter_context(trio.socket.from_stdlib_socket(unix_socket))
    return LogAddress(path), trio.SocketListener(server)


def _take_record(data: bytearray) -> bytearray | None:
    """Remove and return the first length-prefixed record in ``data``, or None if incomplete."""
    end = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES])
    if len(data) < end:
        return None

    pickled = data[_LENGTH_BYTES:end]
    del data[:end]
    return pickled


def _handle_record(pickled: bytearray) -> str | None:
    """Unpickle a worker's log record, pass it to this process's loggers, and return None.

    A special record reports which module the worker is importing. It is not logged: the module's
    name is returned instead, or ``""`` if the import has ended.
    """
    try:
        record = logging.makeLogRecord(pickle.loads(pickled))  # noqa: S301
        if record.name == worker_main.IMPORT_RECORD:
            return record.getMessage()

        target = logging.getLogger(record.name)
        if target.isEnabledFor(record.levelno):
            with suppress(Exception):  # Most records have none, and then keep their text.
                record.msg = pickle.loads(vars(record).pop(worker_main.DICT_ATTRIBUTE))  # noqa: S301
            with fork_sentry_scope():  # The record must not become a breadcrumb of other calls.
                context = copy_context()
            context.run(set_values, vars(record).pop(worker_main.VALUES_ATTRIBUTE))
            context.run(target.handle, record)
    except Exception as error:  # A filter has failed, or an object in ``extra``.
        logger.debug("a log record of a worker process was lost: %r", error)
    return None
