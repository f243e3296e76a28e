"""Detects a pooler that shares sessions between clients, behind which LISTEN does not work."""

from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from secrets import token_hex

import trio

from barnacle_trio._postgres.connection import PostgresConnection, PostgresError

# Seconds to wait for a probe notification from our second connection.
PROBE_TIMEOUT = 5.0
# Seconds to wait for another node's heartbeat. This is enough for the default interval.
PEER_HEARTBEAT_TIMEOUT = 6.0

# How many times two connections compare their backend PIDs. Poolers prefer the most recently used
# session, so this quickly detects almost all sharing, before any LISTEN is executed.
_PID_COMPARISON_ROUNDS = 5


async def check_dedicated_session(
    connection: PostgresConnection,
    open_connection: Callable[[], Awaitable[PostgresConnection]],
    channel: str,
) -> PostgresError | None:
    """Check that a new connection has a server session of its own, which LISTEN requires.

    At startup, a server reports the real PID of its backend, whereas a pooler makes one up. Only in
    the second case does the check briefly open a second connection.

    Returns:
      None if the session is dedicated. If the second connection could not be opened, the check is
      inconclusive and that error is returned.

    Raises:
      PostgresError: A pooler shares the session between clients.
    """
    backend_pid = await connection.query_backend_pid()
    if backend_pid == connection.announced_backend_pid:
        return None

    try:
        other = await open_connection()
    except PostgresError as error:
        return PostgresError(
            f"{error.reason} (checking this pooler briefly requires a second connection)",
            permanent=error.permanent,
        )

    with closing(other):
        for _ in range(_PID_COMPARISON_ROUNDS):
            other_pid = None
            with suppress(PostgresError):
                other_pid = await other.query_backend_pid()

            current_pid = await connection.query_backend_pid()
            if current_pid != backend_pid or other_pid == backend_pid:
                raise _shared_session_error(connection)
            if other_pid is None:
                # We got a response while the other client had to wait, so the session is ours.
                return None

        if not await _probe_is_delivered(connection, other, channel):
            raise _shared_session_error(connection)
    return None


async def receives_while_idle(connection: PostgresConnection) -> bool:
    """Return whether a notification arrives while idle, which proves that the session is dedicated.

    This check needs no second connection, but it relies on other nodes sending heartbeats.
    """
    # Discard notifications that arrived with a response, because a shared session gets those too.
    connection.receive_nowait()
    return await _wait_for_notification(connection, PEER_HEARTBEAT_TIMEOUT)


async def _probe_is_delivered(
    connection: PostgresConnection, other: PostgresConnection, channel: str
) -> bool:
    """Return whether a notification sent by ``other`` reaches the idle ``connection``."""
    payload = f"?{token_hex(8)}"
    await connection.listen(channel)
    await other.notify(channel, payload)
    if await _wait_for_notification(connection, PROBE_TIMEOUT, payload.encode()):
        return True

    # Unsubscribe, or the pooler's other clients would receive the channel's notifications.
    with suppress(PostgresError):
        await connection.unlisten(channel)
    return False


async def _wait_for_notification(
    connection: PostgresConnection, max_wait: float, payload: bytes | None = None
) -> bool:
    """Return whether a notification arrives in time. If ``payload`` is given, it must match."""
    await trio.lowlevel.checkpoint()
    with trio.move_on_after(max_wait):
        while True:
            for notification in connection.receive_nowait():
                if payload is None or notification.extra == payload:
                    return True
            await connection.wait_readable()
    return False


def _shared_session_error(connection: PostgresConnection) -> PostgresError:
    return PostgresError(
        f"{connection.host} is a pooler that shares sessions between clients (transaction or "
        "statement mode), so LISTEN does not work; connect directly to the server, or use a pooler "
        "in session mode",
        permanent=True,
    )
