"""The connection pool of examples/web under faults, with real PostgreSQL servers."""

import asyncio
import os
import signal
import socket
import sys
import time
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from unittest.mock import Mock

import pytest
import trio

from tests.aio.loops import in_loop
from tests.blocking.programs import wait_until
from tests.lab.network import open_lan
from tests.support.postgres_server import DATABASE, postgres_cluster
from tests.support.process import run_program, until
from tests.support.web_service import import_module, running_database

pytestmark = pytest.mark.slow

MAX_CONNECTIONS = 10
TCP_SESSIONS = "SELECT pid FROM pg_stat_activity WHERE client_addr IS NOT NULL"
READ = "SELECT FROM prices"
WRITE = "INSERT INTO prices VALUES ('fig', 1) ON CONFLICT (item) DO UPDATE SET cents = 2"


@pytest.fixture
def server():
    with running_database() as server:
        yield server


@pytest.fixture
def second_server():
    with running_database() as server:
        yield server


@asynccontextmanager
async def open_database(url):
    database = import_module("database").Database(url)
    async with database.pool:
        await database.pool.wait()
        yield database


async def succeeds(database, statement):
    with suppress(import_module("database").DatabaseUnavailable):
        async with database.transaction() as connection:
            await connection.execute(statement)
        return True
    return False


@asynccontextmanager
async def hold_connections(database, count):
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(database.pool.connection()) for _ in range(count)]


def session_pids(server):
    with server.connect() as admin:
        return {pid for (pid,) in admin.execute(TCP_SESSIONS)}


@contextmanager
def frozen(*pids):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def new_connections_hang(server):
    """Freeze the process that accepts connections. Existing sessions keep working."""
    return frozen(int((server.folder / "data/postmaster.pid").read_bytes().split()[0]))


def set_read_only(server, value="on"):
    def new_sessions_have_it():
        with server.connect() as admin:
            return admin.info.parameter_status("default_transaction_read_only") == value

    with server.connect() as admin:
        admin.execute(f"ALTER SYSTEM SET default_transaction_read_only = {value}")
        admin.execute("SELECT pg_reload_conf()")
    wait_until(new_sessions_have_it)  # The server has then signalled the old sessions too.


def url_of(server, *other_ports):
    ports = [server.port, *other_ports]
    return server.dsn(host=",".join(["127.0.0.1"] * len(ports)), port=",".join(map(str, ports)))


async def until_success(database, statement):
    while not await succeeds(database, statement):  # noqa: ASYNC110 - `in_loop` limits this wait
        await asyncio.sleep(0.05)


@in_loop
async def test_cancellation_while_a_connection_is_returned_does_not_lose_it(server):
    async def finish_while_another_task_starts_to_wait():
        async with database.transaction() as connection:
            await connection.commit()  # Leaving the block then waits only for the pool.
            waiter.append(asyncio.create_task(succeeds(database, READ)))
            # The cancellation is raised at the next wait.
            await asyncio.sleep(0)
            asyncio.current_task().cancel()

    waiter = []
    async with open_database(server.dsn()) as database:
        async with hold_connections(database, MAX_CONNECTIONS - 1):
            await asyncio.wait([asyncio.create_task(finish_while_another_task_starts_to_wait())])
            assert await waiter[0]

        async with hold_connections(database, MAX_CONNECTIONS) as connections:
            assert len(connections) == MAX_CONNECTIONS


@in_loop
async def test_hanging_reconnects_do_not_hold_up_a_working_connection(server):
    async with open_database(server.dsn()) as database:
        connections = [await database.pool.getconn() for _ in range(MAX_CONNECTIONS)]
        with new_connections_hang(server):
            for connection in connections[1:]:
                await connection.close()
            for connection in reversed(connections):
                await database.pool.putconn(connection)

            assert [await succeeds(database, READ) for _ in range(3)] == [True] * 3


@in_loop
async def test_failover_fails_only_one_transaction(server):
    async with open_database(server.dsn()) as database:
        # As after a failover, the old sessions never answer, and new connections work.
        with frozen(*session_pids(server)):
            assert not await succeeds(database, READ)
            await asyncio.sleep(1)
            assert await succeeds(database, READ)


@in_loop
async def test_hanging_session_does_not_end_the_reads_if_no_connection_can_be_made(server):
    async with open_database(server.dsn()) as database:
        with server.connect("postgres") as admin:
            admin.execute(f"ALTER DATABASE {DATABASE} ALLOW_CONNECTIONS false")
            pids = [pid for (pid,) in admin.execute(TCP_SESSIONS)]
        with frozen(*pids):
            assert not await succeeds(database, READ)

        await asyncio.sleep(0.5)
        assert await succeeds(database, READ)


@in_loop
async def test_short_timeout_of_a_caller_does_not_drain_the_pool(server):
    async with open_database(server.dsn()) as database:
        before = session_pids(server)
        with frozen(*before):
            request = asyncio.create_task(succeeds(database, READ))
            for _ in range(2):  # Like AnyIO, also cancel psycopg's wait for the server.
                await asyncio.sleep(0.1)
                request.cancel()
            await asyncio.wait([request])
        await asyncio.sleep(0.5)

        async with database.transaction() as connection:
            assert connection.info.backend_pid in before


@in_loop
async def test_switchover_moves_the_writes(server, second_server):
    async with open_database(url_of(server, second_server.port)) as database:
        set_read_only(server)
        results = [await succeeds(database, WRITE) for _ in range(8)]
        assert results[2:] == [True] * 6

    with second_server.connect() as admin:
        assert admin.execute("SELECT item FROM prices").fetchall() == [("fig",)]


@in_loop
async def test_switchover_moves_an_instance_that_only_reads(server, second_server):
    async def read():
        async with database.transaction() as connection:
            return connection.info.port

    async with open_database(url_of(server, second_server.port)) as database:
        set_read_only(server)
        assert await asyncio.gather(*(read() for _ in range(4))) == [second_server.port] * 4


@in_loop
async def test_switchover_passes_a_silent_host_and_waits_for_the_promotion(server, second_server):
    set_read_only(second_server)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = url_of(server, silent.getsockname()[1], second_server.port)
        async with open_database(url) as database:
            set_read_only(server)
            assert not await succeeds(database, WRITE)
            set_read_only(second_server, "off")
            await until_success(database, WRITE)


@in_loop
async def test_reads_go_on_if_the_only_server_is_read_only(server, monkeypatch):
    module = import_module("database")
    connect = Mock(wraps=module.AsyncConnection.connect)
    monkeypatch.setattr(module, "AsyncConnection", Mock(connect=connect))  # Only `_move` uses it.

    async with open_database(server.dsn()) as database:
        set_read_only(server)
        read_only_since = time.monotonic()
        read_seconds = []
        for _ in range(MAX_CONNECTIONS):
            assert not await succeeds(database, WRITE)
            started_at = time.monotonic()
            assert await succeeds(database, READ)
            read_seconds.append(time.monotonic() - started_at)

        assert min(read_seconds) < 1, "each read waited for a writable server"
        assert 1 <= connect.call_count <= 1 + time.monotonic() - read_only_since  # one a second

        searches = [task for task in asyncio.all_tasks() if "Database._move" in repr(task)]
        assert len(searches) == 1  # One for each request would flood the server.


@in_loop
async def test_server_that_becomes_writable_again_keeps_its_connections(server):
    async with open_database(server.dsn()) as database:
        before = session_pids(server)
        set_read_only(server)
        assert not await succeeds(database, WRITE)
        await asyncio.sleep(0.3)  # This is between two attempts to find a writable server.

        set_read_only(server, "off")
        with new_connections_hang(server):  # Each connection learns of the change first.
            for _ in range(2 * len(before)):
                assert await succeeds(database, WRITE)

        await asyncio.sleep(1.5)
        async with database.transaction() as connection:
            assert connection.info.backend_pid in before


@in_loop
async def test_write_in_a_read_only_transaction_does_not_drain_the_pool(server):
    async with open_database(server.dsn()) as database:
        before = session_pids(server)
        assert not await succeeds(database, f"SET TRANSACTION READ ONLY; {WRITE}")
        async with database.transaction() as connection:
            assert connection.info.backend_pid in before


@pytest.mark.parametrize(("own", "expected"), [("0", "4s"), ("1min", "4s"), ("900ms", "900ms")])
@in_loop
async def test_stricter_statement_timeout_stays(own, expected, server):
    url = server.dsn(options=f"-cstatement_timeout={own}")
    async with open_database(url) as database, database.transaction() as connection:
        cursor = await connection.execute("SHOW statement_timeout")
        assert await cursor.fetchone() == (expected,)


@in_loop
async def test_server_ends_the_slow_query_of_an_instance_that_has_stopped(server):
    async def hold_a_lock():
        with suppress(import_module("database").DatabaseUnavailable):
            async with database.transaction() as connection:
                await connection.execute("LOCK prices; SELECT pg_sleep(60)")

    async with open_database(server.dsn()) as database, asyncio.TaskGroup() as tasks:
        tasks.create_task(hold_a_lock())
        with server.connect() as admin:
            sleeping = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
            while not admin.execute(sleeping).fetchall():  # noqa: ASYNC110 - it polls a server
                await asyncio.sleep(0.01)

            # This blocks the event loop, so the instance cannot cancel its query.
            admin.execute("SET lock_timeout = '10s'")
            assert admin.execute(WRITE).rowcount == 1


IDLE_POOL = """
import asyncio, sys
from examples.web.database import Database

async def main():
    async with Database(sys.argv[1]).pool as pool:
        await pool.wait()
        print("idle", flush=True)
        await asyncio.to_thread(input)
        await pool.check()
        print("lost", pool.get_stats().get("connections_lost", 0), flush=True)

asyncio.run(main())
"""


@pytest.mark.needs_hosts
async def test_short_cut_leaves_no_session_of_an_idle_pool_behind():
    with open_lan(["web", "database"]) as lan, postgres_cluster() as server:
        await server.start(host=lan["database"])
        url = server.dsn(host=lan["database"].address)
        async with run_program(*lan["web"].command(sys.executable, "-c", IDLE_POOL, url)) as web:
            await web.line("idle")
            with lan.cut(("web", "database"), ("database", "web")):
                await trio.sleep(7)
            await web.write("\n")
            assert (await web.end(None)).out.endswith("lost 0\n")

        await until(lambda: not session_pids(server))
