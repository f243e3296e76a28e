"""A PostgreSQL connection that uses libpq's asynchronous API, so it needs no threads."""

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

import trio
from psycopg import Error, pq
from psycopg.pq import ConnStatus, DiagnosticField, ExecStatus, Format, PGnotify, PollingStatus
from psycopg.pq.abc import PGconn, PGresult

from barnacle_trio._base.errors import ConfigurationError
from barnacle_trio._base.formatting import first_line
from barnacle_trio._base.net.sockets import close_on_fork
from barnacle_trio._base.values import wait_any
from .dsn import Dsn, hide_password, resolve

# Seconds to wait for the server's response to a statement.
STATEMENT_TIMEOUT = 5.0
# The server must give up first. A session that waits for a lock does not notice that its client has
# gone, so each reconnection would leave one more session behind.
_SET_LOCK_TIMEOUT = b"SET LOCAL lock_timeout = '4s'"

# The SQLSTATE prefix of a server that is starting, stopping or has crashed. These errors go away.
_SQLSTATE_OPERATOR_INTERVENTION = b"57P"
# The SQLSTATE with which a standby rejects LISTEN.
_SQLSTATE_READ_ONLY = b"25006"
_SQLSTATE_LOCK_TIMEOUT = b"55P03"

_SERVICE_FILE_HINT = " (libpq looks in PGSERVICEFILE or ~/.pg_service.conf, then in PGSYSCONFDIR)"

# While connecting, libpq reports only an error message and no SQLSTATE. The first pattern matches
# the prefix of server errors in any language ("FATAL:  ..."). The second matches English messages
# of temporary errors.
_SERVER_ERROR_PATTERN = re.compile(r"\w:  \S")
_TEMPORARY_ERROR_PATTERN = re.compile(
    r"starting up|shutting down|recovery|not yet accepting|too many|no more|reserved"
)


class PostgresError(Exception):
    """The server is unreachable or has rejected a request.

    ``permanent`` is true if the error will persist until someone fixes it, such as a wrong password
    or a missing permission. The message is a single line and never contains a password.
    ``sqlstate`` is the server's code, if it has rejected a statement.
    """

    def __init__(self, reason: str, *, permanent: bool = False, sqlstate: bytes = b"") -> None:
        self.reason = hide_password(reason)
        super().__init__(self.reason)
        self.permanent = permanent
        self.sqlstate = sqlstate


async def connect_to_any[T](
    dsn: Dsn, attempt: Callable[[Mapping[str, str], float], Awaitable[T]]
) -> T:
    """Call ``attempt`` with each address of a DSN and its timeout, until one call succeeds.

    Raises:
      PostgresError: All have failed. The message has each reason.
    """
    connect_timeout = dsn.connect_timeout
    try:
        targets = dsn.targets()
    except ConfigurationError as error:
        # The service file has changed since the DSN was validated.
        raise PostgresError(str(error), permanent=True) from None

    errors: list[PostgresError] = []
    for target in targets:
        try:
            addresses = await resolve(target)
        except OSError as error:
            errors.append(PostgresError(f"{target['host']}: {error.strerror or error}"))
            continue

        for address in addresses:
            try:
                return await attempt(address, connect_timeout)
            except PostgresError as error:
                errors.append(error)

    reasons = dict.fromkeys(error.reason for error in errors)
    raise PostgresError("; ".join(reasons), permanent=any(error.permanent for error in errors))


async def connect(conninfo: bytes, *, connect_timeout: float) -> PostgresConnection:
    """Connect to one server. The caller must close the connection.

    ``conninfo`` should contain an IP address, because libpq blocks while it resolves a hostname.

    Raises:
      PostgresError: The server rejected the connection, or did not respond in time.
    """
    connection = PostgresConnection(pq.PGconn.connect_start(conninfo))
    try:
        with trio.fail_after(connect_timeout):
            await connection._finish_connecting()
    except trio.TooSlowError:
        connection.close()
        raise PostgresError(
            f"{connection.host} did not respond within {connect_timeout:g} s"
        ) from None
    except BaseException:
        connection.close()
        raise
    return connection


class PostgresConnection:
    """A connection to a PostgreSQL server.

    Only one task may use it at a time. It must not be used again after a cancellation, or after a
    `PostgresError` without a ``sqlstate``.
    """

    def __init__(self, pgconn: PGconn) -> None:
        self._pgconn = pgconn
        self.host = (pgconn.hostaddr or pgconn.host or b"the server").decode(errors="replace")
        self._fatal_error: PostgresError | None = None

        pgconn.notice_handler = self._handle_notice
        close_on_fork(self)

    def _handle_notice(self, notice: PGresult) -> None:
        if notice.error_field(DiagnosticField.SEVERITY_NONLOCALIZED) in (b"FATAL", b"PANIC"):
            self._fatal_error = _error_from_result(notice)

    async def _finish_connecting(self) -> None:
        pgconn = self._pgconn
        await trio.lowlevel.checkpoint()

        poll_status = int(PollingStatus.WRITING)  # libpq requires this initial state.
        while pgconn.status != ConnStatus.BAD and poll_status != PollingStatus.OK:
            # libpq may switch to a different socket between polls.
            if poll_status == PollingStatus.READING:
                await trio.lowlevel.wait_readable(pgconn.socket)
            elif poll_status == PollingStatus.WRITING:
                await trio.lowlevel.wait_writable(pgconn.socket)
            else:
                break
            poll_status = pgconn.connect_poll()

        if poll_status != PollingStatus.OK:
            message = pgconn.get_error_message()
            is_from_server = _SERVER_ERROR_PATTERN.search(message) is not None
            is_temporary = _TEMPORARY_ERROR_PATTERN.search(message) is not None
            hint = _SERVICE_FILE_HINT if message.startswith("definition of service") else ""
            permanent = is_from_server and not is_temporary
            raise PostgresError(first_line(message) + hint, permanent=permanent)

        pgconn.nonblocking = 1

    def fileno(self) -> int:
        return self._pgconn.socket

    @property
    def announced_backend_pid(self) -> int:
        """The PID that the server has reported at startup. A pooler makes one up."""
        return self._pgconn.backend_pid

    def close(self) -> None:
        self._pgconn.finish()  # This does not block.

    async def listen(self, channel: str) -> None:
        quoted = channel.replace('"', '""')  # LISTEN does not accept query parameters.
        try:
            await self._execute(f'LISTEN "{quoted}"'.encode())
        except PostgresError as error:
            advice = "a standby cannot LISTEN; connect to the primary, or list both: host=a,b"
            raise _with_advice(error, _SQLSTATE_READ_ONLY, advice) from None

    async def unlisten(self, channel: str) -> None:
        quoted = channel.replace('"', '""')
        await self._execute(f'UNLISTEN "{quoted}"'.encode())

    async def query_backend_pid(self) -> int:
        """Return the PID of the server process that currently executes our statements."""
        value = await self._execute(b"SELECT pg_catalog.pg_backend_pid()")
        return int(value or 0)

    async def notify(self, channel: str, payload: str) -> None:
        """Send a message to all subscribers of a channel, including this session."""
        # Two statements allow no parameters. SET LOCAL cannot reach a pooler's other clients.
        quote = pq.Escaping(self._pgconn).escape_literal
        arguments = quote(channel.encode()), quote(payload.encode())
        try:
            await self._execute(
                _SET_LOCK_TIMEOUT + b"; SELECT pg_catalog.pg_notify(%s, %s)" % arguments
            )
        except PostgresError as error:
            advice = "NOTIFY waits for another session's commit; is a synchronous standby down?"
            raise _with_advice(error, _SQLSTATE_LOCK_TIMEOUT, advice) from None

    async def execute_script(self, script: bytes, seconds: float) -> None:
        """Execute several statements as one transaction, within so many seconds."""
        await self._exchange(partial(self._pgconn.send_query, script), seconds)

    async def execute_binary(
        self, statement: bytes, values: Sequence[bytes | None], types: Sequence[int], seconds: float
    ) -> PGresult:
        """Execute a statement whose parameters and results are in the binary format."""
        formats = [Format.BINARY] * len(values)
        send = self._pgconn.send_query_params
        return await self._exchange(
            partial(send, statement, values, types, formats, Format.BINARY), seconds
        )

    async def _execute(self, statement: bytes) -> bytes | None:
        """Execute a statement and return the first value of its result, or None."""
        result = await self._exchange(
            partial(self._pgconn.send_query, statement), STATEMENT_TIMEOUT
        )
        return result.get_value(0, 0) if result.ntuples else None

    async def _exchange(self, send: Callable[[], None], seconds: float) -> PGresult:
        """Send a request, and return its last result, or raise its error."""
        results: list[PGresult] = []
        try:
            with trio.move_on_after(seconds) as timeout:
                send()
                await self._flush()
                while (result := await self._next_result()) is not None:
                    results.append(result)
        except Error as error:
            if not any(map(_has_failed, results)):  # Otherwise, the server has given its reason.
                raise self._connection_lost_error(error) from None

        if timeout.cancelled_caught:
            raise PostgresError(f"the server did not respond to a statement within {seconds:g} s")

        if (failed := next(filter(_has_failed, results), None)) is not None:
            raise _error_from_result(failed)
        return results[-1]

    async def _flush(self) -> None:
        pgconn = self._pgconn
        while pgconn.flush():
            # The server may stop reading until we have read what it sent.
            await wait_any(
                partial(trio.lowlevel.wait_readable, pgconn.socket),
                partial(trio.lowlevel.wait_writable, pgconn.socket),
            )
            pgconn.consume_input()

    async def _next_result(self) -> PGresult | None:
        while self._pgconn.is_busy():
            await trio.lowlevel.wait_readable(self._pgconn.socket)
            self._pgconn.consume_input()
        return self._pgconn.get_result()

    async def wait_readable(self) -> None:
        await trio.lowlevel.wait_readable(self._pgconn.socket)

    def receive_nowait(self) -> list[PGnotify]:
        """Return the notifications that have arrived since the last call."""
        try:
            self._pgconn.consume_input()
        except Error as error:
            raise self._connection_lost_error(error) from None

        return [*iter(self._pgconn.notifies, None)]

    def _connection_lost_error(self, error: Error) -> PostgresError:
        """Return the error for a broken connection, preferring the server's own fatal error."""
        message = self._pgconn.get_error_message()  # This omits the prefix that psycopg adds.
        return self._fatal_error or PostgresError(first_line(message or str(error)))


def _has_failed(result: PGresult) -> bool:
    return result.status not in (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK)


def _error_from_result(result: PGresult) -> PostgresError:
    sqlstate = result.error_field(DiagnosticField.SQLSTATE) or b""
    message = first_line(result.get_error_message())
    is_temporary = sqlstate.startswith(_SQLSTATE_OPERATOR_INTERVENTION)
    return PostgresError(message, permanent=not is_temporary, sqlstate=sqlstate)


def _with_advice(error: PostgresError, sqlstate: bytes, advice: str) -> PostgresError:
    if error.sqlstate != sqlstate:
        return error
    return PostgresError(f"{error.reason} ({advice})", permanent=True, sqlstate=sqlstate)
